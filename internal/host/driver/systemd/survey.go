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

	"muster.internal/api"
	"muster.internal/internal/host/agent"
)

// surveyTimeout limits the reading of all units, because the agent's answer to a health probe waits for it.
const surveyTimeout = 10 * time.Second

// unitDirs lists the directories that hold the files of system units. The agent reads them itself,
// because asking systemd for the list of unit files takes about a second.
var unitDirs = []string{
	UnitDir, "/etc/systemd/system.attached", "/run/systemd/system",
	"/run/systemd/generator.early", "/run/systemd/generator", "/run/systemd/generator.late",
	"/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system",
}

// Survey returns the report on the state of the machine's systemd units. It leaves the report's boot ID
// for the caller to set. declaredUnits holds the units in the node's declaration, as returned by
// agent.DeclaredUnits.
func Survey(ctx context.Context, declaredUnits map[string]bool) api.Services {
	if _, err := os.Stat("/run/systemd/system"); err != nil {
		return api.Services{Unchecked: "it does not run systemd"}
	}
	installed, aliases, err := listServiceFiles(unitDirs)
	if err != nil {
		return api.Services{Unchecked: "cannot list its unit files: " + err.Error()}
	}
	units, err := readUnits(ctx, installed)
	if err != nil {
		return api.Services{Unchecked: "cannot read its units from systemd: " + err.Error()}
	}
	// Add the aliases from the unit files, because systemd reports only the units that it has loaded.
	for alias, name := range aliases {
		u := units[name]
		u.Aliases = append(u.Aliases, alias)
		units[name] = u
	}
	services := agent.DescribeServices(units, installed, declaredUnits)
	if services.Unchecked == "" {
		services.Blocked = readBlockedUnits(ctx, units)
	}
	return services
}

// readBlockedUnits returns the value of api.Services.Blocked, or nil if it is empty or cannot be read.
func readBlockedUnits(ctx context.Context, units map[string]agent.Unit) map[string]string {
	var failed []string
	for name, u := range units {
		if u.State == agent.UnitFailed || u.State == agent.UnitRestarting {
			failed = append(failed, name)
		}
	}
	if len(failed) == 0 {
		return nil
	}
	slices.Sort(failed)
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	bus, err := dbus.NewSystemdConnectionContext(ctx)
	if err != nil {
		return nil
	}
	defer bus.Close()
	return findBlockedUnits(ctx, bus, failed)
}

// listServiceFiles returns the names of the service and mount files in dirs, and the service for which each
// alias stands. It leaves out the links to /dev/null that mask a unit, and the aliases of templates.
func listServiceFiles(dirs []string) (names []string, aliases map[string]string, _ error) {
	aliases = map[string]string{}
	for _, dir := range dirs {
		entries, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, nil, err
		}
		for _, e := range entries {
			if kind := path.Ext(e.Name()); kind != ".service" && kind != ".mount" {
				continue
			}
			target := e.Name()
			if !e.Type().IsRegular() {
				target = linkedName(path.Join(dir, e.Name()))
			}
			switch {
			case target == e.Name():
				names = append(names, target)
			case path.Ext(target) == ".service" && !strings.Contains(target, "@"):
				aliases[e.Name()] = target
			}
		}
	}
	return names, aliases, nil
}

// linkedName returns the name of the file to which link points, or "" if that does not exist.
func linkedName(link string) string {
	if _, err := os.Stat(link); err != nil {
		return ""
	}
	target, err := os.Readlink(link)
	if err != nil {
		return ""
	}
	return path.Base(target)
}

// readUnits returns the state of all loaded units. Details cost further calls, so it reads them only for
// units that are running, starting or failing, for active sockets, timers and path units, and for the
// units that pull those in. installed holds the names of the unit files.
func readUnits(ctx context.Context, installed []string) (map[string]agent.Unit, error) {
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
	units := map[string]agent.Unit{}
	var queue []string // the units whose details are needed
	for _, status := range listed {
		state := unitState(status, installed)
		if state == agent.UnitActive && path.Ext(status.Name) == ".service" {
			state, err = exitedState(ctx, bus, status.Name)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", status.Name, err)
			}
		}
		units[status.Name] = agent.Unit{State: state}
		isListening := state == agent.UnitActive && isTrigger(status.Name)
		// The states after UnitActive are starting, running, restarting and failed.
		if state > agent.UnitActive || isListening {
			queue = append(queue, status.Name)
		}
	}

	// Read the details, and go on to the units that want each unit, until a boot target is reached.
	detailed := map[string]bool{}
	for len(queue) > 0 {
		name := queue[0]
		queue = queue[1:]
		if detailed[name] {
			continue
		}
		u, err := readDetails(ctx, bus, name, units[name].State)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		units[name] = u
		detailed[name] = true
		// Do not follow the units that want an active socket, because nearly every service wants one.
		isListening := u.State == agent.UnitActive && isTrigger(name)
		if !isListening && !u.IsBootTarget(name) {
			queue = append(queue, u.WantedBy...)
		}
	}
	return units, nil
}

