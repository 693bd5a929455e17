package booter

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"log/slog"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

// installerOptions configures an installer.
type installerOptions struct {
	Journal  string // path of the journal file
	Machines *Directory
	Bus      *Bus
	Control  api.BooterService // authenticated with the API key of scope booter
	Log      *slog.Logger
	// Seen returns the MACs from which a machine sent boot requests during its current
	// boot.
	Seen func(serverUUID string) []string
	// IsInstallable reports whether the booter can serve the file of the cloud image
	// that has this manifest digest.
	IsInstallable func(digest string) bool
	// Now is the clock for deadlines. It defaults to time.Now.
	Now func() time.Time

	disk disk // defaults to osDisk
}

// An installer runs approved setups: it fetches the credential bundle (the setup script and its
// environment) from the control plane, sends the script to the machine once, and reports the outcome.
// decideAction chooses each step, and the installer writes it to the journal before performing it.
type installer struct {
	o       installerOptions
	journal *journal
	counts  *busCounters  // shared with the bus
	wakeup  chan struct{} // signaled to make Run start another pass
	work    sync.WaitGroup

	mu       sync.Mutex
	busy     map[string]bool            // machines with an action in progress
	bundles  map[string]api.TakenBundle // credential bundles that were fetched but not yet sent
	attempts map[string]int             // failed attempts to fetch the credential bundle
	awaited  map[string]pendingReply    // by machine UUID

	progress *progressBuffer
}

// A pendingReply is a machine's reply to a setup script that has not arrived yet.
type pendingReply struct {
	attempt int64
	answer  <-chan busReply
	forget  func()
	over    chan struct{} // closed when the reply is no longer needed
}

