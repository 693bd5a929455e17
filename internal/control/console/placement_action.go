package console

import (
	"context"

	"muster.internal/api"
)

var moveActions = []*action{{
	ID: "placement-move", Label: "Move", Permission: api.ActPlanChange,
	Build: func(r *request, d *dialog) error { return buildPlacementMove(r, d, api.MoveRequest{}) },
}, {
	ID: "placement-move-cancel", Label: "Cancel move", Permission: api.ActPlanChange,
	Build: func(r *request, d *dialog) error { return buildPlacementMove(r, d, api.MoveRequest{Cancel: true}) },
}}

func buildPlacementMove(r *request, d *dialog, req api.MoveRequest) error {
	p, err := r.api.Placement(r.ctx, r.query("id"))
	if err != nil {
		return err
	}
	d.Subject = p.Name
	d.Text = "The planner replaces this replica with one on the node that is best for its module's spread, within the disruption budget."
	d.Command, d.Done = command("placement", "move", p.ID), "Requested the move of "+p.Name
	if req.Cancel {
		d.Text = "The replica stays on its node, unless it has already left."
		d.Command, d.Done = command("placement", "move", p.ID, "--cancel"), "Canceled the move of "+p.Name
	}
	d.Run = func(ctx context.Context) error { return errorOf(r.api.MovePlacement(ctx, p.ID, req)) }
	return nil
}
