package resource

import (
	"fmt"
	"slices"
	"strings"
)

// A Check is a health check that the agent runs locally for one placement.
type Check struct {
	ID   string `json:"id"`             // placement ID
	Port int    `json:"port"`           // TCP port that must accept connections
	Path string `json:"path,omitempty"` // optional HTTP path that must return 2xx
	// CaughtUp is an optional HTTP path that returns 2xx once the replica is in sync
	// with its peers.
	CaughtUp string `json:"caught_up,omitempty"`
}

// A Workload lists the services and containers that one placement keeps running. If the
// placement has no Check, their state is its health.
type Workload struct {
	ID        string `json:"id"` // placement ID
	Resources []Ref  `json:"resources"`
	// Restart is the generation in which an operator's restart was last ordered. The agent restarts each
	// resource once for it, except those that another placement needs too.
	Restart int64 `json:"restart,omitempty"`
}

// IsShared reports whether several placements keep ref running.
func (d *Declaration) IsShared(ref Ref) bool {
	count := 0
	for _, w := range d.Workloads {
		if slices.Contains(w.Resources, ref) {
			count++
		}
	}
	return count > 1
}

// WorkloadOf returns the services and containers that a placement keeps running.
func (d *Declaration) WorkloadOf(placementID string) []Ref {
	for _, w := range d.Workloads {
		if w.ID == placementID {
			return w.Resources
		}
	}
	return nil
}

// KeepsRunning reports whether r is a workload that is declared as running.
func (r *Resource) KeepsRunning() bool {
	return !r.Stopped && (r.Container != nil || r.VM != nil || r.Service != nil && orTrue(r.Service.Running))
}

// MaxChecks is the maximum number of health checks in a declaration.
const MaxChecks = 1000

func (d *Declaration) checkHealthChecks(report reportFunc) {
	if len(d.Checks) > MaxChecks {
		report("checks", "more than %d entries", MaxChecks)
	}
	seen := map[string]bool{}
	for i, c := range d.Checks {
		in := func(field, format string, args ...any) {
			report(fmt.Sprintf("checks[%d].%s", i, field), format, args...)
		}
		switch {
		case c.ID == "" || len(c.ID) > 64:
			in("id", "must be a placement ID of at most 64 bytes")
		case seen[c.ID]:
			in("id", "is a duplicate")
		}
		seen[c.ID] = true
		ValidateProbe(c.Port, c.Path, c.CaughtUp, in)
	}
	d.checkWorkloads(report)
	d.checkCommands(report)
	if len(d.ClockChecks) > MaxChecks || slices.ContainsFunc(d.ClockChecks, func(id string) bool { return id == "" || len(id) > 64 }) {
		report("clock_checks", "must be at most %d placement IDs of at most 64 bytes", MaxChecks)
	}
}

func (d *Declaration) checkWorkloads(report reportFunc) {
	if len(d.Workloads) > MaxChecks {
		report("workloads", "more than %d entries", MaxChecks)
	}
	seen := map[string]bool{}
	for i, w := range d.Workloads {
		if w.ID == "" || len(w.ID) > 64 || seen[w.ID] {
			report(fmt.Sprintf("workloads[%d].id", i), "must be a unique placement ID of at most 64 bytes")
		}
		seen[w.ID] = true
	}
}

// ValidateProbe validates the port and paths of a health check, and calls found for each
// error.
func ValidateProbe(port int, path, caughtUp string, report func(field, format string, args ...any)) {
	if port < 1 || port > 65535 {
		report("port", "%d must be from 1 to 65535", port)
	}
	for _, p := range []struct{ field, path string }{{"path", path}, {"caught_up", caughtUp}} {
		if p.path != "" && (p.path[0] != '/' || len(p.path) > 1024 || strings.ContainsFunc(p.path, func(r rune) bool { return r <= ' ' || r == 0x7f })) {
			report(p.field, "%q must be a path that begins with /", p.path)
		}
	}
}
