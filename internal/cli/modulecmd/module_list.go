package modulecmd

import (
	"fmt"
	"io"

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
func printModuleList(a *cmdutil.App, w io.Writer, all []moduleEntry) {
	rows := make([][]string, len(all))
	for i, m := range all {
		desired, updated, healthy, rollout := a.Colorize(cmdutil.Dim, "no"), "-", "-", "-"
		if m.Desired {
			desired = "yes"
		}
		if s := m.Status; s != nil {
			desired, updated, healthy, rollout = fmt.Sprint(s.Desired), fmt.Sprint(s.Updated), fmt.Sprint(s.Healthy), cmdutil.OrDash(string(s.Rollout))
			switch {
			case s.Healthy < s.Minimum:
				healthy = a.Colorize(cmdutil.Red, fmt.Sprintf("%d (minimum %d)", s.Healthy, s.Minimum))
			case s.Healthy < s.Desired:
				healthy = a.Colorize(cmdutil.Yellow, healthy)
			}
		}
		rows[i] = []string{display.Clean(m.Name), fmt.Sprint(m.Version), desired, updated, healthy, rollout, display.Clean(m.Place), a.RelativeTime(&m.AddedAt), display.Clean(m.AddedBy)}
	}
	a.PrintWideTable(w, []string{"MODULE", "VERSION", "DESIRED", "UPDATED", "HEALTHY", "ROLLOUT", "PLACE", "ADDED", "BY"}, 1, rows)
}
