package store

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

var anyDesiredModuleQuery = db.Define("modules/any-desired", `SELECT 1 FROM modules WHERE desired LIMIT 1`)

// TargetShare is the target blueprint's view of one node.
type TargetShare struct {
	Planned  bool               // a target blueprint exists or is about to be created
	Planning bool               // planning is enabled
	share    *api.BlueprintNode // nil if the node is not in the target blueprint
	target   *api.Blueprint
}

// TargetShares returns a function that looks up the target blueprint's view of a node.
func (s *Store) TargetShares(from db.Querier) (shareOf func(nodeID string) TargetShare, err error) {
	target, b, err := s.FindTargetBlueprint(from)
	if err != nil {
		return nil, err
	}
	planned := b != nil
	for _, q := range []*db.Query{anyDesiredModuleQuery, AnyDrainingMemberQuery} {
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

// AllowsTransition reports whether the target blueprint allows a node's state
// transition. While the blueprint has placements on a node, only it records what runs
// there. Without a target, the stored state alone decides.
func (s TargetShare) AllowsTransition(n api.Node, e api.Event) bool {
	if e == lifecycle.Resumed && n.Policy == api.PolicyGracefulRemove { // only to drain its placements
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
		return state == api.NodeInService || !s.Planning && !placed
	case lifecycle.Quiesced:
		return state == api.NodeQuiesced || !s.Planning && !placed // an empty node also uses the disruption budget
	case lifecycle.DecommissionNode:
		return n.Policy == api.PolicyExpunged || (state == api.NodeDecommissioned || !placed) && len(blueprint.ProtectedData(s.target, n.ID, "")) == 0
	}
	return true
}

var AutomaticNodeEvents = []api.Event{lifecycle.Confirm, lifecycle.Quiesced, lifecycle.Resumed, lifecycle.DecommissionNode}

// AdvanceNode applies the transitions that move a node toward its policy, as far as
// their preconditions allow. If its agent has completed a retire command, the node can
// be decommissioned regardless of the target blueprint.
func (t *Tx) AdvanceNode(uuid string, retired bool) (moved bool, err error) {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return false, err
	}
	h, err := FindRemovalBlockers(t, m)
	if err != nil {
		return false, err
	}
	shareOf, err := t.Store.TargetShares(t)
	if err != nil {
		return false, err
	}
	s := shareOf(m.Node.ID)
	for _, e := range AutomaticNodeEvents {
		if !s.AllowsTransition(m.Node, e) && !(retired && e == lifecycle.DecommissionNode) {
			continue
		}
		if waits, err := AwaitsQuorum(t, &m.Node, e); err != nil {
			return moved, err
		} else if waits {
			continue
		}
		f := lifecycle.Facts{Inventory: m.Registration.RefreshedAt != nil && !m.Registration.RefreshedAt.Before(m.Node.CreatedAt), KeepRecords: m.Node.KeepBootRecords}
		h.SetFacts(e, &f)
		if e == lifecycle.DecommissionNode && m.Node.Policy == api.PolicyGracefulRemove && !retired {
			if waits, err := awaitsErasures(t, m.Node.ID); err != nil || waits {
				return moved, err
			}
			if waits, err := t.awaitAgentRetirement(m, f); err != nil || waits {
				return moved, err
			}
		}
		prev := m.Node.State
		if err := t.ApplyNodeEvent(m, e, f); err != nil && !api.IsCode(err, api.CodeConflict) {
			return moved, err
		}
		moved = moved || m.Node.State != prev
	}
	return moved, nil
}

// awaitsErasures reports whether a node's removal must wait for erasures that need its agent. That
// of the whole machine starts only after the removal.
func awaitsErasures(from db.Querier, nodeID string) (bool, error) {
	open, err := FindOpenErasures(from, nodeID)
	return len(open) > 0 && !open[0].WholeMachine, err
}

// awaitAgentRetirement reports whether a node's removal must wait for its agent to retire, and
// queues the retire command. No blueprint removes a node's own resources, and an
// agent without a key would enforce them forever. A delivered retire cannot be
// canceled, so it is queued only when nothing else blocks the removal.
func (t *Tx) awaitAgentRetirement(m *Machine, f lifecycle.Facts) (bool, error) {
	id := m.Node.ID
	if o, err := FindCommand(t, id, api.CommandRetire); err != nil || o != nil {
		return true, err
	}
	if _, removable, _ := m.TransitionNode(lifecycle.DecommissionNode, f); !removable {
		return false, nil
	}
	if own, err := FindOwnDeclaration(t, id); err != nil || !own.Found {
		return false, err
	}
	if linked, err := t.Get(EverLinkedQuery, []any{id}, new(int)); err != nil || !linked {
		return false, err
	}
	return true, t.QueueCommand(id, api.CommandRetire, m.Node.Policy)
}
