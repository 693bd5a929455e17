package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

var placementActions = []*action{{
	ID: "placement-release", Label: "Give up its data", Operation: api.OpReleaseData, Reason: true, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		p, err := r.api.Placement(r.ctx, r.query("id"))
		if err != nil {
			return err
		}
		d.Title, d.Subject, d.Submit = "Give up the data of", p.Name, "Give up"
		d.Text = "The placement leaves its node although no copy of its data is known, and a replacement starts empty. Nothing is erased."
		if p.Target != nil && p.Target.HasEnded() {
			d.Text = "The data is no longer listed or protected. Nothing is erased, so a new placement on that node may find it."
		}
		d.Details = []component{properties{{"Module", moduleLink(p.Module)}, {"Node", nodeLink(p.NodeID, p.Hostname)}}}
		d.Revision = string(p.State)
		d.namedConfirmation("abandon-"+p.Module, "module's name", p.Module)
		d.Command, d.Done = command("module", "release", p.ID), "Gave up the data of "+p.Name
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.ReleaseData(ctx, p.Module, api.ReleaseDataRequest{Placement: p.ID}))
		}
		return nil
	},
}, {
	ID: "placement-move", Label: "Move", Operation: api.OpMovePlacement,
	Build: func(r *request, d *dialog) error { return buildPlacementMove(r, d, api.MoveRequest{}) },
}, {
	ID: "placement-move-cancel", Label: "Cancel move", Operation: api.OpMovePlacement,
	Build: func(r *request, d *dialog) error { return buildPlacementMove(r, d, api.MoveRequest{Cancel: true}) },
}}

func buildPlacementMove(r *request, d *dialog, req api.MoveRequest) error {
	p, err := r.api.Placement(r.ctx, r.query("id"))
	if err != nil {
		return err
	}
	d.Subject = p.Name
	d.Text = "The planner replaces this replica with one on the node that is best for its module's spread, within the disruption budget."
	d.Command, d.Done = command("module", "move", p.ID), "Requested the move of "+p.Name
	if req.Cancel {
		d.Text = "The replica stays on its node, unless it has already left."
		d.Command, d.Done = command("module", "move", p.ID, "--cancel"), "Canceled the move of "+p.Name
	}
	d.Run = func(ctx context.Context) error { return errorOf(r.api.MovePlacement(ctx, p.ID, req)) }
	return nil
}

// leftBehindNotices returns a notice for each of the first placements that have left data behind.
func leftBehindNotices(r *request, all []api.PlacementData) (notices []component) {
	const maxNotices = 10
	for _, d := range all[:min(len(all), maxNotices)] {
		notices = append(notices, notice{Tone: display.Warning, Text: d.Summary() + ".", Buttons: []button{r.button("placement-release", "id", d.Placement)}})
	}
	if more := len(all) - maxNotices; more > 0 {
		notices = append(notices, notice{Tone: display.Warning, Text: "Data was also left by " + api.Count(more, "other placement") + "."})
	}
	return notices
}
