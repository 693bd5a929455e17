package host

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/setup"
)

// node is the life of a node with a store: it is told what to be, over the
// link. It ends when it is told to, or with one of the errors of agent.Linked.
func node(ctx context.Context, e *env, dir string, c setup.Credential, supervised bool) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	l := &link{ctx: ctx, stop: stop, e: e, dir: dir, credential: c, restart: e.linux().Restart}
	if err := l.alone(); err != nil {
		return err
	}
	defer func() { l.end() }()
	var err error
	l.key, err = client.New(c.URL, c.APIKey, client.Trust{CA: []byte(c.CA)})
	if err != nil {
		return err
	}
	if l.boot, err = bootID(); err != nil {
		return err
	}
	if supervised {
		if l.program, err = ownProgram(); err != nil {
			return err
		}
	}
	if l.identity, err = ownIdentity(dir); err != nil {
		return err
	}
	l.monitor = newMonitor(l.boot, e.linux().DiskPresence)
	defer l.monitor.run(ctx)()
	defer func() { l.hangUp(); l.key.Close() }()
	if next, err := credential.Load(nextFile(dir)); err == nil {
		l.next = &next
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	err = agent.Run(l)
	return cmp.Or(l.ousted, err)
}

// alone sees to it that no other muster-host lives by the state directory.
func (l *link) alone() error {
	l.end = func() error { return nil }
	end, err := state.Live(l.dir)
	switch {
	case errors.Is(err, state.ErrLived):
		return exit{exitLived, err}
	case err != nil:
		l.e.say("whether another muster-host runs on this machine cannot be told: %v", err)
	default:
		l.end = end
	}
	return nil
}

func bootID() (string, error) {
	b, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(b)), err
}

// A link is a node's store, hands and line, for package host.
type link struct {
	ctx        context.Context
	e          *env
	dir        string
	end        func() error // of living by that directory
	ousted     error        // why it may live by it no longer
	stop       func()       // ends ctx
	credential setup.Credential
	next       *setup.Credential // was delivered, and was not put in its place yet
	identity   credential.Identity
	key        *client.Client // speaks with the agent key
	line       *client.Client // speaks with the certificate; nil before there is one
	boot       string
	// Where somebody starts this program again when it ends: its file as it was
	// at first.
	program fs.FileInfo

	owned         digest // of what the ledger held last
	ledgerWritten time.Time
	whole         bool   // the ledger, after the last apply
	mirrored      digest // of what the control plane knows of it
	described     digest
	hardware      digest
	restart       func() error // of the machine
	describedAt   time.Duration
	// describedDisks is what the watch saw of declared disks then: one that goes, or
	// comes, is said at once.
	describedDisks string
	monitor        *monitor
	told           digest // of what the control plane knows of health
	answered       bool   // the last poll got its answer
	late           bool   // the certificate could not be renewed in time
}

// A digest tells whether something is to be said again; zero: it was never said.
type digest [sha256.Size]byte

func digestOf(v any) digest {
	text, err := json.Marshal(v)
	if err != nil {
		panic(err) // plain values
	}
	return sha256.Sum256(text)
}

func (l *link) Moment() agent.Moment { return momentOf(l.boot) }

func momentOf(boot string) agent.Moment {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &t); err != nil {
		panic(err) // every Linux has it
	}
	return agent.Moment{Wall: time.Now(), Boot: boot, Up: time.Duration(t.Nano())}
}

func (l *link) Node() string                  { return l.identity.NodeID() }
func (l *link) Rand() float64                 { return rand.Float64() }
func (l *link) TakeTrigger() (trigger string) { return l.monitor.takeTrigger() }

// credentialEvery is how often a host that pauses looks for another credential. One
// that is refused pauses for minutes, and is the likeliest to be enrolled anew.
const credentialEvery = 5 * time.Second

func (l *link) Pause(d time.Duration) error {
	for ; d > 0; d -= credentialEvery {
		select {
		case <-time.After(min(d, credentialEvery)):
		case <-l.monitor.updates:
			return nil
		case <-l.ctx.Done():
			return l.ctx.Err()
		}
		if l.replaced() {
			return agent.ErrReplaced
		}
	}
	return nil
}

// Log tells a person; what fails because everything ends is no news.
func (l *link) Log(text string) {
	if l.ctx.Err() == nil {
		l.e.say("%s", text)
	}
}

// with works with the store, and leaves it to others afterwards.
func (l *link) with(do func(*store) error) error {
	return l.locked(func(d *state.Dir) error {
		ledger, err := d.Ledger()
		if err != nil {
			return err
		}
		return errors.Join(do(&store{path: l.dir, dir: d, ledger: ledger}), ledger.Close())
	})
}

