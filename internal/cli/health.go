package cli

import (
	"fmt"
	"io"

	"muster.internal/api"
)

// maxHealthReason limits the reason in a table, unless the output is wide.
const maxHealthReason = 60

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

func (a *app) formatPlacementHealth(s api.PlacementStatus) string {
	text := sanitize(string(s.Health))
	switch s.Health {
	case "":
		return "-"
	case api.Healthy:
		return a.colorize(green, text)
	case api.Unhealthy:
		text = a.colorize(red, text)
	default:
		text = a.colorize(yellow, text)
	}
	reason := []rune(sanitize(s.Reason))
	switch {
	case len(reason) == 0, a.output != "wide" && s.Health != api.Unhealthy && s.Health != api.HealthFlapping:
		return text
	case a.output != "wide" && len(reason) > maxHealthReason:
		reason = append(reason[:maxHealthReason-1], '…')
	}
	return text + ": " + string(reason)
}

// printHandOvers prints the progress of placements that are being drained or forgotten.
func (a *app) printHandOvers(w io.Writer, all ...api.HandOverStatus) {
	for _, h := range all {
		fmt.Fprintf(w, "%s on %s, started %s: %s\n", sanitize(h.Name), sanitize(h.NodeName), a.relativeTime(&h.Since), sanitize(h.Summary()))
	}
}

// formatNodeHealth returns text such as "3/3" or "2/3, 1 resource failed".
func (a *app) formatNodeHealth(n api.Node) string {
	s := valueOrZero(n.Status)
	text := fmt.Sprintf("%d/%d", s.Healthy, s.Placements)
	switch {
	case n.Status == nil, n.Link == nil:
		return "-"
	case !n.Link.Linked, n.Held != "":
		return a.colorize(yellow, "unknown")
	case s.Reverted != "":
		return a.colorize(red, text+", reverted")
	case s.FailedResources > 0:
		return a.colorize(red, text+", "+api.Count(s.FailedResources, "resource")+" failed")
	case s.Pool != "" && s.Pool != "healthy":
		return a.colorize(red, text+", pool "+sanitize(s.Pool))
	case s.Healthy < s.Placements:
		return a.colorize(yellow, text)
	}
	return text
}

// printModuleList prints modules with the counts of their placements.
func (a *app) printModuleList(w io.Writer, all []moduleEntry) {
	rows := make([][]string, len(all))
	for i, m := range all {
		desired, updated, healthy, rollout := a.colorize(dim, "no"), "-", "-", "-"
		if m.Desired {
			desired = "yes"
		}
		if s := m.Status; s != nil {
			desired, updated, healthy, rollout = fmt.Sprint(s.Desired), fmt.Sprint(s.Updated), fmt.Sprint(s.Healthy), orDash(string(s.Rollout))
			switch {
			case s.Healthy < s.Minimum:
				healthy = a.colorize(red, fmt.Sprintf("%d (minimum %d)", s.Healthy, s.Minimum))
			case s.Healthy < s.Desired:
				healthy = a.colorize(yellow, healthy)
			}
		}
		rows[i] = []string{sanitize(m.Name), fmt.Sprint(m.Version), desired, updated, healthy, rollout, sanitize(m.Place), a.relativeTime(&m.AddedAt), sanitize(m.AddedBy)}
	}
	a.printWideTable(w, []string{"MODULE", "VERSION", "DESIRED", "UPDATED", "HEALTHY", "ROLLOUT", "PLACE", "ADDED", "BY"}, 1, rows)
}
