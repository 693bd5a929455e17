package host

import (
	"cmp"
	"context"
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
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// runNode runs a node that has a state directory and receives declarations from the
// control plane. It returns when ctx ends, or with one of the errors of agent.Run.
func runNode(ctx context.Context, e *env, dir string, c setup.Credential, supervised bool) error {
	checkpoint := credential.LoadCheckpoint(dir)
	ctx, stop := context.WithCancel(api.WithCheckpoint(ctx, checkpoint.Get))
	defer stop()
	l := &link{
		ctx: ctx, checkpoint: checkpoint, stop: stop, e: e, dir: dir,
		restart: e.linuxMachine().Restart, powerOff: e.linuxMachine().PowerOff,
		credentials: credentials{credential: c},
	}
	if err := l.acquireRunLock(); err != nil {
		return err
	}
	defer func() { l.releaseRunLock() }()
	var err error
	l.keyClient, err = l.newClient(c.APIKey, l.trust())
	if err != nil {
		return err
	}
	if l.boot, err = bootID(); err != nil {
		return err
	}
	l.image = bootedImage()
	if supervised {
		if l.program, err = ownProgram(); err != nil {
			return err
		}
	}
	if l.identity, err = ownIdentity(dir); err != nil {
		return err
	}
	defer l.startSubsystems()()
	if next, err := credential.Load(nextFile(dir)); err == nil {
		l.next = &next
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if l.image != "" {
		go l.contactDuringTrial(l.keyClient)
	}
	err = agent.Run(l)
	return cmp.Or(l.fatalErr, err)
}

// acquireRunLock ensures that no other "muster-host run" uses the state directory.
func (l *link) acquireRunLock() error {
	l.releaseRunLock = func() error { return nil }
	end, err := state.LockRun(l.dir)
	switch {
	case errors.Is(err, state.ErrAlreadyRunning):
		return exitError{exitAlreadyRunning, err}
	case err != nil:
		l.e.logf("cannot check whether another muster-host is running: %v", err)
	default:
		l.releaseRunLock = end
	}
	return nil
}

func bootID() (string, error) {
	b, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(b)), err
}

// A link connects the agent's main loop to the real machine and control plane. It
// implements agent.Link with the state directory, the Linux drivers and the API client.
type link struct {
	credentials
	subsystems
	reporting reporting

	ctx            context.Context
	stop           func() // cancels ctx
	e              *env
	dir            string
	releaseRunLock func() error
	fatalErr       error // why this process may no longer use the state directory

	boot  string
	image string // see api.LinkPoll.Image
	// program is the executable as it was at startup. It is nil unless a supervisor
	// restarts the agent.
	program  fs.FileInfo
	restart  func() error // reboots the machine
	powerOff func() error

	ledgerWasIntact bool                         // the ledger of owned resources was intact after the last apply
	shared          map[string]api.SharedVersion // of the copies on disk; set by Load
	checkpoint      *credential.Checkpoint
	answered        bool   // the last poll succeeded
	refusedAs       string // the type of the recovery refusal that was logged last
}

func (l *link) Moment() agent.Moment { return momentOf(l.boot) }

func momentOf(boot string) agent.Moment {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &t); err != nil {
		panic(err) // every Linux kernel supports this clock
	}
	return agent.Moment{Wall: time.Now(), Boot: boot, Up: time.Duration(t.Nano())}
}

func (l *link) Rand() float64                 { return rand.Float64() }
func (l *link) TakeTrigger() (trigger string) { return l.monitor.takeTrigger() }

// credentialCheckInterval is how often a sleeping agent checks for a new credential. An
// agent with a rejected credential sleeps for minutes, and is the most likely to be
// re-enrolled.
const credentialCheckInterval = 5 * time.Second

func (l *link) Pause(d time.Duration) error {
	for ; d > 0; d -= credentialCheckInterval {
		select {
		case <-time.After(min(d, credentialCheckInterval)):
		case <-l.monitor.updates:
			return nil
		case <-l.ctx.Done():
			return l.ctx.Err()
		}
		if l.credentialReplaced() {
			return agent.ErrReplaced
		}
	}
	return nil
}

// Log prints a message, unless the agent is shutting down and failures are expected.
func (l *link) Log(text string) {
	if l.ctx.Err() == nil {
		l.e.logLimited(text)
	}
}