// isTrigger reports whether a unit is of a type that starts other units on demand.
func isTrigger(name string) bool {
	return slices.Contains([]string{".socket", ".timer", ".path"}, path.Ext(name))
}

// unitState returns what a unit is doing. A mount with a unit file, which includes a line in fstab, counts as
// a service, because it stays inactive without failing if a new kernel has no driver for its device.
func unitState(s dbus.UnitStatus, installed []string) agent.UnitState {
	isConfiguredMount := path.Ext(s.Name) == ".mount" && slices.Contains(installed, s.Name)
	isService := path.Ext(s.Name) == ".service" || isConfiguredMount
	isUp := (&unit{active: s.ActiveState}).isRunning()
	isStarting := s.ActiveState == "activating" || s.JobType == "start" || s.JobType == "restart"
	switch {
	case isUp && isService && s.SubState != "exited":
		return agent.UnitRunning
	case isUp:
		return agent.UnitActive
	case s.LoadState == "not-found": // the unit file is gone, for example after a package update
		return agent.UnitInactive
	case s.ActiveState == "failed":
		return agent.UnitFailed
	case strings.HasPrefix(s.SubState, "auto-restart"):
		return agent.UnitRestarting
	case isService && isStarting:
		return agent.UnitStarting
	}
	return agent.UnitInactive
}

// exitedState returns the state of a service that is active without a process. If the service keeps
// something up and can be enabled, it counts as UnitRunning. Any other service is a finished job, and counts
// only as UnitActive, because it should not be expected again after a reboot: it may run at the first boot
// only, or for a device whose name changes.
func exitedState(ctx context.Context, bus *dbus.Conn, name string) (agent.UnitState, error) {
	keepsUp, err := keepsSomethingUp(ctx, bus, name)
	if err != nil {
		return 0, err
	}
	if !keepsUp {
		return agent.UnitActive, nil
	}
	file, err := bus.GetUnitPropertyContext(ctx, name, "UnitFileState")
	if err != nil {
		return 0, err
	}
	if state := file.Value.Value(); state != "enabled" && state != "disabled" {
		return agent.UnitActive, nil
	}
	return agent.UnitRunning, nil
}

// keepsSomethingUp reports whether a service without a process has an ExecStop command, like a firewall or a
// tunnel, or provides local file systems, like zfs-mount.service.
func keepsSomethingUp(ctx context.Context, bus *dbus.Conn, name string) (bool, error) {
	stop, err := bus.GetServicePropertyContext(ctx, name, "ExecStop")
	if err != nil {
		return false, err
	}
	if commands, _ := stop.Value.Value().([][]any); len(commands) > 0 {
		return true, nil
	}
	before, err := bus.GetUnitPropertyContext(ctx, name, "Before")
	if err != nil {
		return false, err
	}
	later, _ := before.Value.Value().([]string)
	return slices.Contains(later, "local-fs.target"), nil
}

// readDetails returns a unit's aliases and dependencies, and for a service also its uptime and restarts.
// It asks for single properties instead of using Driver.readUnit, which makes systemd read the unit's
// control group too and is therefore slower.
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
	u.WantedBy = dependents(all)
	if path.Ext(name) != ".service" {
		return u, nil
	}
	if state == agent.UnitRunning && all["LoadState"] != "loaded" {
		u.WantedBy = nil // it was masked or its file was removed, so nothing can start it again
	}
	busName, err := bus.GetServicePropertyContext(ctx, name, "BusName")
	if err != nil {
		return u, err
	}
	u.HasBusName = busName.Value.Value() != ""
	u.StartedAt, u.Uptime = activeSince(all)
	if state != agent.UnitRunning || u.Uptime >= agent.CrashLoopUptime {
		return u, nil // the number of restarts matters only for a service that has just started
	}
	restarts, err := bus.GetServicePropertyContext(ctx, name, "NRestarts")
	if err != nil {
		return u, err
	}
	count, _ := restarts.Value.Value().(uint32)
	u.Restarts = int(count)
	return u, nil
}
