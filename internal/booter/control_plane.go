package booter

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
)

const (
	feedWait    = 30 * time.Second // long-poll duration
	feedTimeout = feedWait + 15*time.Second
	feedPause   = 200 * time.Millisecond // minimum interval between polls
	cachePause  = 2 * time.Second        // minimum interval between cache writes
	// reportInterval is the average interval between status reports. The control plane's timeout
	// for a silent booter is several times longer.
	reportInterval        = 10 * time.Second
	shutdownReportTimeout = 3 * time.Second // for the status report at shutdown
	maxLoops              = 1000            // limits the machines in a boot loop that a status report lists
	// catchUpTimeout is how long startup waits for the first feed response. Firmware
	// retries for much longer than that.
	catchUpTimeout = 3 * time.Second
)

// logEveryNFailures is the number of consecutive failures per log line.
const logEveryNFailures = 20

// failures counts consecutive failed calls to the control plane.
type failures int

// record counts a failure. It returns whether to log it and the delay before the next
// attempt.
func (f *failures) record() (shouldLog bool, delay time.Duration) {
	shouldLog, delay = *f%logEveryNFailures == 0, retryDelay(int(*f))
	*f++
	return shouldLog, delay
}

const keyRefusedMessage = "the control plane refused this booter's key, so its boot records are no longer updated; " +
	"stop the booter, or let it join again: run muster init here, with --join and a token from muster boot booter token unless musterd runs here"

// followFeed keeps the Directory of boot records current with the control plane's
// change feed. It starts with a full snapshot, because the records cached on disk may be older than
// the feed's history or come from another control plane. It calls the function polled after each
// response or failure.
func (b *Booter) followFeed(ctx context.Context, polled func()) error {
	// These two come from the last response. after is the position in the feed, and incarnation is a
	// number that increases each time the control plane's database returns to an earlier state.
	var after, incarnation int64
	var loadedAt time.Time // when the last full snapshot arrived
	var failed failures
	// keyRefused stays set until a call succeeds, because the control plane answers repeated
	// attempts with a rate limit instead of the refusal.
	var keyRefused bool
	for ctx.Err() == nil {
		began := time.Now()
		// Only a full snapshot shows that a record was deleted. Its leases must not be renewed for ever.
		if b.now().Sub(loadedAt).Abs() >= api.BooterReload-feedTimeout {
			after = 0
		}
		call, cancel := context.WithTimeout(ctx, feedTimeout)
		f, err := b.cfg.Control.Feed(call, b.cfg.Name, after, feedWait)
		cancel()
		if err != nil {
			if ctx.Err() != nil {
				break
			}
			shouldLog, delay := failed.record()
			if !keyRefused && api.IsCode(err, api.CodeUnauthenticated) {
				keyRefused, shouldLog = true, true
			}
			if shouldLog && keyRefused {
				b.log.Error(keyRefusedMessage, "error", err)
			} else if shouldLog {
				b.log.Warn("cannot reach the control plane; serving known machines from memory", "error", err)
			}
			b.counters.add(countFeedErrors)
			polled()
			ctxtime.Sleep(ctx, delay)
			continue
		}
		if failed > 0 {
			b.log.Info("control plane is reachable again", "attempts", int(failed))
			failed, keyRefused = 0, false
		}

		position, _ := checkpoint.Parse(f.Checkpoint) // an invalid checkpoint counts as incarnation 0
		if after > 0 && (f.Seq < after || position.Incarnation != incarnation) {
			b.log.Warn("the control plane's database went back in time; reloading all records", "from", after, "to", f.Seq)
			after = 0
			ctxtime.Sleep(ctx, feedPause)
			continue
		}
		if err := b.checkpoint.Set(f.Checkpoint, cachePause); err != nil {
			b.log.Warn("cannot save the control plane's checkpoint", "error", err)
		}
		if invalid := b.dir.Apply(after, f); len(invalid) > 0 {
			b.log.Warn("skipped boot records with invalid MAC addresses", "macs", invalid)
		}
		if f.Policy != nil { // a firmware workaround in the new boot policy may name another boot loader
			b.loaders.refresh()
		}
		if after == 0 {
			loadedAt = b.now()
		}
		after, incarnation = f.Seq, position.Incarnation
		b.feedAnswered.Store(new(b.now()))
		polled()
		// Every response lists all running machine setups, not only the changed ones, so poll less
		// often while there are many.
		if pause := max(feedPause, passPause(len(f.Installs))); time.Since(began) < pause {
			ctxtime.Sleep(ctx, pause)
		}
	}
	return nil
}

func (b *Booter) cacheFile() string { return filepath.Join(b.cfg.Dir, "directory.json") }

