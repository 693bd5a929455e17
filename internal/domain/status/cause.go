package status

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// consequenceKinds lists the kinds of attention items that say no more than that a placement or module does not work.
var consequenceKinds = []api.AttentionKind{
	api.AttentionModuleDown, api.AttentionBelowMinimum, api.AttentionPlacementUnhealthy, api.AttentionPlacementOverdue,
}

// findCauses sets CausedBy in the items that are consequences of another.
func (f *fleetFacts) findCauses(items []api.AttentionItem) {
	for i := range items {
		item := &items[i]
		if cause := f.causes[item.Object]; cause != item.Object && slices.Contains(consequenceKinds, item.Kind) {
			item.CausedBy = cause
		}
	}
}

// traceCauses returns why placements and modules do not work. The cause of a placement is its disconnected node, the
// halted rollout that has changed it, or itself. A module has a cause only if that one explains all that it lacks.
func (f *Fleet) traceCauses() map[api.ObjectRef]api.ObjectRef {
	type effect struct {
		module string
		cause  api.ObjectRef
	}
	causes, failures := map[api.ObjectRef]api.ObjectRef{}, map[effect]int{}
	nodes := valueOrZero(f.Target).Nodes
	for i := range nodes {
		for k := range nodes[i].Placements {
			p := &nodes[i].Placements[k]
			cause, isFailing := f.findCause(nodes[i].ID, p)
			if !isFailing {
				continue
			}
			causes[api.ObjectRef{Kind: api.RefPlacement, ID: p.ID}] = cause
			if p.Declared() {
				failures[effect{p.Module, cause}]++
			}
		}
	}
	for e, count := range failures {
		m := f.Health.Modules[e.module]
		if m.Healthy+m.Returning+count == m.Desired {
			module := moduleSubject(e.module).object
			if _, isAmbiguous := causes[module]; isAmbiguous { // it has more placements than it desires
				e.cause = module
			}
			causes[module] = e.cause
		}
	}
	return causes
}

// findCause returns why placement p on the given node does not work, and reports whether that is known.
func (f *Fleet) findCause(nodeID string, p *api.BlueprintPlacement) (cause api.ObjectRef, isFailing bool) {
	if f.Nodes[nodeID].Unreachable {
		return api.ObjectRef{Kind: api.RefNode, ID: nodeID}, true
	}
	if f.Health.Placements[p.ID].Health != api.Unhealthy {
		return cause, false
	}
	for i := range f.Rollouts {
		r := &f.Rollouts[i]
		wasChanged := r.FailedPlacement == p.ID || slices.Contains(valueOrZero(p.Unverified).Rollouts, r.ID)
		if r.State == api.RolloutHalted && wasChanged {
			return api.ObjectRef{Kind: api.RefRollout, ID: r.ID}, true
		}
	}
	return api.ObjectRef{Kind: api.RefPlacement, ID: p.ID}, true
}

// findFailedPlacement returns one of a node's unhealthy placements, if every resource that failed in the node's last
// apply belongs to one. Otherwise it returns the zero value.
func (f *fleetFacts) findFailedPlacement(nodeID string) (placement api.ObjectRef) {
	explained := map[resource.Ref]bool{}
	for i := range f.placements[nodeID] {
		id := f.placements[nodeID][i].ID
		for _, ref := range f.Health.Placements[id].FailedResources {
			explained[ref] = true
			placement = api.ObjectRef{Kind: api.RefPlacement, ID: id}
		}
	}
	if len(explained) < f.Health.Nodes[nodeID].FailedResources {
		return api.ObjectRef{}
	}
	return placement
}
