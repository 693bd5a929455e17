package status

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// AddWarnings adds to h the warnings that the placements in the target blueprint report about their applications.
// Each entry of h.Placements gets its warning codes, and h.Warnings gets one entry for each module and code. The
// argument reported holds the health results that are still current, by node ID. The blueprint may be nil.
func AddWarnings(h *api.FleetHealth, target *api.Blueprint, reported map[string][]api.PlacementHealth) {
	type warningKey struct{ module, code string }
	index := map[warningKey]int{} // into h.Warnings
	var nodes []api.BlueprintNode
	if target != nil {
		nodes = target.Nodes
	}
	for i := range nodes {
		n := &nodes[i]
		for _, result := range reported[n.ID] {
			if len(result.Warnings) == 0 {
				continue
			}
			at := slices.IndexFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.ID == result.ID })
			status, active := h.Placements[result.ID]
			if at < 0 || !active || n.Placements[at].DeclaredStopped() {
				continue
			}
			p := &n.Placements[at]
			for _, w := range currentWarnings(result) {
				status.Warnings = append(status.Warnings, w.Code)
				key := warningKey{p.Module, w.Code}
				k, found := index[key]
				if !found {
					k = len(h.Warnings)
					index[key] = k
					h.Warnings = append(h.Warnings, api.ModuleWarning{Module: p.Module})
				}
				summary := &h.Warnings[k]
				summary.Placements++
				// The summary shows the warning of just one placement: the warning that sorts first, or the oldest
				// if several are equal.
				if !found || cmp.Or(w.Compare(summary.Warning), w.Since.Compare(summary.Since)) < 0 {
					summary.Warning = w
					summary.Placement, summary.Name = p.ID, p.Name
				}
			}
			h.Placements[p.ID] = status
		}
	}
	slices.SortFunc(h.Warnings, func(a, b api.ModuleWarning) int { return cmp.Or(cmp.Compare(a.Module, b.Module), a.Compare(b.Warning)) })
}

// currentWarnings returns the warnings of a placement that still apply. If the module's warnings command has failed,
// or has not answered since a restart, its earlier warnings are stale. They are then replaced by one warning that
// says so, or by none if the placement is unhealthy, which already explains the missing answer.
func currentWarnings(h api.PlacementHealth) []api.Warning {
	failure := api.FindWarning(h.Warnings, api.WarningUnchecked)
	if failure == nil && h.WarningsPending {
		failure = &api.Warning{Level: api.LevelWarning, Code: api.WarningUnchecked, Since: h.Warnings[0].Since,
			Text: "it had warnings before a restart, and the module's warnings command has not answered since"}
	}
	switch {
	case failure == nil:
		return h.Warnings
	case h.Healthy:
		return []api.Warning{*failure}
	}
	return nil
}

// checkWarnings adds an attention item for each warning that a module reports about its application.
func (f *Fleet) checkWarnings(l *itemList) {
	for _, w := range f.Health.Warnings {
		kind := api.AttentionModuleWarning
		if w.Level == api.LevelError {
			kind = api.AttentionModuleError
		}
		command := "module explain " + cmp.Or(w.Name, w.Placement)
		w.Name = cmp.Or(f.placementTitle(w.Placement), w.Name)
		l.add(kind, moduleSubject(w.Module), w.String(), command)
	}
}

// placementTitle returns the display name of a placement in the target blueprint, or "".
func (f *Fleet) placementTitle(id string) string {
	for _, n := range valueOrZero(f.Target).Nodes {
		for i := range n.Placements {
			if p := &n.Placements[i]; p.ID == id {
				return display.PlacementTitle(p.Name, p.Module, n.ID, api.NodeTitle(n.ID, n.Hostname, ""))
			}
		}
	}
	return ""
}
