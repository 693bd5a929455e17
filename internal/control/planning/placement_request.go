package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// actionOverdue is the audit action for a placement that has missed the deadline of its current phase.
const actionOverdue = "overdue"

// requests describes each kind of request for a placement: its audit action, the phrase for the reason of
// the new blueprint, and whether it cancels an earlier request.
var requests = map[api.PlacementRequest]struct {
	action, phrase string
	cancels        bool
}{
	api.RequestMove:          {"request_move", "asked to move", false},
	api.RequestCancelMove:    {"request_move", "canceled the move of", true},
	api.RequestRestart:       {"request_restart", "asked to restart", false},
	api.RequestCancelRestart: {"request_restart", "canceled the restart of", true},
	api.RequestStop:          {"stop_guest", "asked to stop", false},
	api.RequestStart:         {"start_guest", "asked to start", false},
}

func (op Operations) MovePlacement(ctx context.Context, id string, r api.MoveRequest) (api.PlacementDetail, error) {
	if r.Cancel {
		return op.request(ctx, id, api.RequestCancelMove)
	}
	return op.request(ctx, id, api.RequestMove)
}

func (op Operations) RestartPlacement(ctx context.Context, id string, r api.RestartRequest) (api.PlacementDetail, error) {
	if r.Cancel {
		return op.request(ctx, id, api.RequestCancelRestart)
	}
	return op.request(ctx, id, api.RequestRestart)
}

func (op Operations) StopGuest(ctx context.Context, id string) (api.PlacementDetail, error) {
	return op.request(ctx, id, api.RequestStop)
}

func (op Operations) StartGuest(ctx context.Context, id string) (api.PlacementDetail, error) {
	return op.request(ctx, id, api.RequestStart)
}

// request records an operator's request for a placement in a new target blueprint. The planner carries
// the request out later. Repeating a request changes nothing.
func (op Operations) request(ctx context.Context, id string, what api.PlacementRequest) (api.PlacementDetail, error) {
	// Let a dry run preview the effect of a request that interrupts the placement.
	if !requests[what].cancels && what != api.RequestStart {
		core.Assume(ctx, planner.WhatIf{Request: what, Placements: []string{id}})
	}
	err := op.Write(ctx, "recording a request for a placement", op.Now(), op.by, func(t *store.Tx) error {
		prev, parent, err := op.FindTargetBlueprint(t)
		if err != nil {
			return err
		}
		r, err := blueprint.RecordRequest(parent, id, what)
		if err != nil {
			return err
		}
		if !r.Changed {
			return nil
		}
		return op.saveRequests(t, prev, parent, what, r.Placement.Name, r)
	})
	if err != nil {
		return api.PlacementDetail{}, err
	}
	return op.Views(op.by).Placement(ctx, id)
}

// RestartModule requests a restart of each of a module's placements, or cancels those requests. The planner
// carries them out within the disruption budget.
func (op Operations) RestartModule(ctx context.Context, name string, r api.RestartRequest) (result api.ModuleRestart, err error) {
	what := api.RequestRestart
	if r.Cancel {
		what = api.RequestCancelRestart
	}
	err = op.Write(ctx, "recording the restart of a module", op.Now(), op.by, func(t *store.Tx) error {
		prev, parent, err := op.FindTargetBlueprint(t)
		if err != nil {
			return err
		}
		restart, err := blueprint.RecordModuleRestart(parent, name, r.Cancel)
		if err != nil {
			return err
		}
		result = restart.Result
		if !r.Cancel {
			// Let a dry run preview the effect of the restarts.
			assumed := planner.WhatIf{Request: what}
			for _, p := range result.Placements {
				assumed.Placements = append(assumed.Placements, p.ID)
			}
			core.Assume(ctx, assumed)
		}
		if len(restart.Changed) == 0 {
			return nil
		}
		return op.saveRequests(t, prev, parent, what, "module "+name, restart.Changed...)
	})
	return result, err
}

// saveRequests audits an operator's requests for placements. All of them are recorded in the same new
// blueprint, which it stores as the target in place of parent. The argument subject names the placement or
// module in the new blueprint's Reason.
func (s *Service) saveRequests(
	t *store.Tx, prev api.BlueprintTarget, parent *api.Blueprint,
	what api.PlacementRequest, subject string, all ...blueprint.Request,
) error {
	id, err := s.newBlueprintID(t.Now)
	if err != nil {
		return err
	}
	b, kind := all[0].Blueprint, requests[what]
	phrase := t.Caller.String() + " " + kind.phrase + " "
	b.ID, b.Parent = id, prev.ID
	b.CreatedAt, b.Reason = t.Now, phrase+subject
	report := api.PlanReport{Parent: b.Parent, Blueprint: b.ID}
	for _, r := range all {
		p := r.Placement
		report.Done = append(report.Done, api.PlanLine{Node: r.Node, Module: p.Module, Placement: p.ID, Text: phrase + p.Name})
		d := db.Detail{"module": p.Module, "name": p.Name, "node_id": r.Node}
		if kind.cancels {
			d["cancel"] = true
		}
		if _, err := t.Audit(kind.action, "placement/"+p.ID, d); err != nil {
			return err
		}
	}
	encoded, err := encodeBlueprint(t, parent, b, report)
	if err != nil {
		return err
	}
	_, err = replaceTarget(t, prev, parent, encoded)
	return err
}

// auditOverdue writes an audit entry for each placement that the new target blueprint marks as having
// missed the deadline of its current phase.
func (f *placementSync) auditOverdue() error {
	for _, c := range f.overdue {
		p := c.next
		d := db.Detail{
			"module": p.Module, "name": p.Name, "node_id": c.node,
			"phase": p.Progress.Phase, "since": p.Progress.BeganAt, "reason": p.Progress.Overdue,
		}
		if _, err := f.Audit(actionOverdue, "placement/"+p.ID, d); err != nil {
			return err
		}
	}
	return nil
}

func isOverdue(p *api.BlueprintPlacement) bool {
	return p != nil && p.Progress != nil && p.Progress.Overdue != ""
}