// withStore calls do with the state directory locked and its ledger open, and releases
// both afterward.
func (l *link) withStore(do func(*store) error) error {
	return l.withLock(func(d *state.Dir) error {
		ledger, err := d.Ledger()
		if err != nil {
			return err
		}
		return errors.Join(do(&store{path: l.dir, dir: d, ledger: ledger, shared: l.shared}), ledger.Close())
	})
}

// withLock calls do with the state directory locked. Enrollment takes the same lock, so
// after a re-enrollment nothing is applied or stored on behalf of the previous node.
func (l *link) withLock(do func(*state.Dir) error) error {
	if l.fatalErr != nil {
		return l.fatalErr
	}
	d, err := state.Open(l.dir, lockWait)
	if err != nil {
		return err
	}
	defer d.Close()
	if l.credentialReplaced() {
		l.fatalErr = agent.ErrReplaced
		l.stop()
		return l.fatalErr
	}
	return do(d)
}

func (l *link) Load() (h agent.PersistedState, err error) {
	err = l.withStore(func(s *store) (err error) {
		if err = l.rememberShared(s.dir); err == nil {
			h, err = s.loadState()
		}
		return err
	})
	if errors.Is(err, state.ErrDamaged) {
		l.e.logf("the saved declaration is damaged; requesting it again: %v", err)
		return agent.PersistedState{}, nil
	}
	if err == nil { // its disks are in use even if it cannot be applied
		l.erasures.SetDeclaration(h.Declaration)
		l.patches.SetDeclaration(h.Declaration)
	}
	return h, err
}

func (l *link) Save(h agent.PersistedState) error {
	return l.withStore(func(s *store) error {
		if h.Declaration == nil { // the machine is a new node, or another one
			clear(l.shared)
			if err := dropShared(s.dir); err != nil {
				return err
			}
		}
		return s.dir.Save(stateRecord, h)
	})
}

// LedgerLost reports whether the ledger of owned resources must be recovered from the
// control plane. An empty ledger counts as lost, so that a node with no resources
// checks the control plane's copy. A retiring node is exempt.
func (l *link) LedgerLost() (lost bool, err error) {
	err = l.withStore(func(s *store) error {
		h, err := s.loadState()
		lost = s.ledger.Lost != "" || len(s.ledger.All()) == 0 && (err != nil || !h.Retiring)
		return nil
	})
	return lost, err
}

func (l *link) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	defer func() { // reconnect to confirm the declaration: a firewall may block only new connections
		touchedNetwork := func(line resource.Line) bool {
			return line.Ref == resource.NetworkRef && line.Outcome != resource.OutcomeOK
		}
		if d.Confirm != "" || slices.ContainsFunc(r.Lines, touchedNetwork) {
			l.disconnect()
		}
	}()
	l.logs.SetDeclaration(d)
	l.erasures.SetDeclaration(d)
	defer l.sendKeepalives(api.LinkBusyInterval, d.Generation)()
	stopVerdicts := l.sendVerdicts(busyHealthInterval)
	endApply := l.patches.BeginApply(d)
	defer func() { endApply(r, err) }()
	defer debug.FreeOSMemory() // the next apply is minutes away
	defer limitMemory(d)()
	if trigger == agent.TriggerCutOff {
		defer l.leaveQuorum()()
		defer l.clearEFIPartitions()
	}
	available := l.e.linuxMachine().DataDisks.DiskAvailability(declaredDisks(d))
	r, err = l.applyAndMoveState(l.e.linuxMachine().DataDisks, func(s *store) (resource.Report, error) {
		lost := l.checkLedger(s)
		if lost != nil && trigger != resource.TriggerRevert { // reverting may be the only way to reach the control plane and recover the ledger
			return resource.Report{}, lost
		}
		r, err := s.applyAfterPatch(l.e, agent.Work{Declaration: d, Names: l.e.templateValues(l.dir, d), Trigger: trigger, Version: api.Build})
		l.ledgerWasIntact = lost != nil || s.ledgerIntact()
		return r, cmp.Or(lost, err)
	})
	stopVerdicts()
	r.Restarting = l.Updated()
	l.monitor.setDeclaration(d, r)
	l.reporting.services = serviceWatch{declared: agent.DeclaredUnits(d)}
	l.monitor.tasks.setDeclaration(d, trigger)
	l.monitor.warnings.setDeclaration(d)
	l.reportDiskKeys(d)
	if available != l.e.linuxMachine().DataDisks.DiskAvailability(declaredDisks(d)) { // the monitor misses what changes during an apply
		l.monitor.requestApply()
	}
	if slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.IsPoolMembership() }) {
		l.reporting.describedAt = 0 // send the inventory again: the pool may have changed
	}
	if news := r.Summary(); news != "" && err == nil {
		l.Log(news)
	}
	return r, err
}