// locked is how a link applies and stores. An enrolment takes the same lock: after
// it, neither is done in the name of the node that was.
func (l *link) locked(do func(*state.Dir) error) error {
	if l.ousted != nil {
		return l.ousted
	}
	d, err := state.Open(l.dir, lockWait)
	if err != nil {
		return err
	}
	defer d.Close()
	if l.replaced() {
		l.ousted = agent.ErrReplaced
		l.stop()
		return l.ousted
	}
	return do(d)
}

func (l *link) Load() (h agent.PersistedState, err error) {
	err = l.with(func(s *store) (err error) {
		h, err = s.held()
		return err
	})
	if errors.Is(err, state.ErrDamaged) {
		l.e.say("what this machine was told is lost, and is asked for again: %v", err)
		return agent.PersistedState{}, nil
	}
	return h, err
}

func (l *link) Save(h agent.PersistedState) error {
	return l.with(func(s *store) error { return s.dir.Save(heldRecord, h) })
}

// LedgerLost takes an empty record for a lost one: a node that owns nothing learns
// that from its control plane, too. One that has given everything up need not.
func (l *link) LedgerLost() (lost bool, err error) {
	err = l.with(func(s *store) error {
		h, err := s.held()
		lost = s.ledger.Lost != "" || len(s.ledger.All()) == 0 && (err != nil || !h.Retiring)
		return nil
	})
	return lost, err
}

func (l *link) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	if d.Confirm != "" { // a connection from before proves nothing: a firewall that takes no new one leaves it be
		defer l.hangUp()
	}
	defer l.busy(api.LinkBusyInterval, d.Generation)()
	defer debug.FreeOSMemory() // the next one is minutes away
	defer thrift(d)()
	r, err = l.applyMoving(l.e.linux(), func(s *store) (resource.Report, error) {
		lost := l.intact(s)
		if lost != nil && trigger != resource.TriggerRevert { // which may be the only way back to the mirror
			return resource.Report{}, lost
		}
		r, err := s.apply(l.e, agent.Work{Declaration: d, Names: l.e.names(l.dir, d), Trigger: trigger, Version: api.Build})
		l.whole = lost != nil || s.whole()
		return r, cmp.Or(lost, err)
	})
	l.monitor.setDeclaration(d, r)
	if trigger == resource.TriggerAsked || slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.OfPool() }) {
		l.describedAt = 0 // what the machine is made of is asked for, too; and how its pool is by now is waited for
	}
	if news := r.News(); news != "" && err == nil {
		l.Log(news)
	}
	return r, err
}

// busy says now and then that this host is at work, until what it returns is
// called: a package manager takes its time, and nobody is away who only works.
func (l *link) busy(every time.Duration, holds int64) (done func()) {
	if l.line == nil || l.identity.Certificate == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(l.ctx)
	line, ended := l.line, make(chan struct{})
	go func() {
		defer close(ended)
		for pause(ctx, every) == nil {
			_, _ = line.LinkNext(ctx, l.poll(holds, true)) // it is only a sign of life
		}
	}()
	return func() { cancel(); <-ended }
}

// Updated and Proven are for who is started again when it ends.
func (l *link) Updated() bool {
	now, err := ownProgram()
	return l.program != nil && err == nil && !os.SameFile(now, l.program)
}

func (l *link) MarkProven() error {
	if l.program == nil {
		return nil
	}
	return keepProven(l.dir)
}

func (l *link) Reboot() error { return l.restart() }
func (l *link) DeleteIdentity() error {
	return l.locked(func(d *state.Dir) error { return forgetIdentity(l.dir, d) })
}

// Recover asks for the mirror and takes back what is still so.
func (l *link) Recover() error {
	mirror, err := l.line.LinkOwned(l.ctx)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	return l.with(func(s *store) error {
		hands, err := linux.NewResources(l.e.linux(), s.dir.Originals())
		if err != nil {
			return err
		}
		kept := func(original string) bool { // and nowhere else than where this host keeps them
			_, err := os.Lstat(original)
			return err == nil && filepath.Dir(original) == s.dir.Originals()
		}
		taken, left, err := agent.Recover(mirror, hands, s.ledger, kept)
		if err != nil {
			return err
		}
		if len(mirror) > 0 {
			l.e.say("the record of what this machine owns was lost; the control plane knew of %d resources, and %d are as they were left", len(mirror), taken)
		}
		for _, x := range left {
			l.e.say("%s is nobody's now: %s", x.Ref, x.Reason)
		}
		l.owned, l.whole = digestOf(s.ledger.All()), false
		return s.ledger.Recovered()
	})
}

// intact fails with agent.ErrLost when the ledger was whole, and is damaged or gone by
// now: an apply would own nothing, and a mirror of it overwrite the last copy.
func (l *link) intact(s *store) error {
	if l.whole && !s.whole() {
		return agent.ErrLost
	}
	return nil
}

