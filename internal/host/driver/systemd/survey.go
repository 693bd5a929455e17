package systemd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
)

// surveyTimeout limits a whole survey, because the answer to a probe waits for it.
const surveyTimeout = 10 * time.Second

// unitDirs lists where the files of system units are. Asking systemd for them takes about a second.
var unitDirs = []string{
	UnitDir, "/etc/systemd/system.attached", "/run/systemd/system",
	"/run/systemd/generator.early", "/run/systemd/generator", "/run/systemd/generator.late",
	"/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system",
}

// Survey returns the report on the machine's units, without its boot ID. declared is from agent.DeclaredUnits.
func Survey(ctx context.Context, declared map[string]bool) api.Services {
	if _, err := os.Stat("/run/systemd/system"); err != nil {
		return api.Services{Unchecked: "it does not run systemd"}
	}
	units, err := readUnits(ctx)
	if err != nil {
		return api.Services{Unchecked: "cannot read its units from systemd: " + err.Error()}
	}
	installed, err := listServiceFiles(unitDirs)
	if err != nil {
		return api.Services{Unchecked: "cannot list its unit files: " + err.Error()}
	}
	return agent.DescribeServices(units, installed, declared)
}

// listServiceFiles returns the names of the service files in dirs. It leaves out aliases and masks: the
// services of those names are gone.
func listServiceFiles(dirs []string) (names []string, _ error) {
	for _, dir := range dirs {
		entries, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for _, e := range entries {
			if path.Ext(e.Name()) == ".service" && (e.Type().IsRegular() || isLinkedUnit(path.Join(dir, e.Name()))) {
				names = append(names, e.Name())
			}
		}
	}
	return names, nil
}

// isLinkedUnit reports whether link points to an existing unit file of the same name.
func isLinkedUnit(link string) bool {
	if _, err := os.Stat(link); err != nil {
		return false
	}
	target, err := os.Readlink(link)
	return err == nil && path.Base(target) == path.Base(link)
}

// readUnits returns the state of all loaded units, and the details of those on which a report depends.
func readUnits(ctx context.Context) (map[string]agent.Unit, error) {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	bus, err := dbus.NewSystemdConnectionContext(ctx)
	if err != nil {
		return nil, err
	}
	defer bus.Close()
	listed, err := bus.ListUnitsContext(ctx)
	if err != nil {
		return nil, err
	}
	units, detailed := map[string]agent.Unit{}, map[string]bool{}
	var queue []string
	for _, status := range listed {
		state := unitState(status)
		units[status.Name] = agent.Unit{State: state}
		if state > agent.UnitActive || state == agent.UnitActive && isTrigger(status.Name) {
			queue = append(queue, status.Name)
		}
	}
	for ; len(queue) > 0; queue = queue[1:] {
		name := queue[0]
		if detailed[name] {
			continue
		}
		u, err := readDetails(ctx, bus, name, units[name].State)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		units[name], detailed[name] = u, true
		isListening := u.State == agent.UnitActive && isTrigger(name) // nearly every service wants some socket
		if !isListening && !u.IsBootTarget(name) {
			queue = append(queue, u.WantedBy...)
		}
	}
	return units, nil
}

func isTrigger(name string) bool {
	return slices.Contains([]string{".socket", ".timer", ".path"}, path.Ext(name))
}

func unitState(s dbus.UnitStatus) agent.UnitState {
	isService := path.Ext(s.Name) == ".service"
	isUp := (&unit{active: s.ActiveState}).isRunning()
	switch {
	case isUp && isService && s.SubState != "exited":
		return agent.UnitRunning
	case isUp:
		return agent.UnitActive
	case s.LoadState == "not-found": // an update has removed it
		return agent.UnitInactive
	case s.ActiveState == "failed":
		return agent.UnitFailed
	case strings.HasPrefix(s.SubState, "auto-restart"):
		return agent.UnitRestarting
	case isService && (s.ActiveState == "activating" || s.JobType == "start" || s.JobType == "restart"):
		return agent.UnitStarting
	}
	return agent.UnitInactive
}

// readDetails is cheaper than Driver.readUnit, for which systemd also reads the unit's control group.
func readDetails(ctx context.Context, bus *dbus.Conn, name string, state agent.UnitState) (agent.Unit, error) {
	u := agent.Unit{State: state}
	all, err := bus.GetUnitPropertiesContext(ctx, name)
	if err != nil {
		return u, err
	}
	u.Aliases, _ = all["Names"].([]string)
	u.Triggers, _ = all["Triggers"].([]string)
	u.Transient, _ = all["Transient"].(bool)
	u.Disabled = all["UnitFileState"] == "disabled"
	for _, by := range []string{"WantedBy", "RequiredBy", "BoundBy", "UpheldBy"} {
		units, _ := all[by].([]string)
		u.WantedBy = append(u.WantedBy, units...)
	}
	if path.Ext(name) != ".service" {
		return u, nil
	}
	busName, err := bus.GetServicePropertyContext(ctx, name, "BusName")
	if err != nil {
		return u, err
	}
	u.HasBusName = busName.Value.Value() != ""
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // cannot fail
	started, _ := all["ActiveEnterTimestampMonotonic"].(uint64)
	u.StartedAt = time.Duration(started) * time.Microsecond
	u.Uptime = time.Duration(now.Nano()) - u.StartedAt
	if state != agent.UnitRunning || u.Uptime >= agent.CrashLoopUptime {
		return u, nil
	}
	restarts, err := bus.GetServicePropertyContext(ctx, name, "NRestarts")
	if err != nil {
		return u, err
	}
	count, _ := restarts.Value.Value().(uint32)
	u.Restarts = int(count)
	return u, nil
}
