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

// runNode runs a node that has the state directory dir and receives declarations from the control plane.
// isSupervised says that a service manager restarts the agent when it exits, which lets the agent update
// itself. runNode returns when ctx ends, or with one of the errors of agent.Run.
func runNode(ctx context.Context, e *env, dir string, c setup.Credential, isSupervised bool) error {
	checkpoint := credential.LoadCheckpoint(dir)
	ctx, stop := context.WithCancel(api.WithCheckpoint(ctx, checkpoint.Get))
	defer stop()
	l := &link{
		credentials: credentials{credential: c},
		ctx:         ctx,
		stop:        stop,
		e:           e,
		dir:         dir,
		restart:     e.linuxMachine().Restart,
		powerOff:    e.linuxMachine().PowerOff,
		checkpoint:  checkpoint,
	}
	if err := l.acquireRunLock(); err != nil {
		return err
	}
	defer func() { l.releaseRunLock() }() // read the field late, because moveState may replace it
	var err error
	l.keyClient, err = l.newClient(c.APIKey, l.trust())
	if err != nil {
		return err
	}
	if l.boot, err = bootID(); err != nil {
		return err
	}
	l.image = bootedImage()
	if isSupervised {
		if l.program, err = ownProgram(); err != nil {
			return err
		}
	}
	if l.identity, err = loadOrCreateIdentity(dir); err != nil {
		return err
	}
	stopSubsystems := l.startSubsystems()
	defer stopSubsystems()
	if next, err := credential.Load(nextCredentialFile(dir)); err == nil {
		l.nextCredential = &next
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if l.image != "" {
		// If this is the trial boot of a new image, prove early that it can reach the control plane.
		go l.contactDuringTrial(l.keyClient)
	}
	err = agent.Run(l)
	return cmp.Or(l.fatalErr, err)
}

// acquireRunLock ensures that no other "muster-host run" uses the state directory.
func (l *link) acquireRunLock() error {
	l.releaseRunLock = func() error { return nil }
	unlock, err := state.LockRun(l.dir)
	switch {
	case errors.Is(err, state.ErrAlreadyRunning):
		return exitError{exitAlreadyRunning, err}
	case err != nil:
		l.e.logf("cannot check whether another muster-host is running: %v", err)
	default:
		l.releaseRunLock = unlock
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

	boot  string // the kernel's boot ID
	image string // the image that muster booted this machine from, as NAME@DIGEST, or ""
	// program is the executable as it was at startup. It is nil unless a supervisor
	// restarts the agent.
	program  fs.FileInfo
	restart  func() error // reboots the machine
	powerOff func() error

	ledgerWasIntact   bool                         // the ledger of owned resources was intact after the last apply
	shared            map[string]api.SharedVersion // versions of the DNS zone and the overlay's peer list on disk; set by Load
	checkpoint        *credential.Checkpoint
	lastPollSucceeded bool
	loggedRefusal     string // type of the last logged error with which a recovering control plane refused a poll
}

func (l *link) Moment() agent.Moment { return momentOf(l.boot) }

// momentOf returns the current time, in the boot with the given ID.
func momentOf(boot string) agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: boot, Up: uptime()}
}

// uptime returns the time since the machine booted, including any time in suspend.
func uptime() time.Duration {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &t); err != nil {
		panic(err) // every Linux kernel supports this clock
	}
	return time.Duration(t.Nano())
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

// withStore locks the state directory and opens the ledger, the list of resources that the agent
// manages. It then calls the given function, and releases both afterward.
func (l *link) withStore(do func(*store) error) error {
	return l.withLock(func(d *state.Dir) error {
		ledger, err := d.Ledger()
		if err != nil {
			return err
		}
		return errors.Join(do(&store{path: l.dir, dir: d, ledger: ledger, shared: l.shared}), ledger.Close())
	})
}

// withLock calls the given function with the state directory locked, unless the credential has been
// replaced. Enrollment takes the same lock, so after a re-enrollment nothing is applied or stored on
// behalf of the previous node.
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

