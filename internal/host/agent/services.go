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

// This file decides which units a reboot or patch is expected to bring back.

// A UnitState is what a systemd unit is doing.
type UnitState int

const (
	UnitInactive   UnitState = iota
	UnitActive               // without a process of its own, such as a target or a finished oneshot
	UnitStarting             // or waiting to start
	UnitRunning              // a service with a process, or one that keeps something up until it is stopped
	UnitRestarting           // its process has exited, and systemd will start it again
	UnitFailed
)

// A Unit is a systemd unit as the machine describes it.
type Unit struct {
	State    UnitState
	Aliases  []string
	WantedBy []string // the units whose start starts it
	Triggers []string // what it activates, if it is a socket, timer or path unit

	Disabled, Transient bool
	HasBusName          bool // D-Bus can activate it
	StartedAt           time.Duration
	Uptime              time.Duration
	Restarts            int // by systemd, since the last explicit start
}

// IsBootTarget reports whether the unit of that name is a target that every boot reaches.
func (u Unit) IsBootTarget(name string) bool {
	return path.Ext(name) == ".target" && u.State == UnitActive && !u.Disabled
}

func (u Unit) isFailing() bool {
	looping := u.State == UnitRunning && u.Restarts >= CrashLoopRestarts && u.Uptime < CrashLoopUptime
	return looping || u.State == UnitRestarting || u.State == UnitFailed
}

// DeclaredUnits returns the units that d declares, and whether it keeps each running.
func DeclaredUnits(d *resource.Declaration) map[string]bool {
	declared := map[string]bool{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Service != nil {
			declared[r.Service.Name] = r.KeepsRunning()
		}
	}
	return declared
}

// sessionPrefixes begin the names of the units that come and go with logins and with calls on D-Bus.
var sessionPrefixes = []string{
	"user@", "user-runtime-dir@", "getty@", "autovt@", "serial-getty@", "container-getty@", "console-getty.", "dbus-:",
}

// A unitGraph holds a machine's units by name.
type unitGraph struct {
	units     map[string]Unit
	declared  map[string]bool // as from DeclaredUnits
	triggered map[string]bool // by an active socket, timer or path unit
}

// DescribeServices returns the report on a machine's units, without its boot ID. installed has the
// names of the services' unit files, and declared is from DeclaredUnits.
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
		if _, keptRunning := g.declaration(name); g.triggered[name] && !keptRunning {
			continue
		}
		s.Installed = append(s.Installed, name)
		// A service that an update has renamed counts as removed only if it has come up under its new name.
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

// describe adds one unit to s, unless it comes and goes by itself.
func (g unitGraph) describe(s *api.Services, name string) {
	u := g.units[name]
	if u.State == UnitInactive || u.State == UnitActive {
		return
	}
	starter, declaredUnit := g.findStarter(name)
	switch {
	case starter == onDemand:
	case u.isFailing():
		// systemd gives up on the socket of a service that is kept from starting.
		if !u.Transient && !slices.ContainsFunc(u.Triggers, g.isDeclaredStopped) {
			s.Failed = append(s.Failed, name)
		}
	case starter == atBoot && g.triggered[name]: // it may exit while it is idle, but must not fail
	case u.State == UnitStarting:
		s.Starting = append(s.Starting, name)
	default:
		s.Running = append(s.Running, api.RunningService{
			Name: name, StartedAt: u.StartedAt.Microseconds(), For: declaredUnit, Manual: starter == byHand,
		})
	}
}

// A starter is what starts a unit. A later one takes precedence.
type starter int

const (
	byHand   starter = iota
	onDemand         // or it is not meant to run
	byAgent
	atBoot
)

// findStarter follows the units that want a unit. For byAgent, it also returns the declared one.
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

// declaration returns the name by which a unit is declared, or "", and whether it is declared as running.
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

// isSession reports whether a unit serves one login or connection. systemd forgets at each reload which
// instances a socket has started, but those are named after it.
func (g unitGraph) isSession(name string) bool {
	if template, _, isInstance := strings.Cut(name, "@"); isInstance && g.units[template+".socket"].State == UnitActive {
		return true
	}
	return slices.ContainsFunc(sessionPrefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}