// firstKeepalive comes early because the agent may have interrupted its poll for this
// apply, and the control plane soon takes a broken poll for a disconnection.
const firstKeepalive = 4 * time.Second

// sendKeepalives periodically reports that the agent is busy, until done is called.
// This keeps a slow apply, such as a package installation, from looking like a
// disconnection.
func (l *link) sendKeepalives(every time.Duration, holds int64) (done func()) {
	if l.certClient == nil || l.identity.Certificate == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(l.ctx)
	line, node, cred, ended := l.certClient, l.Node(), l.credential, make(chan struct{})
	go func() {
		defer close(ended)
		for wait := min(every, firstKeepalive); ctxtime.Sleep(ctx, wait) == nil; wait = every {
			a, _ := l.poll(ctx, line, node, l.completePoll(api.LinkPoll{CurrentGeneration: holds, Busy: true})) // the next keepalive retries
			l.logs.Start(a, cred, line)
		}
	}()
	return func() { cancel(); <-ended }
}

// Updated reports whether the executable was replaced. Like MarkProven, it applies only
// to a supervised agent.
func (l *link) Updated() bool {
	now, err := ownProgram()
	return l.program != nil && err == nil && !os.SameFile(now, l.program)
}

func (l *link) MarkProven() error {
	if l.image != "" {
		if err := l.e.linuxMachine().LocalBoot.EndTrial(); err != nil {
			l.Log("cannot cancel the fallback from this image: " + err.Error())
		}
	}
	if l.program == nil {
		return nil
	}
	return saveProven(l.dir)
}

func (l *link) IsPackageManagerRunning() bool { return packages.New().IsRunning() }

func (l *link) Reboot() error {
	if err := restoreBootOrder(); err != nil {
		l.Log(err.Error())
	}
	return l.restart()
}

func (l *link) DeleteIdentity() error {
	return l.withLock(func(d *state.Dir) error {
		if err := l.quorum.Leave(); err != nil {
			return err
		}
		l.clearEFIPartitions()
		return deleteIdentity(l.dir, d)
	})
}

// Recover fetches the control plane's copy of the ledger of owned resources, and
// restores the entries that are still accurate.
func (l *link) Recover() (left []resource.Line, err error) {
	mirror, err := l.certClient.LinkOwned(l.ctx)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return nil, err
	}
	err = l.withStore(func(s *store) error {
		drivers, err := l.e.linuxMachine().Resources(s.dir.Originals())
		if err != nil {
			return err
		}
		defer drivers.Close()
		kept := func(original string) bool { // accept only backups in the agent's own directory
			_, err := os.Lstat(original)
			return err == nil && filepath.Dir(original) == s.dir.Originals()
		}
		var taken int
		taken, left, err = agent.Recover(mirror, drivers, s.ledger, kept)
		if err != nil {
			return err
		}
		if len(mirror) > 0 {
			l.e.logf("the ledger of managed resources was lost; the control plane's copy lists %d resources, of which %d were recovered", len(mirror), taken)
		}
		for _, x := range left {
			l.e.logf("%s is no longer managed: %s", x.Ref, x.Reason)
		}
		l.reporting.owned, l.ledgerWasIntact = ledgerDigest(s.ledger.All()), false
		return s.ledger.Recovered()
	})
	return left, err
}

// checkLedger returns agent.ErrLost if the ledger of owned resources was intact and is
// now damaged or missing. An apply would then own nothing, and sending the ledger would
// overwrite the control plane's good copy.
func (l *link) checkLedger(s *store) error {
	if l.ledgerWasIntact && !s.ledgerIntact() {
		return agent.ErrLost
	}
	return nil
}

