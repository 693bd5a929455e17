package agent

import (
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// This file decides which systemd units must be running again after a reboot or a patch.

// A UnitState is what a systemd unit is doing.
type UnitState int

const (
	UnitInactive   UnitState = iota
	UnitActive               // active without a process of its own, like a target or a finished oneshot service
	UnitStarting             // starting, or queued to start
	UnitRunning              // a service that has a process or keeps something up, or a configured mount
	UnitRestarting           // its process has exited, and systemd will start it again
	UnitFailed
)

// A Unit is a systemd unit as the machine describes it.
type Unit struct {
	State    UnitState
	Aliases  []string
	WantedBy []string // the units that start this unit when they start
	Triggers []string // the units that this socket, timer or path unit activates

	Disabled, Transient bool
	HasBusName          bool // D-Bus can start the unit on demand
	StartedAt           time.Duration
	Uptime              time.Duration
	Restarts            int // automatic restarts by systemd since the last explicit start
}

// IsBootTarget reports whether u, whose name is given, is a systemd target that every boot reaches.
func (u Unit) IsBootTarget(name string) bool {
	return path.Ext(name) == ".target" && u.State == UnitActive && !u.Disabled
}

func (u Unit) isFailing() bool {
	looping := u.State == UnitRunning && u.Restarts >= CrashLoopRestarts && u.Uptime < CrashLoopUptime
	return looping || u.State == UnitRestarting || u.State == UnitFailed
}

// DeclaredUnits returns the names of the systemd units that d declares. The value for a name is true if
// d keeps that unit running.
func DeclaredUnits(d *resource.Declaration) map[string]bool {
	declared := map[string]bool{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Service != nil {
			declared[r.Service.Name] = r.KeepsRunning()
		}
	}
	return declared
}

// sessionPrefixes holds the name prefixes of the units that systemd starts and stops for logins and
// D-Bus calls.
var sessionPrefixes = []string{
	"user@", "user-runtime-dir@", "getty@", "autovt@", "serial-getty@", "container-getty@", "console-getty.", "dbus-:",
}

// A unitGraph holds a machine's units by name.
type unitGraph struct {
	units     map[string]Unit
	declared  map[string]bool // the result of DeclaredUnits
	triggered map[string]bool // units that an active socket, timer or path unit can start
}

// DescribeServices returns the report on which services are running, starting, failed and installed. The
// caller adds the boot ID. installed holds the names of the services' unit files, and declared is the
// result of DeclaredUnits.
func DescribeServices(units map[string]Unit, installed []string, declared map[string]bool) (s api.Services) {
	g := unitGraph{units: units, declared: declared, triggered: map[string]bool{}}
	for _, u := range units {
		for _, name := range u.Triggers {
			g.triggered[name] = g.triggered[name] || u.State == UnitActive
		}
	}
	for _, name := range slices.Sorted(maps.Keys(units)) {
		g.describe(&s, name)
	}
	for _, name := range installed {
		// Leave out a service that a socket, timer or path unit starts on demand, unless it is declared
		// as running.
		if _, keptRunning := g.declaration(name); g.triggered[name] && !keptRunning {
			continue
		}
		s.Installed = append(s.Installed, name)
		// An update may rename a service and keep the old name as an alias. Listing the old name while
		// the service is inactive makes the control plane see a stopped service, not a removed one.
		if u := units[name]; u.State == UnitInactive {
			s.Installed = append(s.Installed, u.Aliases...)
		}
	}
	slices.Sort(s.Installed)
	s.Installed = slices.Compact(s.Installed)
	for _, name := range slices.Sorted(maps.Keys(declared)) {
		if declared[name] {
			s.Declared = append(s.Declared, name)
		}
	}
	if max(len(s.Running), len(s.Starting), len(s.Failed), len(s.Installed), len(s.Declared)) > api.MaxUnits {
		return api.Services{Unchecked: "it has more than " + api.Count(api.MaxUnits, "unit")}
	}
	return s
}

// describe adds the named unit to the running, starting or failed services in s. It leaves out units
// that start on demand, because they need not be running after a reboot.
func (g unitGraph) describe(s *api.Services, name string) {
	u := g.units[name]
	if u.State == UnitInactive || u.State == UnitActive {
		return
	}
	starter, declaredUnit := g.findStarter(name)
	switch {
	case starter == onDemand:
	case u.isFailing():
		// A socket unit fails if the service that it activates is declared as stopped, because the agent
		// then blocks that service from starting. Such a failure is not reported.
		if !u.Transient && !slices.ContainsFunc(u.Triggers, g.isDeclaredStopped) {
			s.Failed = append(s.Failed, name)
		}
	case starter == manually && path.Ext(name) == ".mount":
		// A file system that someone has mounted by hand is no workload that a reboot would stop.
	case starter == atBoot && g.triggered[name]:
		// A service that a socket, timer or path unit can start may exit when it is idle, so it is reported
		// only if it fails.
	case u.State == UnitStarting:
		s.Starting = append(s.Starting, name)
	default:
		s.Running = append(s.Running, api.RunningService{
			Name:      name,
			StartedAt: u.StartedAt.Microseconds(),
			For:       declaredUnit,
			Manual:    starter == manually,
		})
	}
}

// A starter says what causes a unit to start. If several apply, the highest value counts.
type starter int

const (
	manually starter = iota // nothing but an operator starts the unit
	onDemand                // a login, socket, timer or D-Bus call starts the unit, or it is declared as stopped
	byAgent                 // the unit is declared as running, or is wanted by such a unit
	atBoot                  // a boot target or a device wants the unit
)

// findStarter determines what starts the named unit, by a breadth-first search through the units that
// want it. If the result is byAgent, declaredUnit is the declared unit that starts it.
func (g unitGraph) findStarter(name string) (found starter, declaredUnit string) {
	if g.isSession(name) {
		return onDemand, ""
	}
	queue, seen := []string{name}, map[string]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		next := queue[0]
		if seen[next] {
			continue
		}
		seen[next] = true
		u := g.units[next]
		switch declaredAs, keptRunning := g.declaration(next); {
		case keptRunning:
			if found < byAgent {
				found, declaredUnit = byAgent, declaredAs
			}
			continue
		case declaredAs != "", g.isSession(next):
			found = max(found, onDemand)
			continue
		case u.IsBootTarget(next), path.Ext(next) == ".device":
			return atBoot, ""
		case g.triggered[next], u.HasBusName:
			found = max(found, onDemand)
		}
		queue = append(queue, slices.Sorted(slices.Values(u.WantedBy))...)
	}
	return found, declaredUnit
}

// declaration returns the name or alias under which the named unit is declared, or "" if it is not
// declared. keptRunning reports whether it is declared as running.
func (g unitGraph) declaration(name string) (declaredAs string, keptRunning bool) {
	for _, alias := range append([]string{name}, g.units[name].Aliases...) {
		if running, found := g.declared[alias]; found {
			return alias, running
		}
	}
	return "", false
}

func (g unitGraph) isDeclaredStopped(name string) bool {
	declaredAs, keptRunning := g.declaration(name)
	return declaredAs != "" && !keptRunning
}

// isSession reports whether a unit serves a single login or connection. The instances that a socket
// starts are recognized by name (foo@1.service for foo.socket), because systemd forgets at each reload
// which instances a socket has started.
func (g unitGraph) isSession(name string) bool {
	if template, _, isInstance := strings.Cut(name, "@"); isInstance && g.units[template+".socket"].State == UnitActive {
		return true
	}
	return slices.ContainsFunc(sessionPrefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}
