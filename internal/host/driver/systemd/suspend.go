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

// While a patch runs package scripts, the units of stopped and moved placements are suspended: a drop-in
// with a condition that fails makes every start succeed without effect. The drop-ins outlast a boot,
// because a script may have enabled their units, and only EndSuspension undoes that.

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

// Suspend keeps units from starting until EndSuspension, along with those that they start. stopped are declared.
// former are not, so one that runs or is enabled has another owner by now, and is left alone.
func (s *Driver) Suspend(stopped, former []string) error {
	var names []string
	for _, name := range slices.Concat(stopped, former) {
		u, err := s.readUnit(name)
		if err != nil {
			return err
		}
		isFormer := slices.Contains(former, name)
		if u == nil || u.hasProcesses() {
			continue
		}
		if isFormer && s.hasOwner(u) {
			continue
		}
		related := u.triggers
		if isFormer { // once its own drop-in is gone, these would start it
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

// activatorNames returns the usual names of the units that start a service. systemd knows only those that are loaded.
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

// withoutOwner returns those of names that have no owner, including those that an update has yet to install.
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

// EndSuspension lets all suspended units start again. It disables the undeclared ones that a script has
// enabled meanwhile, because the next boot would start them.
func (s *Driver) EndSuspension() error {
	names := SuspendedUnits()
	if len(names) == 0 {
		return nil
	}
	err := s.loadUnits()
	for _, name := range names {
		if failure := s.disableUndeclared(name); failure != nil {
			err = errors.Join(err, failure) // it stays suspended, so the next call tries again
			continue
		}
		err = errors.Join(err, os.Remove(suspendFile(name)))
		_ = os.Remove(path.Dir(suspendFile(name))) // fails if it has other drop-ins
	}
	err = errors.Join(err, s.loadUnits())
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
