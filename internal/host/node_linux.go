package host

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/stall"
)

// runNode runs a node that has the state directory dir and receives declarations from the control plane.
// isSupervised says that a service manager restarts the agent when it exits, which lets the agent update
// itself. runNode returns when ctx ends, or with one of the errors of agent.Run.
func runNode(ctx context.Context, e *env, dir string, c setup.Credential, isSupervised bool) error {
	// The subsystems' requests carry the checkpoint too, so that a restored database does not act on them.
	checkpoint := credential.LoadCheckpoint(dir)
	ctx, stop := context.WithCancel(api.WithCheckpoint(ctx, checkpoint.Get))
	defer stop()
	n := &linuxNode{ctx: ctx, stop: stop, e: e, dir: dir, apiKey: c.APIKey, attempt: c.Attempt}
	if err := n.acquireRunLock(); err != nil {
		return err
	}
	defer func() { n.releaseRunLock() }() // read the field late, because moveState may replace it
	addresses, err := e.learnAddresses(dir, c)
	if err != nil {
		return err
	}
	if n.boot, err = bootID(); err != nil {
		return err
	}
	n.image = bootedImage()
	if isSupervised {
		if n.program, err = ownProgram(); err != nil {
			return err
		}
	}
	if n.image != "" {
		// If this is the trial boot of a new image, prove early that it can reach the control plane.
		remote, err := client.NewWithAddresses(addresses, c.APIKey, client.Trust{CA: []byte(c.CA)})
		if err != nil {
			return err
		}
		go n.contactDuringTrial(remote)
	}
	subsystems := n.startSubsystems()
	err = nodeclient.Run(ctx, nodeclient.Config{
		Addresses: addresses, Clock: n.clock(), Store: n, Machine: n, Log: n.Log,
		Waker: &n.monitor.updates, Subsystems: subsystems, Logs: n.logs,
		Checkpoint: checkpoint, Standing: &e.standing, Contact: &n.contact,
	})
	return cmp.Or(n.fatalErr, err)
}

// acquireRunLock ensures that no other "muster-host run" uses the state directory.
func (n *linuxNode) acquireRunLock() error {
	n.releaseRunLock = func() error { return nil }
	unlock, err := state.LockRun(n.dir)
	switch {
	case errors.Is(err, state.ErrAlreadyRunning):
		return exitError{exitAlreadyRunning, err}
	case err != nil:
		n.e.logf("cannot check whether another muster-host is running: %v", err)
	default:
		n.releaseRunLock = unlock
	}
	return nil
}

func bootID() (string, error) {
	b, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(b)), err
}

// A linuxNode is the Linux machine and the state directory of a running node. It implements
// nodeclient.Machine with the Linux drivers, and nodeclient.Store with the state directory.
type linuxNode struct {
	subsystems
	inventory inventoryState
	services  serviceWatch
	oldRoots  oldRootList
	contact   nodeclient.Contact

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
	program fs.FileInfo

	apiKey  string // the agent key in the credential file, unless the machine was re-enrolled
	attempt int64  // number of the setup attempt that created the credential
	nodeID  string // the ID in the node's certificate

	ledgerWasIntact bool                         // the ledger of owned resources was intact after the last apply
	ledgerWritten   time.Time                    // modification time of the ledger's files when OwnedChanged last returned true
	shared          map[string]api.SharedVersion // versions of the DNS zone and the overlay's peer list on disk; set by Load
}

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

// TakeTrigger drops the monitor's requests during a shutdown, which stops the workloads on purpose.
func (n *linuxNode) TakeTrigger() string {
	trigger := n.monitor.takeTrigger()
	if trigger == agent.TriggerMonitor && systemd.IsShuttingDown() {
		return ""
	}
	if trigger == agent.TriggerJob && !n.jobs.IsDue() {
		return "" // the job ended during a turn, which has finished it
	}
	return trigger
}

func (n *linuxNode) Deaths() map[resource.Ref]agent.Death { return n.monitor.deaths() }

// credentialCheckInterval is how often a sleeping agent checks for a new credential. An
// agent with a rejected credential sleeps for minutes, and is the most likely to be
// re-enrolled.
const credentialCheckInterval = 5 * time.Second

// A nodeClock is the machine's clock. Its long sleeps end early if the machine is re-enrolled.
type nodeClock struct {
	nodeclient.SystemClock
	isReplaced func() bool
}

