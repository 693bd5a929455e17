package systemd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// systemd calls a unit inactive even if its processes survive the stop, as with KillMode=none or
// KillMode=process. The agent does not kill those processes, because the unit asks for them to be
// left running, and they may be virtual machines or login sessions. It reports them instead.

// leftoverGrace is how long the processes of a stopped unit get to exit, since an ExecStop
// command may return before they have.
const leftoverGrace = 3 * time.Second

// cgroupRoots lists where systemd's hierarchy is mounted in the unified, hybrid and legacy layouts.
var cgroupRoots = []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"}

// findProcess returns the ID of any process in the named control group or below it, or "". It looks for
// that group below each of the directories in roots.
func findProcess(roots []string, group string) (pid string, err error) {
	for _, root := range roots {
		err = filepath.WalkDir(filepath.Join(root, group), func(name string, d fs.DirEntry, err error) error {
			var list []byte
			if err == nil && d.Name() == "cgroup.procs" {
				list, err = os.ReadFile(name)
			}
			pid, _, _ = strings.Cut(string(list), "\n")
			if pid != "" {
				return fs.SkipAll
			}
			// Two errors are harmless: the group has just been deleted, or it is a threaded group, whose
			// cgroup.procs cannot be read and whose processes are listed in its parent.
			if errors.Is(err, fs.ErrNotExist) || errors.Is(err, errors.ErrUnsupported) {
				return nil
			}
			return err
		})
		if err != nil {
			return "", err
		}
		if pid != "" {
			return pid, nil
		}
	}
	return "", nil
}

// findSurvivor returns the ID of a process in the control group of u, or "".
func (s *Driver) findSurvivor(u *unit) (string, error) {
	group := u.cgroup
	if group == "" && (u.killMode == "none" || u.killMode == "process") {
		// Older versions of systemd report no control group for a stopped unit. Derive the group's path
		// from the control group of the unit's slice.
		slice, err := s.readUnit(u.slice)
		if err != nil {
			return "", err
		}
		if slice != nil && slice.cgroup != "" {
			group = path.Join(slice.cgroup, u.id)
		}
	}
	if group == "" {
		return "", nil
	}
	pid, err := findProcess(cgroupRoots, group)
	if err != nil {
		return "", fmt.Errorf("cannot list the processes of %s: %w", u.id, err)
	}
	return pid, nil
}

// awaitExit waits until the processes of a stopped unit have exited, for at most leftoverGrace.
func (s *Driver) awaitExit(u *unit) {
	for until := time.Now().Add(leftoverGrace); time.Now().Before(until); time.Sleep(leftoverGrace / 30) {
		if pid, _ := s.findSurvivor(u); pid == "" {
			return
		}
	}
}

func describeSurvivor(u *unit, pid string) string {
	return fmt.Sprintf("process %s of %s is still running (KillMode=%s); to end it: systemctl kill %s", pid, u.id, u.killMode, u.id)
}

// leftover describes what still runs of a unit that is not running: its own processes, or a unit that it
// has activated. It returns "" if nothing runs. The result is the value of resource.FieldLeftover.
func (s *Driver) leftover(u *unit) (string, error) {
	activated, err := s.activatedBy(u)
	if err != nil {
		return "", err
	}
	for _, part := range append(activated, u) {
		if part.hasProcesses() {
			return fmt.Sprintf("%s is still %s; to end it: systemctl stop %s", part.id, part.active, part.id), nil
		}
		pid, err := s.findSurvivor(part)
		if err != nil {
			return "", err
		}
		if pid != "" {
			return describeSurvivor(part, pid), nil
		}
	}
	return "", nil
}

// activatedBy returns the units that the socket, timer or path unit u starts, and that therefore count
// as a part of u. It leaves out units that are declared as resources of their own.
func (s *Driver) activatedBy(u *unit) (all []*unit, err error) {
	names := u.triggers
	if u.accepts {
		// This socket starts one service instance for each connection. Find the instances by name,
		// because systemd drops them from the property Triggers when it reloads.
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		pattern := strings.TrimSuffix(u.id, ".socket") + "@*.service"
		instances, err := s.bus.ListUnitsByPatternsContext(ctx, nil, []string{pattern})
		if err != nil {
			return nil, fmt.Errorf("cannot list the connections of %s: %w", u.id, err)
		}
		names = nil
		for _, i := range instances {
			names = append(names, i.Name)
		}
	}
	for _, name := range names {
		activated, err := s.readUnit(name)
		if err != nil {
			return nil, err
		}
		if activated != nil && s.declarationOf(activated) == nil {
			all = append(all, activated)
		}
	}
	return all, nil
}

// declarationOf returns the resource that declares u, or nil.
func (s *Driver) declarationOf(u *unit) *resource.Resource {
	for i := range s.declared {
		if r := &s.declared[i]; r.Service != nil && slices.Contains(u.names, r.Service.Name) {
			return r
		}
	}
	return nil
}

// mayOutliveStop reports whether u is declared exclusive, so that it must never run twice, and yet its main
// process may survive a stop. That is so with KillMode=none.
func (s *Driver) mayOutliveStop(u *unit) bool {
	r := s.declarationOf(u)
	return u.killMode == "none" && r != nil && r.Exclusive
}

// start starts a unit. It refuses if the unit must not run twice and a process of its previous run survives.
func (s *Driver) start(u *unit) error {
	if s.mayOutliveStop(u) && !u.hasProcesses() {
		pid, err := s.findSurvivor(u)
		if err != nil {
			return err
		}
		if pid != "" {
			return fmt.Errorf("cannot start %s, which must not run twice: %s", u.id, describeSurvivor(u, pid))
		}
	}
	// systemd skips the start of a unit that it considers active, and merges it with one that is under way.
	if u.lostDaemon || s.isStartOutdated(u) {
		return s.runJob(u.id, "restart", s.bus.RestartUnitContext)
	}
	return s.runJob(u.id, "start", s.bus.StartUnitContext)
}
