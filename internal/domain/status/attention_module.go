package status

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
)

// checkModules adds items for the modules whose placements are still returning after a restart, and for those
// with fewer healthy placements than their minimum. checkOutages covers the modules that are down.
func (f *Fleet) checkModules(l *itemList) {
	for _, name := range slices.Sorted(maps.Keys(f.Health.Modules)) {
		m := f.Health.Modules[name]
		// In recovery mode the nodes' polls are refused, so no placement could report.
		if m.Returning > 0 && !f.Recovering {
			message := fmt.Sprintf("%d of %d placements have yet to report or to start after a restart", m.Returning, m.Desired)
			l.add(api.AttentionModuleReturning, moduleSubject(name), message, "module placements --module "+name)
		}
		if m.Healthy+m.Returning < m.Minimum && !m.Down {
			command := "module placements --module " + name
			if !f.isPlaced(name) {
				command = "rollout plan" // there are no placements to list, and the plan says why
			}
			message := fmt.Sprintf("below its minimum of %d: %d of %d placements healthy", m.Minimum, m.Healthy, m.Desired)
			l.add(api.AttentionBelowMinimum, moduleSubject(name), message, command)
		}
	}
}

// unreachedNotice is how long the status shows a rollout that ended without rebooting or patching any node.
// The start of another such rollout ends the notice sooner.
const unreachedNotice = 24 * time.Hour

// checkUnreached adds an item for each reboot or patch rollout that an operator started, and that ended because
// all its nodes were postponed. checkMissedPatch covers recurring patches.
func (f *Fleet) checkUnreached(l *itemList) {
	for _, r := range valueOrZero(f.Target).Rollouts {
		isRequest := r.Kind == api.RolloutReboot && !r.Recurring && r.RollbackOf == ""
		reachedNone := r.State == api.RolloutCompleted && r.Verified == 0 && len(r.Deferred) > 0
		if isRequest && reachedNone && f.AsOf.Sub(r.ProgressAt) < unreachedNotice {
			l.add(api.AttentionRolloutStalled, newSubject(r.Title(), api.RefRollout, r.ID), "ended: "+r.Reason, "rollout status "+r.ID)
		}
	}
}

// checkRollbacks adds an item for each module that was rolled back to an older version or to earlier inputs. The
// item stays until an operator selects that version, or makes another change.
func (f *Fleet) checkRollbacks(l *itemList) {
	if f.Target == nil {
		return
	}
	for i := range f.Target.Rollouts {
		r := &f.Target.Rollouts[i]
		if r.WithholdsInputs() {
			message := fmt.Sprintf("the change of %s was rolled back: %s; correct it, or try it again with muster rollout resume %s",
				api.DescribeInputs(r.Inputs), r.RollbackReason, r.ID)
			l.add(api.AttentionModuleRolledBack, moduleSubject(r.Module), message, "rollout ls "+r.Module)
		}
		u := r.Undone
		if u == nil || !u.Unaccepted || r.To.Version >= u.Version {
			continue
		}
		message := fmt.Sprintf("version %d was rolled back: %s", u.Version, u.Reason)
		if n := len(u.RevokedKeys); n > 0 {
			message += "; version " + fmt.Sprint(r.To.Version) + " lacks " + api.Count(n, "revoked SSH key")
			if len(u.Keys) > 0 && len(u.Keys[0].Users) > 0 {
				message += fmt.Sprintf(", and a user who has lost one keeps the keys of version %d", u.Version)
			}
		}
		message += fmt.Sprintf("; add a new version, or accept that with muster module use %s %d", r.Module, r.To.Version)
		l.add(api.AttentionModuleRolledBack, moduleSubject(r.Module), message, "rollout ls "+r.Module)
	}
}

// isPlaced reports whether a module has a placement that is declared as running.
func (f *Fleet) isPlaced(module string) bool {
	return f.Target != nil && slices.ContainsFunc(f.Target.Nodes, func(n api.BlueprintNode) bool {
		return slices.ContainsFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.Module == module && p.Declared() })
	})
}

// checkLeftBehind adds an item for each module whose ended placements have left data on their nodes.
func (f *Fleet) checkLeftBehind(l *itemList) {
	byModule := map[string][]api.PlacementData{}
	for _, d := range f.Health.LeftBehind {
		byModule[d.Module] = append(byModule[d.Module], d)
	}
	for _, name := range slices.Sorted(maps.Keys(byModule)) {
		command := "module placements --module " + name
		if d := byModule[name][0]; d.Reported { // the database may not know the module
			command = "machine show " + d.Node
		}
		l.add(api.AttentionDataLeftBehind, moduleSubject(name), "data was left behind by "+api.ListData(byModule[name]), command)
	}
}

// checkHandOvers adds items about the commands that a module runs when a placement leaves: "evacuate", which
// hands over the placement's work, and "forget", which removes it from the module's cluster. Either gets an item
// if it has stalled, and "forget" also gets one until it has succeeded.
func (f *Fleet) checkHandOvers(l *itemList) {
	for _, h := range f.Health.HandOvers {
		about, command := newSubject("module "+h.Module, api.RefPlacement, h.Placement), "module explain "+h.Placement
		message := api.PlacementName(h.Name, h.Module, h.Node) + " on " + h.NodeName + ": " + h.Summary()
		switch {
		case h.Stalled:
			l.add(api.AttentionHandOverStalled, about, message, command)
		case h.Step == api.HandOverForgetting:
			l.add(api.AttentionForgetPending, about, message, command)
		}
	}
}