func (l *link) Mirror() error {
	if at := state.LedgerWritten(l.dir); !at.Equal(l.ledgerWritten) { // maybe by a person's command
		if d, err := state.Open(l.dir, 0); err == nil { // which is not waited for
			d.Close()
			l.owned, l.ledgerWritten = digest{}, at
		}
	}
	if l.owned == l.mirrored && l.owned != (digest{}) {
		return nil
	}
	all := []resource.Owned{}
	if err := l.with(func(s *store) error {
		all = s.ledger.All()
		return l.intact(s)
	}); err != nil {
		return err
	}
	if l.owned = digestOf(all); l.owned == l.mirrored {
		return nil
	}
	if err := l.line.SetLinkOwned(l.ctx, all); err != nil {
		return err
	}
	l.mirrored = l.owned
	return nil
}

func (l *link) Describe() error {
	up := l.Moment().Up
	disks := l.monitor.lastDiskPresence()
	if l.describedAt != 0 && up-l.describedAt < describeEvery && disks == l.describedDisks {
		return nil
	}
	is := l.e.machine.Profile()
	var err error
	if is.Pool, err = l.e.linux().Pool(); err != nil {
		l.e.say("this machine's pool cannot be looked at: %v", err) // and nothing is said of it
	}
	profile, err := json.Marshal(is)
	if err != nil {
		return err
	}
	p := api.Profile{Profile: profile, Facts: l.e.nodeFacts(l.dir)}
	if d := digestOf(p); d != l.described {
		if err := (&line{ctx: l.ctx, e: l.e, remote: l.key, epoch: l.credential.Epoch}).Refresh(); err != nil {
			return err
		}
		if err := l.line.LinkProfile(l.ctx, p); err != nil {
			return err
		}
		l.described = d
	}
	if err := l.describeHardware(); err != nil {
		return err
	}
	l.describedAt, l.describedDisks = up, disks
	return nil
}

// Health says what the watch has seen, when that was not said.
func (l *link) Health() error {
	all, looked := l.monitor.health()
	d := digestOf(all)
	if !looked || d == l.told {
		return nil
	}
	err := l.line.SetLinkHealth(l.ctx, all)
	if err == nil || api.IsCode(err, api.CodeNotFound) { // an older control plane cannot be told
		l.told, err = d, nil
	}
	return err
}

// describeHardware says what the machine is made of. That one cannot be read is
// no reason not to be linked, and a control plane that does not ask for it is none.
func (l *link) describeHardware() error {
	ours := map[string]bool{}
	if err := l.with(func(s *store) error {
		for _, o := range s.ledger.All() {
			if name, is := strings.CutPrefix(string(o.Ref), "container:"); is {
				ours[name] = true
			}
		}
		return nil
	}); err != nil {
		return err
	}
	h, err := l.e.linux().Hardware(func(name string) bool { return ours[name] })
	if err != nil {
		l.Log("what this machine is made of cannot be read: " + err.Error())
		return nil
	}
	d := digestOf(h)
	if d == l.hardware {
		return nil
	}
	if err := l.line.LinkHardware(l.ctx, h); err != nil && !api.IsCode(err, api.CodeNotFound) && !api.IsCode(err, api.CodeNotAllowed) {
		return err
	}
	l.hardware = d
	return nil
}

func (l *link) Report(r resource.Report) error { return l.line.LinkReport(l.ctx, r) }

// Next waits no longer when the machine itself has news. Another credential is looked
// for only after the answer: a host that is linked and idle is to sleep.
func (l *link) Next(holds int64) (api.LinkResponse, error) {
	ctx, cancel := context.WithCancel(l.ctx)
	defer cancel()
	woken := false
	heard := make(chan struct{})
	go func() {
		defer close(heard)
		select {
		case <-l.monitor.updates:
			woken = true
			cancel()
		case <-ctx.Done():
		}
	}()
	q := l.poll(holds, false)
	q.Missed = !l.answered
	a, err := l.line.LinkNext(ctx, q)
	l.answered = err == nil
	cancel()
	<-heard
	if l.replaced() {
		return api.LinkResponse{}, agent.ErrReplaced
	}
	if err != nil && woken && l.ctx.Err() == nil {
		return api.LinkResponse{NextSeconds: 1}, nil
	}
	if err != nil {
		l.told = digest{} // whoever answers next may know less
	}
	return a, err
}

func (l *link) poll(holds int64, busy bool) api.LinkPoll {
	return api.LinkPoll{CurrentGeneration: holds, Version: api.Build, Capability: api.Capability, BootID: l.boot, Busy: busy}
}
