package store

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

var (
	anyDesiredModuleQuery = db.Define("modules/any-desired", `SELECT 1 FROM modules WHERE desired LIMIT 1`)
	// AnyDrainingNodeQuery selects a row if a node is being drained. A drain needs the planner's consent even
	// if there are no modules, because of the disruption budget and the node's trust quorum.
	AnyDrainingNodeQuery = db.Define("nodes/any-draining", `
SELECT 1 FROM nodes WHERE state <> 'decommissioned' AND policy = 'quiesce' AND state <> 'quiesced' LIMIT 1`)
)

// TargetShare holds what the target blueprint says about one node, and whether the planner is active.
type TargetShare struct {
	Planned  bool               // a target blueprint exists or is about to be created
	Planning bool               // planning is enabled
	share    *api.BlueprintNode // nil if the node is not in the target blueprint
	target   *api.Blueprint
}

// TargetShares reads the target blueprint once, and returns a function that looks up a node in it.
func (s *Store) TargetShares(from db.Querier) (shareOf func(nodeID string) TargetShare, err error) {
	target, b, err := s.FindTargetBlueprint(from)
	if err != nil {
		return nil, err
	}
	planned := b != nil
	// If there is no target blueprint yet, the planner is about to create one if any module is to be
	// deployed, or any node is draining.
	for _, q := range []*db.Query{anyDesiredModuleQuery, AnyDrainingNodeQuery} {
		if planned {
			break
		}
		if planned, err = from.Get(q, nil, new(int)); err != nil {
			return nil, err
		}
	}
	return func(nodeID string) TargetShare {
		return TargetShare{Planned: planned, Planning: target.Planning, share: blueprint.FindNode(b, nodeID), target: b}
	}, nil
}

// AllowsTransition reports whether the target blueprint allows the automatic event e of a node, such
// as the end of its drain. The blueprint must already show the node in the state that e leads to, because
// only the blueprint records what runs on the node. If there is no target blueprint, and none is about
// to be created, the node's stored state alone decides.
func (s TargetShare) AllowsTransition(n api.Node, e api.Event) bool {
	// A drained node that is being removed returns to service only if the planner has put it back in
	// service, so that its placements can hand over their data.
	if e == lifecycle.Resumed && n.Policy == api.PolicyGracefulRemove {
		return s.share != nil && s.share.State == api.NodeInService
	}
	if !s.Planned {
		return true
	}
	state := api.NodeState("")
	placed := false
	if s.share != nil {
		state = s.share.State
		placed = slices.ContainsFunc(s.share.Placements, func(p api.BlueprintPlacement) bool { return !p.Gone() })
	}
	switch e {
	case lifecycle.Confirm:
		return state == api.NodeInService || (!s.Planning && !placed)
	case lifecycle.Quiesced:
		// While planning is enabled, even an empty node waits for the planner, because its drain uses
		// the disruption budget.
		return state == api.NodeQuiesced || (!s.Planning && !placed)
	case lifecycle.DecommissionNode:
		if n.Policy == api.PolicyExpunged {
			return true
		}
		isVacated := state == api.NodeDecommissioned || !placed
		return isVacated && len(blueprint.ProtectedData(s.target, n.ID, "")) == 0
	}
	return true
}

// AwaitsErasures reports whether a node's removal must wait for erasures of disks, which its agent
// carries out. An erasure of the whole machine does not count, because it starts only after the
// removal.
func AwaitsErasures(from db.Querier, nodeID string) (bool, error) {
	open, err := FindOpenErasures(from, nodeID)
	return len(open) > 0 && !open[0].WholeMachine, err
}
