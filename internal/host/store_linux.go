package host

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/atomicfile"
)

const (
	lockWait = 30 * time.Second // for another muster-host on this machine

	// How much an apply may hold: beside what it needs, percent, and in all, bytes
	// for a declaration of a usual size. A bigger one would be collected all the time.
	garbage       = 25
	memoryUsual   = 12 << 20
	resourceUsual = 1500
)

// thrift holds an apply to little memory, until the end that it returns. That is the
// whole process: tests that are many hosts and their control planes in one do without.
var thrift = func(d *resource.Declaration) (end func()) {
	percent := debug.SetGCPercent(garbage)
	limit := debug.SetMemoryLimit(-1) // which only asks
	if len(d.Resources) <= resourceUsual {
		debug.SetMemoryLimit(min(limit, memoryUsual))
	}
	return func() {
		debug.SetGCPercent(percent)
		debug.SetMemoryLimit(limit)
	}
}

// The records in the state directory, beside the ledger.
const (
	heldRecord   = "held"   // agent.Held
	reportRecord = "report" // resource.Report of the last apply
)

// A store is the state directory with its ledger, for one process at a time.
type store struct {
	path   string
	dir    *state.Dir
	ledger *state.Ledger
	// leaves is where a disk is mounted that is to go, once this is moved off it.
	leaves string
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

func (s *store) close() error { return errors.Join(s.ledger.Close(), s.dir.Close()) }

// whole tells whether the ledger is undamaged and holds anything.
func (s *store) whole() bool { return s.ledger.Lost == "" && s.ledger.Len() > 0 }

// held is what this machine was told, and is empty when it was told nothing.
func (s *store) held() (h agent.PersistedState, err error) {
	if err = s.dir.Load(heldRecord, &h); errors.Is(err, fs.ErrNotExist) {
		return agent.PersistedState{}, nil
	}
	return h, err
}

// apply does the work and keeps its report.
func (s *store) apply(e *env, w agent.Work) (resource.Report, error) {
	hands, err := linux.NewResources(e.linux(), s.dir.Originals())
	if err != nil {
		return resource.Report{}, err
	}
	if err := loadFile(filepath.Join(s.path, rolledBackFile), &w.RolledBack); err != nil {
		e.say("%v", err) // as if it were not there
	}
	if dir, err := filepath.Abs(s.path); err == nil {
		w.StateDirs = []string{dir}
		if target, err := filepath.EvalSymlinks(dir); err == nil {
			w.StateDirs = append(w.StateDirs, target)
		}
	}
	r, err := agent.Apply(w, hands, s.ledger)
	s.leaves = hands.StateOn()
	if err == nil && !w.DryRun {
		err = s.keepReport(e, r)
	}
	return r, err
}

func (s *store) keepReport(e *env, r resource.Report) error {
	err := s.dir.Save(reportRecord, r)
	if s.path == stateDir {
		if err := note(noteFile, r); err != nil {
			e.say("who logs in is not told how it went: %v", err)
		}
	}
	return err
}

// noteFile is shown to everybody who logs in (pam_motd(8)).
const noteFile = "/run/motd.d/muster-host"

func note(file string, r resource.Report) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	return atomicfile.Replace(file, []byte(r.Briefing().Note()), 0o644)
}

// forgetIdentity is the end of being a node: its credential goes before its key pair
// and what it was told, that it gives everything up: cut short, it is done again.
func forgetIdentity(dir string, d *state.Dir) error {
	for _, file := range []string{candidateFile, provenFile} { // nothing is on trial where nothing is to be linked
		if err := credential.Drop(filepath.Join(dir, file)); err != nil {
			return err
		}
	}
	if err := credential.Drop(credentialFile(dir)); err != nil {
		return err
	}
	return dropNode(dir, d)
}

// anew forgets the node that the machine was, and stores what it is now, while no
// other muster-host is at work here: it would write down again what it was told,
// and sweep away what is half-stored.
func anew(dir string, say func(string), store func() error) error {
	d, err := state.Open(dir, 0)
	if errors.Is(err, state.ErrBusy) {
		say("another muster-host is at work on this machine; what was delivered is stored once that has ended")
		for errors.Is(err, state.ErrBusy) {
			d, err = state.Open(dir, lockWait)
		}
	}
	if err != nil {
		return err
	}
	defer d.Close()
	if err := dropNode(dir, d); err != nil {
		return err
	}
	return store()
}

// dropNode drops what belongs to one identity and must not be taken for
// another's. What is owned stays on record.
func dropNode(dir string, d *state.Dir) error {
	if err := credential.Drop(nextFile(dir)); err != nil {
		return err
	}
	if err := d.Drop(heldRecord); err != nil {
		return err
	}
	return credential.Drop(identityFile(dir))
}
