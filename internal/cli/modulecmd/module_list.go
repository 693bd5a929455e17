package modulecmd

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// Entries of lists, each with its health.
type (
	moduleEntry struct {
		api.ModuleVersion
		Status *api.ModuleStatus `json:"status,omitempty"`
	}
	placementEntry struct {
		api.PlacementRecord
		api.PlacementStatus
	}
)

// statusOf returns the status with the given key, or nil.
func statusOf[T any](all map[string]T, key string) *T {
	if s, exists := all[key]; exists {
		return &s
	}
	return nil
}

// printModuleList prints modules with the counts of their placements.
func printModuleList(a *cmdutil.App, all []moduleEntry) error {
	return cmdutil.List[moduleEntry]{
		Columns: []string{"MODULE", "VERSION", "DESIRED", "UPDATED", "HEALTHY", "ROLLOUT", "PLACE", "ADDED"},
		Wide:    []string{"BY"},
		Row: func(m moduleEntry) []any {
			row := []any{m.Name, m.Version, a.Colorize(cmdutil.Dim, "no"), "", "", "", m.Place, m.AddedAt, m.AddedBy}
			if s := m.Status; s != nil {
				row[2], row[3], row[4], row[5] = s.Desired, s.Updated, healthyCount(*s), s.Rollout
			} else if m.Desired {
				row[2] = "yes"
			}
			return row
		},
		Empty: "no modules found; see muster module add --help",
	}.Print(a, all)
}

// healthyCount returns a module's number of healthy placements, highlighted if that is too few.
func healthyCount(s api.ModuleStatus) any {
	switch severity := display.ModuleHealth(s); severity {
	case display.Danger:
		return display.Label{Text: fmt.Sprintf("%d (minimum %d)", s.Healthy, s.Minimum), Severity: severity}
	case display.Warning:
		return display.Label{Text: fmt.Sprint(s.Healthy), Severity: severity}
	}
	return s.Healthy
}
