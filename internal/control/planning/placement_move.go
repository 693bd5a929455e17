package planning

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// Audit actions for placements that keep their state.
const (
	actionRequestMove = "request_move"
	actionOverdue     = "overdue"
)

func (op Operations) MovePlacement(ctx context.Context, id string, r api.MoveRequest) (api.PlacementDetail, error) {
	if err := op.RequestMove(ctx, op.Now(), op.by, id, r); err != nil {
		return api.PlacementDetail{}, err
	}
	return op.Views(op.by).Placement(ctx, id)
}

// RequestMove records in a new target blueprint that a replica is to leave its node, or no longer
// is. The planner does the rest. It is idempotent.
func (s *Service) RequestMove(ctx context.Context, now time.Time, by api.Caller, id string, r api.MoveRequest) error {
	return s.Write(ctx, "requesting a move", now, by, func(t *store.Tx) error {
		blueprintID, err := s.newBlueprintID(now)
		if err != nil {
			return err
		}
		prev, parent, err := s.FindTargetBlueprint(t)
		if err != nil {
			return err
		}
		b, node, p := withWritablePlacement(parent, id)
		switch {
		case p == nil || p.HasEnded():
			return api.Problemf(api.CodeNotFound, "no active placement has the ID %.64q; see muster module placements", id)
		case p.MoveRequested == !r.Cancel:
			return nil
		case !r.Cancel && (p.Kind != api.PlacementService || !isReplicated(b, p)):
			return api.Problemf(api.CodeConflict, "cannot move %s: only replicas move; change the labels or pins that select its node", p.Name)
		case !r.Cancel && !p.Declared():
			return api.Problemf(api.CodeConflict, "cannot move %s: it is not running; see muster module explain %s", p.Name, p.ID)
		}
		p.MoveRequested = !r.Cancel
		b.ID, b.Parent, b.CreatedAt, b.Reason = blueprintID, prev.ID, t.Now, by.String()+" asked to move "+p.Name
		if r.Cancel {
			b.Reason = by.String() + " canceled the move of " + p.Name
		}
		done := api.PlanLine{Node: node, Module: p.Module, Placement: p.ID, Text: b.Reason}
		encoded, err := encodeBlueprint(t, parent, b, api.PlanReport{Parent: b.Parent, Blueprint: b.ID, Done: []api.PlanLine{done}})
		if err != nil {
			return err
		}
		if _, err := t.Audit(actionRequestMove, "placement/"+p.ID, db.Detail{"module": p.Module, "name": p.Name, "node_id": node, "cancel": r.Cancel}); err != nil {
			return err
		}
		_, err = replaceTarget(t, prev, parent, encoded)
		return err
	})
}

func isReplicated(b *api.Blueprint, p *api.BlueprintPlacement) bool {
	for i := range b.Modules {
		if m := &b.Modules[i]; m.Name == p.Module && m.Version == p.Version {
			return m.Place.Replicas > 0
		}
	}
	return false
}

// withWritablePlacement returns a copy of parent in which one placement may be modified, with that
// placement and its node. p is nil if there is none.
func withWritablePlacement(parent *api.Blueprint, id string) (b *api.Blueprint, nodeID string, p *api.BlueprintPlacement) {
	for i := 0; parent != nil && i < len(parent.Nodes); i++ {
		if placementInList(parent.Nodes[i].Placements, id, 0) != nil {
			b = new(*parent)
			b.Nodes = slices.Clone(b.Nodes)
			n := &b.Nodes[i]
			n.Placements = slices.Clone(n.Placements)
			return b, n.ID, placementInList(n.Placements, id, 0)
		}
	}
	return nil, "", nil
}

// auditOverdue emits an event for each placement that a new target marks as overdue.
func (f *placementSync) auditOverdue() error {
	for _, c := range f.overdue {
		p := c.next
		d := db.Detail{"module": p.Module, "name": p.Name, "node_id": c.node, "phase": p.Progress.Phase, "since": p.Progress.BeganAt, "reason": p.Progress.Overdue}
		if _, err := f.Audit(actionOverdue, "placement/"+p.ID, d); err != nil {
			return err
		}
	}
	return nil
}

func isOverdue(p *api.BlueprintPlacement) bool {
	return p != nil && p.Progress != nil && p.Progress.Overdue != ""
}
