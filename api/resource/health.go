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
// placement has no Check, their state decides whether the placement is healthy.
type Workload struct {
	ID        string `json:"id"` // placement ID
	Resources []Ref  `json:"resources"`
	// Restart is the generation of the declaration that carried an operator's latest request to
	// restart the placement. When Restart increases, the agent restarts each of Resources once,
	// except for the resources that another placement also keeps running.
	Restart int64 `json:"restart,omitempty"`
}

// IsShared reports whether more than one of d.Workloads lists the given resource, which means that
// several placements keep the same service or container running.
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

// KeepsRunning reports whether r is a service, container or virtual machine that is declared as running.
func (r *Resource) KeepsRunning() bool {
	if r.Stopped {
		return false
	}
	isRunningService := r.Service != nil && orTrue(r.Service.Running)
	return isRunningService || r.Container != nil || r.VM != nil
}

// MaxChecks is the maximum number of health checks in a declaration.
const MaxChecks = 1000

// isPlacementID reports whether id has a valid length for the ID of a placement.
func isPlacementID(id string) bool { return id != "" && len(id) <= 64 }

// checkPlacementEntries validates the lists of d that have an entry for each placement: Checks,
// Workloads, Commands and ClockChecks.
func (d *Declaration) checkPlacementEntries(report reportFunc) {
	if len(d.Checks) > MaxChecks {
		report("checks", "more than %d entries", MaxChecks)
	}
	seen := map[string]bool{}
	for i, c := range d.Checks {
		reportInCheck := func(field, format string, args ...any) {
			report(fmt.Sprintf("checks[%d].%s", i, field), format, args...)
		}
		switch {
		case !isPlacementID(c.ID):
			reportInCheck("id", "must be a placement ID of at most 64 bytes")
		case seen[c.ID]:
			reportInCheck("id", "is a duplicate")
		}
		seen[c.ID] = true
		ValidateProbe(c.Port, c.Path, c.CaughtUp, reportInCheck)
	}
	d.checkWorkloads(report)
	d.checkCommands(report)
	hasInvalidID := slices.ContainsFunc(d.ClockChecks, func(id string) bool { return !isPlacementID(id) })
	if len(d.ClockChecks) > MaxChecks || hasInvalidID {
		report("clock_checks", "must be at most %d placement IDs of at most 64 bytes", MaxChecks)
	}
}

func (d *Declaration) checkWorkloads(report reportFunc) {
	if len(d.Workloads) > MaxChecks {
		report("workloads", "more than %d entries", MaxChecks)
	}
	seen := map[string]bool{}
	for i, w := range d.Workloads {
		if !isPlacementID(w.ID) || seen[w.ID] {
			report(fmt.Sprintf("workloads[%d].id", i), "must be a unique placement ID of at most 64 bytes")
		}
		seen[w.ID] = true
	}
}

// ValidateProbe validates the port and the two optional HTTP paths of a health check. It calls
// report for each error, with the field "port", "path" or "caught_up".
func ValidateProbe(port int, path, caughtUp string, report func(field, format string, args ...any)) {
	if !isPort(port) {
		report("port", "%d must be from 1 to 65535", port)
	}
	for _, p := range []struct{ field, path string }{{"path", path}, {"caught_up", caughtUp}} {
		if p.path == "" {
			continue
		}
		if p.path[0] != '/' || len(p.path) > 1024 || strings.ContainsFunc(p.path, isSpaceOrControl) {
			report(p.field, "%q must be a path that begins with /", p.path)
		}
	}
}