// Load reads the saved state, and the versions of the saved DNS zone and overlay peer list. A damaged
// state counts as empty, so that the control plane sends the declaration again.
func (l *link) Load() (h agent.PersistedState, err error) {
	err = l.withStore(func(s *store) (err error) {
		if err := l.loadSharedVersions(s.dir); err != nil {
			return err
		}
		h, err = s.loadState()
		return err
	})
	if errors.Is(err, state.ErrDamaged) {
		l.e.logf("the saved declaration is damaged; requesting it again: %v", err)
		return agent.PersistedState{}, nil
	}
	if err != nil {
		return h, err
	}
	// Erasures and patches must respect the declared disks and packages even if no apply succeeds.
	l.erasures.SetDeclaration(h.Declaration)
	l.patches.SetDeclaration(h.Declaration)
	return h, nil
}

func (l *link) Save(h agent.PersistedState) error {
	return l.withStore(func(s *store) error {
		if h.Declaration == nil {
			// The machine has just become a node, or a different node. Any DNS zone or overlay peer
			// list on disk was sent to its previous identity.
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
// checks the control plane's copy, except on a node that is retiring.
func (l *link) LedgerLost() (lost bool, err error) {
	err = l.withStore(func(s *store) error {
		h, err := s.loadState()
		if err != nil {
			h = agent.PersistedState{} // an unreadable state does not show that the node is retiring
		}
		lost = s.ledger.Lost != "" || (s.ledger.Len() == 0 && !h.Retiring)
		return nil
	})
	return lost, err
}

// Apply makes the machine match d, and sends keepalives and health changes to the control plane while it
// works. It then passes d on to the subsystems that monitor the declared resources.
func (l *link) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	// Drop the connection to the control plane after a network change, or a change that must be confirmed by
	// reaching the control plane. A firewall may block only new connections, so an existing one proves nothing.
	defer func() {
		touchedNetwork := func(line resource.Line) bool {
			return line.Ref == resource.NetworkRef && line.Outcome != resource.OutcomeOK
		}
		if d.Confirm != "" || slices.ContainsFunc(r.Lines, touchedNetwork) {
			l.disconnect()
		}
	}()
	l.logs.SetDeclaration(d)
	l.erasures.SetDeclaration(d)
	stopKeepalives := l.sendKeepalives(api.LinkBusyInterval, d.Generation)
	defer stopKeepalives()
	stopHealthReports := l.sendVerdicts(busyHealthInterval)
	endApply := l.patches.BeginApply(d)
	defer func() { endApply(r, err) }()
	defer debug.FreeOSMemory() // the next apply is minutes away
	liftMemoryLimit := limitMemory(d)
	defer liftMemoryLimit()
	if trigger == agent.TriggerCutOff {
		closeEncryptedDisks := l.leaveQuorum()
		defer closeEncryptedDisks()
		defer l.clearEFIPartitions()
	}

	dataDisks := l.e.linuxMachine().DataDisks
	availableBefore := dataDisks.DiskAvailability(declaredDisks(d))
	r, err = l.applyAndMoveState(dataDisks, func(s *store) (resource.Report, error) {
		// If the ledger of managed resources is lost, the agent only reverts to an earlier declaration.
		// A revert may be the only way to reach the control plane and recover the ledger.
		lostErr := l.checkLedger(s)
		if lostErr != nil && trigger != resource.TriggerRevert {
			return resource.Report{}, lostErr
		}
		w := agent.Work{Declaration: d, Names: l.e.templateValues(l.dir, d), Trigger: trigger, Version: api.Build}
		r, err := s.applyAfterPatch(l.e, w)
		if lostErr != nil {
			// ledgerWasIntact stays set, so that checkLedger keeps failing until the ledger is recovered.
			return r, lostErr
		}
		l.ledgerWasIntact = s.ledgerIntact()
		return r, err
	})
	stopHealthReports()

	r.Restarting = l.Updated()
	l.monitor.setDeclaration(d, r)
	l.reporting.services = serviceWatch{declared: agent.DeclaredUnits(d)}
	l.monitor.tasks.setDeclaration(d, trigger)
	l.monitor.warnings.setDeclaration(d)
	l.reportDiskKeys(d)
	// The monitor notices only what changes from now on, so a disk that came or went during the apply
	// needs another apply.
	if availableBefore != dataDisks.DiskAvailability(declaredDisks(d)) {
		l.monitor.requestApplyFor(agent.TriggerDisk)
	}
	if slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.IsPoolMembership() }) {
		l.reporting.makeInventoryDue() // the pool may have changed
	}
	if err != nil {
		return r, err
	}
	if summary := r.Summary(); summary != "" {
		l.Log(summary)
	}
	return r, nil
}

// firstKeepalive is the delay before the first keepalive of an apply. It is short because the agent may
// have interrupted its poll for the apply, and the control plane soon takes that for a disconnection.
const firstKeepalive = 4 * time.Second

// sendKeepalives tells the control plane at the given interval that the agent is busy, until stop is called.
// This keeps a slow apply, such as a package installation, from looking like a disconnection. The keepalives
// report the given generation as that of the agent's current declaration.
func (l *link) sendKeepalives(interval time.Duration, generation int64) (stop func()) {
	if l.certClient == nil || l.identity.Certificate == nil {
		return func() {}
	}
	// The goroutine works on copies, because the main loop may replace these fields.
	remote, node, cred := l.certClient, l.Node(), l.credential
	return runInBackground(l.ctx, func(ctx context.Context) {
		for wait := min(interval, firstKeepalive); ctxtime.Sleep(ctx, wait) == nil; wait = interval {
			keepalive := l.completePoll(api.LinkPoll{CurrentGeneration: generation, Busy: true})
			response, _ := l.poll(ctx, remote, node, keepalive) // the next keepalive retries
			l.logs.Start(response, cred, remote)
		}
	})
}

// Updated reports whether the executable was replaced since the agent started. It always returns false
// unless a supervisor would restart the agent.
func (l *link) Updated() bool {
	if l.program == nil {
		return false
	}
	installed, err := ownProgram()
	return err == nil && !os.SameFile(installed, l.program)
}

// MarkProven records that the booted image and the running agent version have reached the control plane.
// A new image that is on trial then no longer falls back to the image on the disks. If a service manager
// supervises the agent, its executable is saved as the version to roll back to after a failed update.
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
func (l *link) Recover() (rejected []resource.Line, err error) {
	remoteCopy, err := l.certClient.LinkOwned(l.ctx)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return nil, err
	}
	err = l.withStore(func(s *store) error {
		drivers, err := l.e.linuxMachine().Resources(s.dir.Originals())
		if err != nil {
			return err
		}
		defer drivers.Close()
		hasBackup := func(original string) bool { // accept only backups in the agent's own directory
			_, err := os.Lstat(original)
			return err == nil && filepath.Dir(original) == s.dir.Originals()
		}
		var restored int
		restored, rejected, err = agent.Recover(remoteCopy, drivers, s.ledger, hasBackup)
		if err != nil {
			return err
		}
		if len(remoteCopy) > 0 {
			l.e.logf("the ledger of managed resources was lost; "+
				"the control plane's copy lists %d resources, of which %d were recovered", len(remoteCopy), restored)
		}
		for _, line := range rejected {
			l.e.logf("%s is no longer managed: %s", line.Ref, line.Reason)
		}
		l.reporting.owned = ledgerDigest(s.ledger.All())
		l.ledgerWasIntact = false
		return s.ledger.Recovered()
	})
	return rejected, err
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

// Next long-polls the control plane, and returns early on a local event. It hands the parts of the response
// that concern subsystems, such as log requests and erasures, to those subsystems. It checks for a new
// credential only after the response, so that an idle agent stays asleep.
func (l *link) Next(p api.LinkPoll) (api.LinkResponse, error) {
	// A local event cancels the poll.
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

	p = l.completePoll(p)
	p.Missed = !l.lastPollSucceeded
	p.Erasing = l.erasures.Erasing()
	p.Patching = l.patches.Patching()
	p.BurnIn = l.burnIn.Current()
	if l.image != "" {
		p.SSHKeysDigest = api.SSHKeysDigest(l.e.linuxMachine().SSHKeys())
	}
	response, err := l.poll(ctx, l.certClient, l.Node(), p)
	l.e.standing.Note(err) // record whether the control plane still accepts the node's credential
	l.lastPollSucceeded = err == nil
	if err == nil {
		l.loggedRefusal = ""
		l.reporting.sentDigests = nil
	}
	cancel()
	<-done
	if l.credentialReplaced() {
		return api.LinkResponse{}, agent.ErrReplaced
	}

	l.saveCheckpoint(response)
	l.logs.Start(response, l.credential, l.certClient)
	l.burnIn.Follow(response.BurnIn, l.certClient)
	l.erasures.Start(response.Erasures, l.certClient)
	l.patches.Start(response, l.certClient)
	if response.SSHKeys != nil {
		l.setSSHKeys(*response.SSHKeys)
	}
	if err != nil && interrupted && l.ctx.Err() == nil {
		return api.LinkResponse{NextSeconds: 1}, nil // canceling the poll for a local event is not a failure
	}
	// The poll's result decides which documents must be uploaded again, and whether tasks may run.
	l.reporting.uploads.Polled(response, err)
	l.monitor.tasks.polled(response, err)
	if err != nil {
		l.handleRecovery(err)
	}
	return response, err
}

// checkpointSaveInterval keeps an idle agent from writing to its disk after every poll.
const checkpointSaveInterval = time.Hour

// saveCheckpoint stores the checkpoint of a response, a signed statement of how far the control plane's
// audit log has come. If the response asks for a change, the checkpoint is on disk before the agent
// acts. Even after a restart, the agent can then prove that a restored database has lost that change.
func (l *link) saveCheckpoint(response api.LinkResponse) {
	maxAge := checkpointSaveInterval
	if response.HasNews() {
		maxAge = 0
	}
	if err := l.checkpoint.Set(response.Checkpoint, maxAge); err != nil {
		l.Log("cannot save the control plane's checkpoint: " + err.Error())
	}
}

// handleRecovery checks whether a poll failed with err because the control plane's database was restored
// to an earlier state. If so, it logs that once, schedules the inventory to be sent again, and describes the
// node's declaration if the control plane needs that.
func (l *link) handleRecovery(err error) {
	p, ok := errors.AsType[*api.Problem](err)
	if !ok || (p.Type != api.TypeRecovery && p.Type != api.TypeHeld) {
		return
	}
	if l.loggedRefusal != p.Type {
		l.loggedRefusal = p.Type
		l.Log("receiving no declarations or commands: " + p.Error())
	}
	l.reporting.resendAfterRecovery(l.checkpoint.Get())
	if err := l.sendDigests(p); err != nil {
		l.Log("cannot describe this node's declaration to the control plane: " + err.Error())
	}
}

// sendDigests sends the digests of the node's declaration to a control plane that has refused a poll
// because its restored database lacks that declaration. It sends nothing if the control plane already
// has the digests.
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

// setSSHKeys installs the boot policy's keys. After a failure, the SSHKeysDigest in the next poll
// still differs from that of the policy's keys, so the control plane sends them again.
func (l *link) setSSHKeys(keys []string) {
	if err := l.e.linuxMachine().SetSSHKeys(api.AuthorizedKeys(keys)); err != nil {
		l.Log(err.Error())
		return
	}
	l.Log("the boot policy now has " + api.Count(len(keys), "SSH key"))
}

// completePoll returns p with the fields that describe the machine in every poll and keepalive.
func (l *link) completePoll(p api.LinkPoll) api.LinkPoll {
	p.Version, p.Capability = api.Build, api.Capability
	p.BootID, p.Image = l.boot, l.image
	p.Load = l.meter.Measure()
	p.Time = time.Now().UTC()
	return p
}
