package status

import (
	"cmp"
	"slices"

	"muster.internal/api"
)

// AddWarnings adds the current warnings of the target's placements to h. reported holds the health
// results by node ID, without those that are unknown by now; see api.WhyHealthIsUnknown.
func AddWarnings(h *api.FleetHealth, target *api.Blueprint, reported map[string][]api.PlacementHealth) {
	index := map[[2]string]int{}
	for i := 0; target != nil && i < len(target.Nodes); i++ {
		n := &target.Nodes[i]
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
				k, found := index[[2]string{p.Module, w.Code}]
				if !found {
					k = len(h.Warnings)
					index[[2]string{p.Module, w.Code}], h.Warnings = k, append(h.Warnings, api.ModuleWarning{Module: p.Module})
				}
				all := &h.Warnings[k]
				if all.Placements++; !found || cmp.Or(w.Compare(all.Warning), w.Since.Compare(all.Since)) < 0 {
					all.Warning, all.Placement, all.Name = w, p.ID, p.Name
				}
			}
			h.Placements[p.ID] = status
		}
	}
	slices.SortFunc(h.Warnings, func(a, b api.ModuleWarning) int { return cmp.Or(cmp.Compare(a.Module, b.Module), a.Compare(b.Warning)) })
}

// currentWarnings leaves out what a warnings command has reported before it failed or was restarted. That it
// has not answered since is no news if the placement is unhealthy.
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

func (f *Fleet) checkWarnings(l *itemList) {
	for _, w := range f.Health.Warnings {
		kind := api.AttentionModuleWarning
		if w.Level == api.LevelError {
			kind = api.AttentionModuleError
		}
		l.add(kind, moduleSubject(w.Module), w.String(), "module explain "+cmp.Or(w.Name, w.Placement))
	}
}
