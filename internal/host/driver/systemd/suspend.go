package systemd

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// The installation scripts of a package often start the package's service. So while package updates are
// installed, the units of workloads that are stopped or have moved to another node are suspended: a drop-in
// with a failing condition makes every start succeed without effect. The drop-ins must survive a reboot. A
// script may also have enabled a unit, which would then start at boot, before EndSuspension has disabled
// it again.

func suspendFile(name string) string {
	return path.Join(UnitDir, name+".d", "muster-patch.conf")
}

func isSuspended(name string) bool {
	_, err := os.Stat(suspendFile(name))
	return err == nil
}

// SuspendedUnits returns the units that Suspend keeps from starting.
func SuspendedUnits() (names []string) {
	files, _ := filepath.Glob(suspendFile("*")) // the pattern is valid
	for _, file := range files {
		names = append(names, strings.TrimSuffix(path.Base(path.Dir(file)), ".d"))
	}
	return names
}

// Suspend keeps units, and the units that they activate, from starting until EndSuspension. stoppedUnits
// lists units that are declared as stopped, and formerUnits lists units that are no longer declared. If
// one of the latter is running or enabled, someone else has taken it over, and Suspend leaves it alone.
func (s *Driver) Suspend(stoppedUnits, formerUnits []string) error {
	var names []string
	for _, name := range slices.Concat(stoppedUnits, formerUnits) {
		u, err := s.readUnit(name)
		if err != nil {
			return err
		}
		isFormer := slices.Contains(formerUnits, name)
		if u == nil || u.hasProcesses() {
			continue
		}
		if isFormer && s.hasOwner(u) {
			continue
		}
		related := u.triggers
		if isFormer {
			// Also suspend the sockets and timers of a former unit. A script could start them, and they
			// would start the unit when the suspension ends.
			related = slices.Concat(related, u.triggeredBy, activatorNames(u.id))
		}
		unowned, err := s.withoutOwner(related)
		if err != nil {
			return err
		}
		names = slices.Concat(names, []string{name}, unowned)
	}
	if len(names) == 0 {
		return nil
	}
	for _, name := range names {
		if err := writeFalseCondition(suspendFile(name)); err != nil {
			return fmt.Errorf("cannot keep %s from starting: %w", name, err)
		}
	}
	return s.loadUnits()
}

// activatorNames returns the usual names of the socket, timer and path unit that start a service. The
// property TriggeredBy is not enough, because it lists only the units that systemd has loaded.
func activatorNames(name string) []string {
	stem, isService := strings.CutSuffix(name, ".service")
	if !isService {
		return nil
	}
	return []string{stem + ".socket", stem + ".timer", stem + ".path"}
}

// hasOwner reports whether a declaration or an administrator wants u to run.
func (s *Driver) hasOwner(u *unit) bool {
	return u.hasProcesses() || u.isEnabled() || s.declarationOf(u) != nil
}

// withoutOwner returns the named units that neither a declaration nor an administrator wants to run. That
// includes units that do not exist, because an update may install them.
func (s *Driver) withoutOwner(names []string) (unowned []string, err error) {
	for _, name := range names {
		u, err := s.readUnit(name)
		if err != nil {
			return nil, err
		}
		if u == nil || !s.hasOwner(u) {
			unowned = append(unowned, name)
		}
	}
	return unowned, nil
}

// EndSuspension lets all suspended units start again. It first disables each undeclared unit that a
// package's script has enabled during the suspension, because the next boot would start that unit.
func (s *Driver) EndSuspension() error {
	names := SuspendedUnits()
	if len(names) == 0 {
		return nil
	}
	err := s.loadUnits()
	for _, name := range names {
		if failure := s.disableUndeclared(name); failure != nil {
			err = errors.Join(err, failure) // the unit stays suspended, so the next call tries again
			continue
		}
		err = errors.Join(err, os.Remove(suspendFile(name)))
		_ = os.Remove(path.Dir(suspendFile(name))) // the directory stays if it holds other drop-ins
	}
	err = errors.Join(err, s.loadUnits())
	// A socket fails if its service does not start, so restart the failed sockets, timers and path units.
	// Skip the units that a separate drop-in still keeps from starting, because they are paused.
	for _, name := range names {
		if !isBlocked(name) {
			err = errors.Join(err, s.restartActivators(name))
		}
	}
	if err != nil {
		return fmt.Errorf("cannot release the units that a patch kept from starting: %w", err)
	}
	return nil
}

func (s *Driver) disableUndeclared(name string) error {
	u, err := s.readUnit(name)
	if err != nil {
		return err
	}
	if u == nil || !u.isEnabled() || s.declarationOf(u) != nil {
		return nil
	}
	return s.setEnabled(u.id, false, u)
}
