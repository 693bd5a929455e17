package systemd

import (
	"errors"
	"fmt"
	"os"
	"path"
	"slices"

	"muster.internal/internal/sys/atomicfile"
)

// A disabled unit can still be started by a socket, a timer or another unit, and a unit whose file is in
// /etc cannot be masked. A paused unit is therefore blocked by a drop-in with a condition that fails.

func blockFile(name string) string { return path.Join(UnitDir, name+".d", "muster-stopped.conf") }

func isBlocked(name string) bool {
	_, err := os.Stat(blockFile(name))
	return err == nil
}

// writeFalseCondition writes a drop-in that makes systemd skip every start of its unit.
func writeFalseCondition(file string) error {
	if err := os.MkdirAll(path.Dir(file), 0o755); err != nil {
		return err
	}
	text := "# muster-host has stopped this unit. It can start again once this file is gone.\n[Unit]\nConditionPathExists=!" + file + "\n"
	return atomicfile.Replace(file, []byte(text), 0o644)
}

// Pause disables and stops a unit, and writes a drop-in that keeps anything from starting it again. The
// unit need not exist yet.
func (s *Driver) Pause(name string) error {
	if _, err := s.connect(); err != nil {
		return err
	}
	if err := writeFalseCondition(blockFile(name)); err != nil {
		return fmt.Errorf("cannot keep %s from starting: %w", name, err)
	}
	if err := s.loadUnits(); err != nil {
		return err
	}
	u, err := s.readUnit(name)
	if err != nil {
		return err
	}
	if u == nil {
		return nil // the drop-in blocks the unit once it is installed
	}
	// A unit that is declared by an alias stays enabled, because disabling it would delete that alias.
	staysEnabled := u.id != name && u.isEnabled()
	if err := s.setState(name, staysEnabled, false); err != nil {
		return err
	}

	// If the unit is a socket or a timer, also stop the units that it has started.
	activated, err := s.activatedBy(u)
	if err != nil {
		return err
	}
	for _, other := range activated {
		if other.isEnabled() {
			continue // this unit is meant to run by itself too
		}
		if other.hasProcesses() {
			s.Remarks.Add(name, "%s, which it had started, is stopped with it", other.id)
		}
		err = errors.Join(err, s.Halt(other.id))
	}
	return err
}

// unblock lets a paused or suspended unit start again.
func (s *Driver) unblock(name string) error {
	if isSuspended(name) {
		if err := s.EndSuspension(); err != nil {
			return err
		}
	}
	if !isBlocked(name) {
		return nil
	}
	dir := path.Dir(blockFile(name))
	if err := errors.Join(os.Remove(blockFile(name)), atomicfile.SyncDir(dir)); err != nil {
		return fmt.Errorf("cannot let %s start again: %w", name, err)
	}
	_ = os.Remove(dir) // the directory stays if it holds other drop-ins
	if err := s.loadUnits(); err != nil {
		return err
	}
	return s.restartActivators(name)
}

// restartActivators starts the enabled sockets, timers and path units that activate the named unit and
// that have failed. systemd marks a socket as failed if its service does not start, as while it is blocked.
func (s *Driver) restartActivators(name string) error {
	u, err := s.readUnit(name)
	if err != nil {
		return err
	}
	if u == nil {
		return nil
	}
	for _, by := range u.triggeredBy {
		if t, _ := s.readUnit(by); t != nil && t.active == "failed" && t.isEnabled() {
			err = errors.Join(err, s.runJob(by, "start", s.bus.StartUnitContext))
		}
	}
	return err
}

// hasStarter reports whether another unit may start u, now or at the next boot.
func (s *Driver) hasStarter(u *unit) bool {
	return slices.ContainsFunc(slices.Concat(u.triggeredBy, u.wantedBy), func(name string) bool {
		other, err := s.readUnit(name)
		if err != nil {
			return true // assume that a unit whose state is unknown may start u
		}
		return other != nil && (other.isRunning() || other.isEnabled())
	})
}