// saveCacheLoop writes the Directory of boot records to disk after each change, so that
// known machines can boot during a control plane outage even if the booter restarts.
func (b *Booter) saveCacheLoop(ctx context.Context) error {
	for {
		changed := b.dir.Changed()
		if b.dir.Live() { // until the feed has responded, b.dir holds only what the cache already has
			if err := b.saveState(); err != nil {
				b.log.Error("cannot write the cache; after a restart the booter will need the control plane to serve machines", "error", err)
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
		// Pause to collect further changes. If the booter stops during the pause, save them now.
		if ctxtime.Sleep(ctx, cachePause) != nil && b.dir.Live() {
			return b.saveState()
		}
	}
}

// saveState writes the boot records to the cache file. It also saves the newest signed position in
// the audit log that the control plane has sent; see credential.Checkpoint.
func (b *Booter) saveState() error {
	return errors.Join(saveCache(b.cacheFile(), b.dir), b.checkpoint.Save())
}

// loadCache restores d from the cache file. A missing file leaves d unchanged.
func loadCache(file string, d *Directory) error {
	raw, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var c cacheContents
	if err := json.Unmarshal(raw, &c); err != nil {
		return err
	}
	d.restore(c.BooterFeed)
	for mac, a := range c.Given {
		if m, err := dhcp.ParseMAC(mac); err == nil {
			d.recordLease(m, a)
		}
	}
	return nil
}

// cacheContents is the format of the cache file.
type cacheContents struct {
	api.BooterFeed
	// Given holds the observed leases of the site's DHCP server, by MAC. They are
	// cached because renewals are unicast to that server and the booter does not see
	// them.
	Given map[string]netip.Addr `json:"given,omitempty"`
}

func saveCache(file string, d *Directory) error {
	raw, err := json.Marshal(cacheContents{d.snapshot(), d.leasedAddresses()})
	if err != nil {
		return err
	}
	return atomicfile.Replace(file, raw, 0o600)
}

// loopingMachines returns up to maxLoops machines that are in a boot loop.
func (b *Booter) loopingMachines() []api.LoopingMachine {
	var all []api.LoopingMachine
	for m, l := range b.watch.All(b.now()) {
		all = append(all, api.LoopingMachine{MAC: m.String(), Stage: l.Stage.String(), Count: l.Count, Until: l.Until})
	}
	slices.SortFunc(all, func(a, b api.LoopingMachine) int { return cmp.Compare(a.MAC, b.MAC) })
	return all[:min(len(all), maxLoops)]
}

// reportStatus reports the booter's status about every ten seconds, and at once when its downloaded
// images or its network change, or when it first refuses a network that cannot reach it. If the reports
// stop, the control plane treats new machines' connections to this booter as lost.
func (b *Booter) reportStatus(ctx context.Context) error {
	var failed failures
	for {
		call, cancel := context.WithTimeout(ctx, feedTimeout)
		err := b.cfg.Control.ReportBooter(call, b.status())
		cancel()
		next := reportInterval/2 + rand.N(reportInterval) // random, and reportInterval on average
		if err != nil && ctx.Err() == nil {
			shouldLog, delay := failed.record()
			next = delay
			if shouldLog {
				b.log.Warn("cannot report booter status; retrying", "error", err)
			}
		} else {
			failed = 0
		}
		select {
		case <-time.After(next):
		case <-b.statusChanged:
		case <-ctx.Done():
			return nil
		}
	}
}

// reportShutdown reports that this booter process, and so new machines' connections to it, have ended.
// If the call fails, the control plane finds out from the next process's report or from
// a timeout.
func (b *Booter) reportShutdown() {
	call, cancel := context.WithTimeout(context.Background(), shutdownReportTimeout)
	defer cancel()
	s := b.status()
	s.Stopped = true
	if err := b.cfg.Control.ReportBooter(call, s); err != nil {
		b.log.Warn("cannot report shutdown; the control plane will detect it by timeout", "error", err)
	}
}

// status returns the booter's status, which lists new machines' connections to this booter
// (Sessions). It reads the change feed position before that list. A connection that the feed
// announced up to that position is therefore missing from the list only if it has really ended.
func (b *Booter) status() api.BooterStatus {
	s := api.BooterStatus{Booter: b.cfg.Name, Version: api.Build, Capability: api.Capability, Seq: b.dir.Seq(), Time: b.now().UTC(),
		Counters: b.Counters(), Proxy: b.cfg.Proxy, OtherServers: b.otherServers.list(), Loops: b.loopingMachines()}
	if b.cfg.SavedCA != nil {
		s.CA = b.cfg.SavedCA()
	}
	s.SignedLoaders = boot.HasSignedChain(b.loaders.has)
	n := b.network.Load()
	s.Address, s.OtherAddresses = n.reported()
	s.Offline = n.offline
	for _, p := range b.networkProblems(n) {
		s.Errors = append(s.Errors, p.text)
	}
	staged, failed := b.stage.status() // the images that were downloaded, and the errors of the others
	s.Staged, s.Errors = staged, append(s.Errors, slices.Sorted(maps.Values(failed))...)
	s.Errors = s.Errors[:min(len(s.Errors), api.MaxBooterErrors)]
	// Drop the download errors that did not fit into s.Errors from StagingErrors too.
	maps.DeleteFunc(failed, func(_, text string) bool { return !slices.Contains(s.Errors, text) })
	s.StagingErrors = failed
	s.Run, s.Sessions = b.bus.Sessions()
	return s
}
