package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/initrd"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/quiet"
)

const (
	lockWait = 30 * time.Second // time to wait for another muster-host on this machine

	// applyMemoryLimit is the soft memory limit during an apply, in bytes. It is set only for a declaration
	// of up to typicalResourceCount resources, because a larger one would keep the garbage collector
	// running constantly.
	applyMemoryLimit     = 16 << 20
	typicalResourceCount = 1500
)

// limitMemory limits memory use during an apply, and returns a function that lifts the
// limit. The limit is process-wide, so tests that run many agents and control planes in
// one process disable it.
var limitMemory = func(d *resource.Declaration) (end func()) {
	limit := debug.SetMemoryLimit(-1) // a negative value only reads the limit
	if len(d.Resources) <= typicalResourceCount {
		debug.SetMemoryLimit(min(limit, applyMemoryLimit))
	}
	return func() { debug.SetMemoryLimit(limit) }
}

// Names of the records in the agent's state directory.
const (
	stateRecord  = "held"   // agent.PersistedState
	reportRecord = "report" // resource.Report of the last apply
	patchRecord  = "patch"  // savedPatch

	formerServicesRecord = "former-services" // the result of agent.FormerServices
)

// A store is the agent's state directory, locked, with its ledger open. The ledger records the resources
// that the agent manages.
type store struct {
	path   string
	dir    *state.Dir
	ledger *state.Ledger
	// shared, unless nil, is where addShared records the versions of the DNS zone and the overlay's peer
	// list that it reads from disk.
	shared map[string]api.SharedVersion
}

func openStore(path string) (*store, error) {
	d, err := state.Open(path, lockWait)
	if err != nil {
		return nil, err
	}
	l, err := d.Ledger()
	if err != nil {
		d.Close()
		return nil, err
	}
	return &store{path: path, dir: d, ledger: l}, nil
}

// openStoreToChange is openStore for a local command that changes resources. It waits for the running
// agent's jobs, which may be changing the same resources.
func openStoreToChange(path string) (*store, error) {
	for deadline := time.Now().Add(lockWait); ; time.Sleep(lockWait / 100) {
		s, err := openStore(path)
		if err != nil {
			return nil, err
		}
		if !s.dir.HasJobs() {
			return s, nil
		}
		s.close()
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("%w, which `muster-host briefing` names; try again later, or stop muster-host.service first", state.ErrJobs)
		}
	}
}

func (s *store) close() error { return errors.Join(s.ledger.Close(), s.dir.Close()) }

// ledgerIntact reports whether the ledger of owned resources is undamaged and not
// empty.
func (s *store) ledgerIntact() bool { return s.ledger.Lost == "" && s.ledger.Len() > 0 }

// loadState returns the state received from the control plane, or the zero value if
// there is none.
func (s *store) loadState() (h agent.PersistedState, err error) {
	err = s.dir.Load(stateRecord, &h)
	if errors.Is(err, fs.ErrNotExist) {
		return agent.PersistedState{}, nil
	}
	return h, err
}

// apply applies the declaration in w to this machine, and saves the report unless w is a dry run. It first
// fills in the fields of w that come from the state directory or from the machine. The report and the error
// contain no secrets.
func (s *store) apply(e *env, w agent.Work) (resource.Report, error) {
	defer quiet.Suspend()()
	var drivers agent.Resources // the running agent's jobs have their own
	if w.Jobs == nil {
		local, err := e.linuxMachine().Resources(context.Background(), s.dir.Originals())
		if err != nil {
			return resource.Report{}, err
		}
		defer local.Close()
		drivers = newAgentUpdater(context.Background(), local, s.path)
	}
	if err := s.addShared(w); err != nil {
		return resource.Report{}, err
	}
	if err := loadFile(filepath.Join(s.path, rolledBackFile), &w.RolledBack); err != nil {
		e.logf("%v", err) // continue as if the file were missing
	}
	// List the state directory under its own path, and with symbolic links resolved.
	if dir, err := filepath.Abs(s.path); err == nil {
		w.StateDirs = []string{dir}
		if target, err := filepath.EvalSymlinks(dir); err == nil {
			w.StateDirs = append(w.StateDirs, target)
		}
	}
	if !w.Local && !w.DryRun {
		s.rememberFormerServices(e, w.Declaration)
	}
	w.RunsInstalledAgent = func() bool { return isRunningProgram(cmp.Or(tarballProgram(localUnitDir), installedProgram)) }
	w.Root = initrd.RootID(e.linuxMachine().Root)
	if !w.DryRun {
		if err := e.linuxMachine().DataDisks.MarkMountedDisks(w.Declaration); err != nil {
			e.logf("cannot mark a disk as mounted, so its containers cannot start: %v", err)
		}
	}
	w.Declaration = e.linuxMachine().DataDisks.GuardContainers(w.Declaration, s.ledger.Get)

	e.secrets.Add(w.Declaration)
	r, err := agent.Apply(w, drivers, s.ledger)
	r, err = e.secrets.Report(r), e.secrets.Error(err)
	if err != nil {
		return r, err
	}
	if w.DryRun {
		return r, nil
	}
	if !r.HasJob(resource.KindDisk) {
		e.linuxMachine().DataDisks.RekeyDisks(w.Declaration, &r)
	}
	return r, s.saveReport(e, r)
}