// newInstaller opens the journal of the previous booter process. Call it before serving
// the boot bus, because a machine's first message may be the reply to a script from
// that process.
func newInstaller(o installerOptions) (*installer, error) {
	if o.disk == nil {
		o.disk = osDisk{}
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.Seen == nil {
		o.Seen = func(string) []string { return nil }
	}
	j, err := openJournal(o.Journal, o.disk)
	if err != nil {
		return nil, err
	}
	i := &installer{
		o:        o,
		journal:  j,
		counts:   o.Bus.counts,
		wakeup:   make(chan struct{}, 1),
		busy:     map[string]bool{},
		bundles:  map[string]api.TakenBundle{},
		attempts: map[string]int{},
		awaited:  map[string]pendingReply{},
		progress: newProgressBuffer(),
	}
	o.Bus.hasUnreportedSuccess = func(uuid string) bool {
		e, _ := j.get(uuid)
		return e.Step == stepOutcome && e.Success
	}
	for _, e := range j.allEntries() {
		o.Log.Info("resuming install from the previous run", "machine", e.ServerUUID, "attempt", e.Attempt, "step", string(e.Step))
		if e.Step == stepSent {
			i.expectReply(e)
		}
	}
	return i, nil
}

// finishedMAC reports whether the machine with this MAC has finished an install that
// the control plane may not have recorded yet. If so, a boot record in state enrolling
// is out of date.
func (i *installer) finishedMAC(mac string) bool {
	return i.journal.hasSucceeded(mac)
}

// cloudImageOf returns the image that the latest install of the machine with this MAC
// writes to its disk, or the zero value. i may be nil.
func (i *installer) cloudImageOf(mac string) api.ImageRef {
	if i == nil {
		return api.ImageRef{}
	}
	return i.journal.cloudImageOf(mac)
}

// Run processes installs until ctx is canceled.
func (i *installer) Run(ctx context.Context) error {
	defer i.journal.close()
	defer i.work.Wait()
	i.work.Go(func() { i.forwardProgress(ctx) })
	for _, e := range i.journal.allEntries() {
		if e.Step == stepSent {
			i.awaitReply(ctx, e)
		}
	}
	for {
		machinesChanged, sessionsChanged := i.o.Machines.Changed(), i.o.Bus.Changed()
		next, visited := i.reconcile(ctx)
		due := time.After(next)
		ctxtime.Sleep(ctx, passPause(visited)) // limits CPU use when many machines boot at once
		select {
		case <-machinesChanged:
		case <-sessionsChanged:
		case <-i.wakeup:
		case <-due:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// reconcile starts the next action for every machine that has one. It returns how long
// to wait before the next pass if nothing changes, and how many machines it visited.
func (i *installer) reconcile(ctx context.Context) (next time.Duration, visited int) {
	next = time.Hour
	machines := map[string]bool{}
	for _, in := range i.o.Machines.Installs() {
		machines[in.ServerUUID] = true
	}
	for _, e := range i.journal.allEntries() {
		machines[e.ServerUUID] = true
	}
	for uuid := range machines {
		s := i.currentState(uuid)
		if a, _ := decideAction(s); a != actWait {
			i.startAction(ctx, uuid)
		} else if s.staging {
			next = time.Second // poll, because Run is not notified when the cloud image has been downloaded
		}
	}
	return next, len(machines)
}

// currentState collects the inputs of decideAction for one machine.
func (i *installer) currentState(uuid string) installState {
	s := installState{now: i.o.Now(), seq: i.o.Machines.Seq()}
	live := i.o.Machines.Live()
	if live {
		s.install = i.o.Machines.install(uuid)
	}
	session := ""
	if e, ok := i.journal.get(uuid); ok {
		s.entry, session = &e, e.Session
		s.fresh = live && s.seq >= e.FeedSeq
	} else if s.install != nil {
		session = s.install.Session
	}
	// Find out which machine, if any, is on the connection for which the install was approved.
	connectedUUID, _, _, connected := i.o.Bus.Holder(session)
	s.staging = s.install != nil && s.install.CloudImage.Digest != "" && !i.o.IsInstallable(s.install.CloudImage.Digest)
	s.alive = connected && api.SameUUID(connectedUUID, uuid)
	i.mu.Lock()
	defer i.mu.Unlock()
	bundle, ok := i.bundles[uuid]
	s.hasBundle = ok && s.entry != nil && bundle.Attempt == s.entry.Attempt
	return s
}

// startAction runs the next action for a machine, unless one is in progress. The action
// is decided again after the machine is marked busy, because an action that finished
// just before may have made the caller's decision out of date.
func (i *installer) startAction(ctx context.Context, uuid string) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.busy[uuid] {
		return
	}
	i.busy[uuid] = true
	i.work.Go(func() {
		err := i.performAction(ctx, uuid, i.currentState(uuid))
		if err != nil && !errors.Is(err, errStale) && ctx.Err() == nil {
			// The journal could not be written, and no action may proceed without it.
			i.counts.add("install_journal_errors")
			i.o.Log.Error("cannot continue install; retrying", "machine", uuid, "error", err)
			ctxtime.Sleep(ctx, 10*time.Second)
		}
		i.mu.Lock()
		delete(i.busy, uuid)
		i.mu.Unlock()
		trySignal(i.wakeup)
	})
}

// performAction carries out the action that decideAction chooses for a machine in state s. An error
// means that the journal was not written.
func (i *installer) performAction(ctx context.Context, uuid string, s installState) error {
	var e entry
	if s.entry != nil {
		e = *s.entry
	} else if in := s.install; in != nil {
		e = entry{ServerUUID: uuid, Attempt: in.Attempt, Session: in.Session, FeedSeq: s.seq, CloudImage: in.CloudImage}
		_, e.MAC, e.PublicKey, _ = i.o.Bus.Holder(in.Session)
	}
	switch a, reason := decideAction(s); a {
	case actTake:
		return i.takeBundle(ctx, e)
	case actSend:
		return i.sendScript(ctx, e)
	case actFail:
		return i.recordFailure(e, reason)
	case actReport:
		return i.reportOutcome(ctx, e)
	case actForget:
		i.o.Log.Info("install removed from the journal", "machine", uuid, "attempt", e.Attempt, "step", string(e.Step))
		i.dropState(e)
		return i.writeStep(&e, stepGone)
	}
	return nil
}

// writeStep durably records in the journal that entry e has reached step s.
func (i *installer) writeStep(e *entry, s step) error {
	from := e.Step
	e.Step, e.At = s, i.o.Now().UTC()
	if err := i.journal.put(from, *e); err != nil {
		e.Step = from
		return err
	}
	i.counts.add("install_" + string(s))
	i.o.Log.Info("install", "machine", e.ServerUUID, "attempt", e.Attempt, "step", string(s), "session", e.Session)
	return nil
}

// takeBundle fetches an install's credential bundle from the control plane, and keeps it in memory
// for sendScript. If the control plane rejects the request for good, the install fails. After any other
// failure of the request, takeBundle waits and returns nil, so that the next pass of Run tries again.
func (i *installer) takeBundle(ctx context.Context, e entry) error {
	if e.Step != stepTaking {
		if err := i.writeStep(&e, stepTaking); err != nil {
			return err
		}
	}
	b, err := i.fetchBundle(ctx, e)
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		if isFinalRejection(err) {
			return i.recordFailure(e, "cannot fetch the setup's credential bundle from the control plane: "+err.Error())
		}
		i.o.Log.Warn("cannot fetch setup bundle; retrying", "machine", e.ServerUUID, "attempt", e.Attempt, "error", err)
		i.mu.Lock()
		i.attempts[e.ServerUUID]++
		n := i.attempts[e.ServerUUID]
		i.mu.Unlock()
		ctxtime.Sleep(ctx, retryDelay(n-1))
		return nil
	}
	i.mu.Lock()
	delete(i.attempts, e.ServerUUID)
	i.mu.Unlock()
	sum := sha256.Sum256([]byte(b.Script))
	e.Script = "sha256:" + hex.EncodeToString(sum[:])
	if err := i.writeStep(&e, stepTaken); err != nil {
		return err // the install will fail: a credential bundle that is not in the journal must not be used
	}
	i.mu.Lock()
	i.bundles[e.ServerUUID] = b
	i.mu.Unlock()
	return nil
}

// fetchBundle makes one call for an install's credential bundle. An unusable bundle is reported as a
// CodeConflict error, so that takeBundle fails the install instead of retrying.
func (i *installer) fetchBundle(ctx context.Context, e entry) (api.TakenBundle, error) {
	b, err := i.o.Control.TakeBundle(ctx, e.ServerUUID, api.TakeRequest{Attempt: e.Attempt, Session: e.Session, Capability: api.Capability})
	if err != nil {
		return b, err
	}
	if b.Attempt != e.Attempt || b.Script == "" {
		return b, api.Problemf(api.CodeConflict,
			"the control plane returned a credential bundle (setup attempt %d) that is empty or for the wrong attempt", b.Attempt)
	}
	return b, nil
}

// sendScript sends the script of the fetched credential bundle to the machine, after recording that
// step in the journal. It is the only place that sends an install script.
func (i *installer) sendScript(ctx context.Context, e entry) error {
	i.mu.Lock()
	b := i.bundles[e.ServerUUID]
	delete(i.bundles, e.ServerUUID)
	i.mu.Unlock()
	e.Request = newNonce()
	if err := i.writeStep(&e, stepSent); err != nil {
		return err
	}
	i.expectReply(e)
	i.awaitReply(ctx, e)
	// Add the sending of the script to the install's progress before calling Send, because the machine
	// may report later steps before Send returns.
	i.addSentStep(e)
	if err := i.o.Bus.Send(e.Session, e.Request, b.Script, b.Env); err != nil {
		i.dropState(e)
		return i.recordFailure(e, "cannot send the script; nothing was run on the machine: "+err.Error())
	}
	return nil
}
