package planner

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// minimumOf returns how many placements of the desired version m must stay available, for the planner, the
// status and previews. b is the target blueprint. nodes is called only during a scale-up.
//
// The default follows the replicas that the module has reached, so that the old replicas can restart to admit
// a new one. It leaves out stopped guests, which would keep the others from ever being updated or drained.
func minimumOf(m *module.Module, b *api.Blueprint, stopped *stoppedGuests, nodes func() []api.BlueprintNode) int {
	if m.Place.Minimum != nil {
		return m.Minimum()
	}
	reached := *m
	if old := blueprint.ReachedVersion(b, m); old != nil && old.Place.Replicas < m.Place.Replicas {
		reached.Place.Replicas = min(max(old.Place.Replicas, countArrived(m.Name, nodes())), m.Place.Replicas)
	}
	return max(reached.Minimum()-stopped.count(m.Name), 0)
}

// countArrived counts the replicas of the named module that have been up, even if they are down now. A
// replacement counts in place of the replica that is moving.
func countArrived(name string, nodes []api.BlueprintNode) (count int) {
	for i := range nodes {
		for _, pl := range nodes[i].Placements {
			isNew := pl.Replaces == "" && (pl.RunState == api.RunUnstarted || isInFirstStart(&pl))
			isLeaving := pl.HasEnded() || pl.State == api.PlacementMoving
			if pl.Module == name && !isNew && !isLeaving {
				count++
			}
		}
	}
	return count
}