func (n *linuxNode) clock() nodeClock {
	return nodeClock{nodeclient.SystemClock{Boot: n.boot, Uptime: uptime}, n.IsReplaced}
}

func (c nodeClock) Sleep(ctx context.Context, d time.Duration) error {
	for ; d > credentialCheckInterval; d -= credentialCheckInterval {
		if err := ctxtime.Sleep(ctx, credentialCheckInterval); err != nil {
			return err
		}
		if c.isReplaced() {
			return agent.ErrReplaced
		}
	}
	return ctxtime.Sleep(ctx, d)
}

// Log prints a message, unless the agent is shutting down and failures are expected.
func (n *linuxNode) Log(text string) {
	if n.ctx.Err() == nil {
		n.e.logLimited(text)
	}
}

// withStore locks the state directory and opens the ledger, the list of resources that the agent
// manages. It then calls the given function, and releases both afterward.
func (n *linuxNode) withStore(do func(*store) error) error {
	return n.withLock(func(d *state.Dir) error {
		ledger, err := d.Ledger()
		if err != nil {
			return err
		}
		return errors.Join(do(&store{path: n.dir, dir: d, ledger: ledger, shared: n.shared}), ledger.Close())
	})
}

// withLock calls the given function with the state directory locked, unless the credential has been
// replaced. Enrollment takes the same lock, so after a re-enrollment nothing is applied or stored on
// behalf of the previous node.
func (n *linuxNode) withLock(do func(*state.Dir) error) error {
	if n.fatalErr != nil {
		return n.fatalErr
	}
	d, err := state.Open(n.dir, lockWait)
	if err != nil {
		return err
	}
	defer d.Close()
	if n.IsReplaced() {
		n.fatalErr = agent.ErrReplaced
		n.stop()
		return n.fatalErr
	}
	return do(d)
}

// Load reads the saved state, and the versions of the saved DNS zone and overlay peer list. A damaged
// state counts as empty, so that the control plane sends the declaration again.
func (n *linuxNode) Load() (h agent.PersistedState, err error) {
	err = n.withStore(func(s *store) (err error) {
		if err := n.loadSharedVersions(s.dir); err != nil {
			return err
		}
		h, err = s.loadState()
		return err
	})
	if errors.Is(err, state.ErrDamaged) {
		n.e.logf("the saved declaration is damaged; requesting it again: %v", err)
		return agent.PersistedState{}, nil
	}
	if h.Delivered != nil {
		n.logs.Secrets.Add(h.Delivered) // a reverted part is no longer applied, but its workloads' logs remain
	}
	return h, err
}