// saveReport saves the report of an apply. If this is the machine's default state directory, it also updates
// the message that is shown at login.
func (s *store) saveReport(e *env, r resource.Report) error {
	err := s.dir.Save(reportRecord, r)
	if s.path == stateDir {
		if err := writeMOTD(motdFile, r); err != nil {
			e.logf("cannot update the login message: %v", err)
		}
	}
	return err
}

// motdFile is shown at login (pam_motd(8)).
const motdFile = "/run/motd.d/muster-host"

func writeMOTD(file string, r resource.Report) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	return atomicfile.Replace(file, []byte(r.Briefing().LoginNote()), 0o644)
}

// deleteIdentity completes a retirement by deleting the node's credential, keys and saved state. The saved
// state, which records the retirement, is deleted after the credential. An agent that is interrupted while it still
// has the credential therefore resumes the retirement.
func deleteIdentity(dir string, d *state.Dir) error {
	// The agent will not connect again, so it has no use for the files that roll back an update.
	if err := errors.Join(credential.Drop(filepath.Join(dir, candidateFile)), dropProven(dir)); err != nil {
		return err
	}
	if err := errors.Join(credential.Drop(filepath.Join(dir, overlayKeyFile)), credential.Drop(credentialFile(dir))); err != nil {
		return err
	}
	return deleteNodeState(dir, d)
}

// replaceIdentity deletes the previous node's state and calls the function store to save the new
// credential. It holds the state lock, because another muster-host could otherwise
// write the old state back or sweep away a half-written file. leavesFleet says that the new credential
// is for another fleet than the old one.
func replaceIdentity(dir string, leavesFleet bool, logf func(string), store func() error) error {
	d, err := state.Open(dir, 0)
	if errors.Is(err, state.ErrBusy) {
		logf("another muster-host is busy on this machine; waiting for it before storing the credential")
		for errors.Is(err, state.ErrBusy) {
			d, err = state.Open(dir, lockWait)
		}
	}
	if err != nil {
		return err
	}
	defer d.Close()
	if leavesFleet {
		if err := forgetFleetResources(d, logf); err != nil {
			return fmt.Errorf("forgetting the previous fleet's resources: %w", err)
		}
	}
	if err := deleteNodeState(dir, d); err != nil {
		return err
	}
	return store()
}

// forgetFleetResources takes the resources that a control plane declared out of the ledger, and leaves them
// on the machine. The first declaration of another fleet would otherwise remove them all.
func forgetFleetResources(d *state.Dir, logf func(string)) error {
	ledger, err := d.Ledger()
	if err != nil {
		return err
	}
	before := ledger.Len()
	for _, o := range ledger.All() {
		if !o.Local {
			err = errors.Join(err, ledger.Forget(o.Ref))
		}
	}
	if n := before - ledger.Len(); n > 0 {
		logf("warning: the agent no longer manages " + api.Count(n, "resource") + " of the previous fleet, and removes none; " +
			"its services keep running and its users can still log in, until you adopt or remove them")
	}
	return errors.Join(err, ledger.Close(), d.Drop(formerServicesRecord))
}

// deleteNodeState deletes the state that belongs to one node identity and must not
// carry over to another. It keeps the ledger of owned resources.
func deleteNodeState(dir string, d *state.Dir) error {
	if err := credential.Drop(nextCredentialFile(dir)); err != nil {
		return err
	}
	if err := credential.Drop(addressFile(dir)); err != nil {
		return err
	}
	if err := credential.Drop(filepath.Join(dir, pauseFile)); err != nil {
		return err
	}
	if err := errors.Join(dropShared(d), d.Drop(stateRecord)); err != nil {
		return err
	}
	return credential.Drop(identityFile(dir))
}
