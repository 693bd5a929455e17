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
// process. The agent does not kill them, because the unit asks for that and they may belong to
// guests or logins. It reports them instead.

// leftoverGrace is how long the processes of a stopped unit get to exit, since an ExecStop
// command may return before they have.
const leftoverGrace = 3 * time.Second

// cgroupRoots lists where systemd's hierarchy is mounted in the unified, hybrid and legacy layouts.
var cgroupRoots = []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"}

// findProcess returns the ID of a process in a control group or below it, or "".
func findProcess(roots []string, group string) (pid string, err error) {
	for _, root := range roots {
		err = filepath.WalkDir(filepath.Join(root, group), func(name string, d fs.DirEntry, err error) error {
			var list []byte
			if err == nil && d.Name() == "cgroup.procs" {
				list, err = os.ReadFile(name)
			}
			if pid, _, _ = strings.Cut(string(list), "\n"); pid != "" {
				return fs.SkipAll
			}
			// The group may have just been deleted. A threaded group's processes are listed in its parent.
			if errors.Is(err, fs.ErrNotExist) || errors.Is(err, errors.ErrUnsupported) {
				return nil
			}
			return err
		})
		if pid != "" || err != nil {
			break
		}
	}
	return pid, err
}

// survivor returns the ID of a process in the control group of u, or "".
func (s *Driver) survivor(u *unit) (string, error) {
	group := u.cgroup
	if group == "" && (u.killMode == "none" || u.killMode == "process") { // older systemd forgets the group at the stop
		if slice, err := s.readUnit(u.slice); err != nil {
			return "", err
		} else if slice != nil && slice.cgroup != "" {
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

// awaitExit gives the processes of a stopped unit leftoverGrace to exit.
func (s *Driver) awaitExit(u *unit) {
	for until := time.Now().Add(leftoverGrace); time.Now().Before(until); time.Sleep(leftoverGrace / 30) {
		if pid, _ := s.survivor(u); pid == "" {
			return
		}
	}
}

func describeSurvivor(u *unit, pid string) string {
	return fmt.Sprintf("process %s of %s is still running (KillMode=%s); to end it: systemctl kill %s", pid, u.id, u.killMode, u.id)
}

// leftover returns resource.FieldLeftover for a unit that is not running.
func (s *Driver) leftover(u *unit) (string, error) {
	jobs, err := s.activatedBy(u)
	if err != nil {
		return "", err
	}
	for _, part := range append(jobs, u) {
		if part.hasProcesses() {
			return fmt.Sprintf("%s is still %s; to end it: systemctl stop %s", part.id, part.active, part.id), nil
		}
		if pid, err := s.survivor(part); err != nil {
			return "", err
		} else if pid != "" {
			return describeSurvivor(part, pid), nil
		}
	}
	return "", nil
}

// activatedBy returns the units that a socket, timer or path unit starts, which are a part of its
// workload. It leaves out those that are declared themselves.
func (s *Driver) activatedBy(u *unit) (all []*unit, err error) {
	names := u.triggers
	if u.accepts { // systemd drops the instances from Triggers when it reloads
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
		if job, err := s.readUnit(name); err != nil {
			return nil, err
		} else if job != nil && s.declarationOf(job) == nil {
			all = append(all, job)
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

// mayOutliveStop reports whether u must not run twice, and systemd leaves even its main process running.
func (s *Driver) mayOutliveStop(u *unit) bool {
	r := s.declarationOf(u)
	return u.killMode == "none" && r != nil && r.Exclusive
}

// start starts a unit, unless that would run an exclusive one beside its previous run.
func (s *Driver) start(u *unit) error {
	if s.mayOutliveStop(u) && !u.hasProcesses() {
		if pid, err := s.survivor(u); err != nil {
			return err
		} else if pid != "" {
			return fmt.Errorf("cannot start %s, which must not run twice: %s", u.id, describeSurvivor(u, pid))
		}
	}
	return s.runJob(u.id, "start", s.bus.StartUnitContext)
}