func (n *linuxNode) Save(h agent.PersistedState) error {
	return n.withStore(func(s *store) error {
		if h.Declaration == nil {
			// The machine has just become a node, or a different node. Any DNS zone or overlay peer
			// list on disk was sent to its previous identity.
			clear(n.shared)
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
func (n *linuxNode) LedgerLost() (lost bool, err error) {
	err = n.withStore(func(s *store) error {
		h, err := s.loadState()
		if err != nil {
			h = agent.PersistedState{} // an unreadable state does not show that the node is retiring
		}
		lost = s.ledger.Lost != "" || (s.ledger.Len() == 0 && !h.Retiring)
		return nil
	})
	return lost, err
}

// Apply makes the machine match d.
func (n *linuxNode) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	defer debug.FreeOSMemory() // the next apply is minutes away
	liftMemoryLimit := limitMemory(d)
	defer liftMemoryLimit()
	if trigger == agent.TriggerCutOff {
		closeEncryptedDisks := n.leaveQuorum()
		defer closeEncryptedDisks()
		defer n.clearEFIPartitions()
	}

	r, err = n.applyAndMoveState(n.e.linuxMachine().DataDisks, func(s *store) (resource.Report, error) {
		// If the ledger of managed resources is lost, the agent only reverts to an earlier declaration.
		// A revert may be the only way to reach the control plane and recover the ledger.
		lostErr := n.checkLedger(s)
		if lostErr != nil && trigger != resource.TriggerRevert {
			return resource.Report{}, lostErr
		}
		w := agent.Work{Declaration: d, Names: n.e.templateValues(n.dir, d), Trigger: trigger, Version: api.Build, Jobs: &n.jobs}
		r, err := s.applyAfterPatch(n.e, w)
		if lostErr != nil {
			// ledgerWasIntact stays set, so that checkLedger keeps failing until the ledger is recovered.
			return r, lostErr
		}
		n.ledgerWasIntact = s.ledgerIntact()
		return r, err
	})
	r.Restarting = n.Updated()
	if err != nil {
		return r, err
	}
	if summary := r.Summary(); summary != "" {
		n.Log(summary)
	}
	return r, nil
}

// WouldChange reports whether a dry run of d finds anything other than as declared.
func (n *linuxNode) WouldChange(d *resource.Declaration) bool {
	jobs := &agent.Jobs{Workers: n.workers} // so that a read that hangs does not keep the agent from connecting
	defer jobs.Close()
	var r resource.Report
	err := n.withStore(func(s *store) (err error) {
		r, err = s.apply(n.e, agent.Work{Declaration: d, Names: n.e.templateValues(n.dir, d), DryRun: true, Jobs: jobs})
		return err
	})
	if err != nil {
		return true
	}
	return r.Outcome != resource.OutcomeOK
}

// Updated reports whether the executable was replaced since the agent started. It always returns false
// unless a supervisor would restart the agent. It also does so while something hangs, because a process cannot
// exit while one of its threads waits for a disk, and the node would be left without an agent.
func (n *linuxNode) Updated() bool {
	if n.program == nil || len(stall.List()) > 0 {
		return false
	}
	installed, err := ownProgram()
	return err == nil && !os.SameFile(installed, n.program)
}

// MarkProven records that the booted image and the running agent version have reached the control plane.
// A new image that is on trial then no longer falls back to the image on the disks. If a service manager
// supervises the agent, its executable is saved as the version to roll back to after a failed update.
func (n *linuxNode) MarkProven() error {
	if n.image != "" {
		if err := n.e.linuxMachine().LocalBoot.EndTrial(); err != nil {
			n.Log("cannot cancel the fallback from this image: " + err.Error())
		}
	}
	if n.program == nil {
		return nil
	}
	return saveProven(n.dir)
}

// RebootObstacle implements orderjob.System.
func (n *linuxNode) RebootObstacle() string {
	if holder := packages.New().LockHolder(); holder != "" {
		return holder
	}
	if ref, _ := n.changing.Load().(resource.Ref); ref != "" {
		return "the change of " + string(ref)
	}
	return systemd.ShutdownInhibitor(n.ctx)
}

func (n *linuxNode) Reboot() error {
	if err := restoreBootOrder(); err != nil {
		n.Log(err.Error())
	}
	return n.e.linuxMachine().Restart()
}

func (n *linuxNode) PowerOff() error { return n.e.linuxMachine().PowerOff() }

// Owned returns the entries of the ledger of owned resources.
func (n *linuxNode) Owned() (all []resource.Owned, err error) {
	err = n.withStore(func(s *store) error {
		all = s.ledger.All()
		return n.checkLedger(s)
	})
	return all, err
}

// OwnedChanged reports whether the ledger's files were written, as by a local muster-host command. If such
// a command still holds the lock, a later call reports the change, so that the main loop need not wait.
func (n *linuxNode) OwnedChanged() bool {
	writtenAt := state.LedgerWritten(n.dir)
	if writtenAt.Equal(n.ledgerWritten) {
		return false
	}
	d, err := state.Open(n.dir, 0) // only tests, without waiting, whether the lock is free
	if err != nil {
		return false
	}
	d.Close()
	n.ledgerWritten = writtenAt
	return true
}

// RecoverOwned restores those entries of the control plane's copy of the ledger that are still accurate.
func (n *linuxNode) RecoverOwned(remoteCopy []resource.Owned) (rejected []resource.Line, err error) {
	err = n.withStore(func(s *store) error {
		drivers, err := n.e.linuxMachine().Resources(context.Background(), s.dir.Originals())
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
			n.e.logf("the ledger of managed resources was lost; "+
				"the control plane's copy lists %d resources, of which %d were recovered", len(remoteCopy), restored)
		}
		for _, line := range rejected {
			n.e.logf("%s was not recovered: %s", line.Ref, line.Reason)
		}
		n.ledgerWasIntact = false
		return s.ledger.Recovered()
	})
	return rejected, err
}

// checkLedger returns agent.ErrLost if the ledger of owned resources was intact and is
// now damaged or missing. An apply would then own nothing, and sending the ledger would
// overwrite the control plane's good copy.
func (n *linuxNode) checkLedger(s *store) error {
	if n.ledgerWasIntact && !s.ledgerIntact() {
		return agent.ErrLost
	}
	return nil
}
