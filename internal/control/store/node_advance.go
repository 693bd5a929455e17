package store

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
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
	planned  bool               // a target blueprint exists or is about to be created
	planning bool               // planning is enabled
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
		return TargetShare{planned: planned, planning: target.Planning, share: blueprint.FindNode(b, nodeID), target: b}
	}, nil
}

// State returns the node's state in the target blueprint, or "" if the node is not in it.
func (s TargetShare) State() api.NodeState {
	if s.share == nil {
		return ""
	}
	return s.share.State
}

// hasPlacements reports whether the target blueprint still has a placement on the node.
func (s TargetShare) hasPlacements() bool {
	return s.share != nil && slices.ContainsFunc(s.share.Placements, func(p api.BlueprintPlacement) bool { return !p.Gone() })
}

// AllowsState reports whether the target blueprint allows the node to enter a state. The blueprint must
// already show that state, because only the blueprint records what runs on the node. It has no say if
// there is none and none is about to be created. While planning is disabled, an empty node needs an existing
// blueprint only for a drain, which uses the disruption budget.
func (s TargetShare) AllowsState(state api.NodeState) bool {
	if !s.planned || s.State() == state {
		return true
	}
	needsBudget := state == api.NodeQuiesced && s.target != nil
	return !needsBudget && !s.planning && !s.hasPlacements()
}

// AllowsDecommission reports whether the target blueprint has nothing left on the node n that must be moved first.
func (s TargetShare) AllowsDecommission(n api.Node) bool {
	if !s.planned || n.Policy == api.PolicyExpunged {
		return true
	}
	isVacated := s.State() == api.NodeDecommissioned || !s.hasPlacements()
	return isVacated && len(blueprint.ProtectedData(s.target, n.ID, "")) == 0
}

// AwaitsErasures reports whether a node's removal must wait for erasures of disks, which its agent
// carries out. An erasure of the whole machine does not count, because it starts only after the
// removal.
func AwaitsErasures(from db.Querier, nodeID string) (bool, error) {
	open, err := FindOpenErasures(from, nodeID)
	return len(open) > 0 && !open[0].WholeMachine, err
}