// Next long-polls the control plane, and returns early on a local event. It checks for
// a new credential only after the response, so that an idle agent stays asleep.
func (l *link) Next(p api.LinkPoll) (api.LinkResponse, error) {
	ctx, cancel := context.WithCancel(l.ctx)
	defer cancel()
	interrupted := false
	done := make(chan struct{})
	go func() {
		defer close(done)
		select {
		case <-l.monitor.updates:
			interrupted = true
			cancel()
		case <-ctx.Done():
		}
	}()
	q := l.completePoll(p)
	q.Missed, q.Erasing, q.Patching = !l.answered, l.erasures.Erasing(), l.patches.Patching()
	q.BurnIn = l.burnIn.Current()
	if l.image != "" {
		q.SSHKeysDigest = api.SSHKeysDigest(l.e.linuxMachine().SSHKeys())
	}
	a, err := l.poll(ctx, l.certClient, l.Node(), q)
	l.e.standing.Note(err)
	if l.answered = err == nil; l.answered {
		l.refusedAs, l.reporting.sentDigests = "", nil
	}
	cancel()
	<-done
	if l.credentialReplaced() {
		return api.LinkResponse{}, agent.ErrReplaced
	}
	l.keepCheckpoint(a)
	l.logs.Start(a, l.credential, l.certClient)
	l.burnIn.Follow(a.BurnIn, l.certClient)
	l.erasures.Start(a.Erasures, l.certClient)
	l.patches.Start(a, l.certClient)
	if a.SSHKeys != nil {
		l.setSSHKeys(*a.SSHKeys)
	}
	if err != nil && interrupted && l.ctx.Err() == nil {
		return api.LinkResponse{NextSeconds: 1}, nil
	}
	l.reporting.uploads.Polled(a, err)
	if l.monitor.tasks.polled(a, err); err != nil {
		l.handleRecovery(err)
	}
	return a, err
}

// checkpointSaveInterval keeps an idle agent from writing to its disk after every poll.
const checkpointSaveInterval = time.Hour

// keepCheckpoint keeps the checkpoint of a response. It is on disk before the agent acts on the
// response, so that a control plane that has lost the response is recognized after a restart too.
func (l *link) keepCheckpoint(a api.LinkResponse) {
	maxAge := checkpointSaveInterval
	if a.HasNews() {
		maxAge = 0
	}
	if err := l.checkpoint.Set(a.Checkpoint, maxAge); err != nil {
		l.Log("cannot save the control plane's checkpoint: " + err.Error())
	}
}

// handleRecovery helps a control plane whose database went back in time. err is the refusal of
// a poll.
func (l *link) handleRecovery(err error) {
	var p *api.Problem
	if !errors.As(err, &p) || p.Type != api.TypeRecovery && p.Type != api.TypeHeld {
		return
	}
	if l.refusedAs != p.Type {
		l.refusedAs = p.Type
		l.Log("receiving no declarations or commands: " + p.Error())
	}
	l.reporting.resendAfterRecovery(l.checkpoint.Get())
	if err := l.sendDigests(p); err != nil {
		l.Log("cannot describe this node's declaration to the control plane: " + err.Error())
	}
}

func (l *link) sendDigests(refusal *api.Problem) error {
	h, err := l.Load()
	if err != nil {
		return err
	}
	digests := h.DigestsToSend(refusal, l.reporting.sentDigests, l.SharedCopy(resource.SharedPeers), l.monitor.readGuest)
	if digests == nil {
		return nil
	}
	if err := l.certClient.SetLinkDigests(l.ctx, api.DeclarationDigests{Digests: digests}); err != nil {
		return err
	}
	l.reporting.sentDigests = digests
	return nil
}

// setSSHKeys installs the boot policy's keys. After a failure, the next poll's digest
// makes the control plane send them again.
func (l *link) setSSHKeys(keys []string) {
	if err := l.e.linuxMachine().SetSSHKeys(api.AuthorizedKeys(keys)); err != nil {
		l.Log(err.Error())
		return
	}
	l.Log("the boot policy now has " + api.Count(len(keys), "SSH key"))
}

// completePoll adds what every poll says about the machine.
func (l *link) completePoll(p api.LinkPoll) api.LinkPoll {
	p.Version, p.Capability, p.BootID, p.Image = api.Build, api.Capability, l.boot, l.image
	p.Load, p.Time = l.meter.Measure(), time.Now().UTC()
	return p
}
