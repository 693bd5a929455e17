package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

var placementActions = []*action{{
	ID:          "placement-release",
	Label:       "Give up its data",
	Operation:   api.OpReleaseData,
	Reason:      true,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		p, err := r.api.Placement(r.ctx, r.query("id"))
		if err != nil {
			return err
		}
		d.Title = "Give up the data of"
		d.Subject = placementDetailTitle(p)
		d.Submit = "Give up"
		d.Text = "The placement leaves its node although no copy of its data is known, and a replacement starts empty. " +
			"Nothing is erased."
		if p.Target != nil && p.Target.HasEnded() {
			d.Text = "The data is no longer listed or protected. Nothing is erased, so a new placement on that node may find it."
		}
		d.Details = []component{properties{{"Module", moduleLink(p.Module)}, {"Node", nodeLink(p.NodeID, p.Hostname)}}}
		d.Revision = string(p.State)
		d.namedConfirmation("abandon-"+p.Module, "module's name", p.Module)
		d.Command = command("module", "release", p.ID)
		d.Done = "Gave up the data of " + placementDetailTitle(p)
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.ReleaseData(ctx, p.Module, api.ReleaseDataRequest{Placement: p.ID}))
		}
		return nil
	},
}, {
	ID:        "placement-move",
	Label:     "Move",
	Operation: api.OpMovePlacement,
	Reason:    true,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		d.Text = "The planner replaces this replica with one on the node that is best for its module's spread, " +
			"within the disruption budget. A guest is migrated live."
		return buildPlacementRequest(r, d, api.RequestMove, false, func(ctx context.Context, id string) (api.PlacementDetail, error) {
			return r.api.MovePlacement(ctx, id, api.MoveRequest{})
		})
	},
}, {
	ID:        "placement-move-cancel",
	Label:     "Cancel move",
	Operation: api.OpMovePlacement,
	Build: func(r *request, d *dialog) error {
		d.Text = "The replica stays on its node, unless it has already left."
		return buildPlacementRequest(r, d, api.RequestMove, true, func(ctx context.Context, id string) (api.PlacementDetail, error) {
			return r.api.MovePlacement(ctx, id, api.MoveRequest{Cancel: true})
		})
	},
}, {
	ID:        "placement-restart",
	Label:     "Restart",
	Operation: api.OpRestartPlacement,
	Reason:    true,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		d.Text = "Its services, containers or guest restart on their node, once the disruption budget allows it."
		return buildPlacementRequest(r, d, api.RequestRestart, false, func(ctx context.Context, id string) (api.PlacementDetail, error) {
			return r.api.RestartPlacement(ctx, id, api.RestartRequest{})
		})
	},
}, {
	ID:        "placement-restart-cancel",
	Label:     "Cancel restart",
	Operation: api.OpRestartPlacement,
	Build: func(r *request, d *dialog) error {
		d.Text = "The placement keeps running, unless its restart has begun."
		return buildPlacementRequest(r, d, api.RequestRestart, true, func(ctx context.Context, id string) (api.PlacementDetail, error) {
			return r.api.RestartPlacement(ctx, id, api.RestartRequest{Cancel: true})
		})
	},
}, {
	ID:        "guest-stop",
	Label:     "Stop",
	Operation: api.OpStopGuest,
	Reason:    true,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		d.Text = "The guest is shut down once the disruption budget allows it, and stays stopped until it is started. " +
			"It keeps its disks and its capacity."
		return buildPlacementRequest(r, d, api.RequestStop, false, r.api.StopGuest)
	},
}, {
	ID:        "guest-start",
	Label:     "Start",
	Operation: api.OpStartGuest,
	Build: func(r *request, d *dialog) error {
		d.Text = "The guest boots on its node, unless that is drained."
		return buildPlacementRequest(r, d, api.RequestStart, false, r.api.StartGuest)
	},
}}

// buildPlacementRequest completes a dialog that asks to move, restart, stop or start a placement. If
// cancel is true, the dialog cancels such a request. send calls the API with the placement's ID.
func buildPlacementRequest(
	r *request,
	d *dialog,
	what api.PlacementRequest,
	cancel bool,
	send func(ctx context.Context, id string) (api.PlacementDetail, error),
) error {
	p, err := r.api.Placement(r.ctx, r.query("id"))
	if err != nil {
		return err
	}
	d.Subject = placementDetailTitle(p)
	d.Command = command("module", string(what), p.ID)
	d.Done = "Requested the " + string(what) + " of " + placementDetailTitle(p)
	if cancel {
		d.Command = command("module", string(what), p.ID, "--cancel")
		d.Done = "Canceled the " + string(what) + " of " + placementDetailTitle(p)
	}
	d.Run = func(ctx context.Context) error { return errorOf(send(ctx, p.ID)) }
	return nil
}

// placementButtons returns the buttons for the requests that fit a placement's state.
func placementButtons(r *request, d api.PlacementDetail) (all []button) {
	add := func(offered bool, action string) {
		if offered {
			all = append(all, r.button(action, "id", d.ID))
		}
	}
	p := orZero(d.Target)
	stopped := orZero(d.Guest).Stopped
	runs := p.Declared() && !stopped
	isGuest := d.Guest != nil && !p.HasEnded()
	isReplica := p.Number > 0
	canMove := isReplica || isGuest
	add(isGuest && stopped, "guest-start")
	add(isGuest && !stopped, "guest-stop")
	add(runs && !p.RestartRequested, "placement-restart")
	add(runs && p.RestartRequested, "placement-restart-cancel")
	add(runs && !p.MoveRequested && canMove, "placement-move")
	add(runs && p.MoveRequested, "placement-move-cancel")
	return all
}

// leftBehindNotices returns a notice for each placement that has left data behind on a node. Beyond
// maxNotices, one more notice counts the rest.
func leftBehindNotices(r *request, all []api.PlacementData) (notices []component) {
	const maxNotices = 10
	for _, d := range all[:min(len(all), maxNotices)] {
		n := notice{Tone: display.Warning, Text: d.Summary() + "."}
		if d.Reported { // it has no placement for the dialog to show
			n.Text += " To release it, run muster " + api.ReleaseCommand(d.Placement) + "."
		} else {
			n.Buttons = []button{r.button("placement-release", "id", d.Placement)}
		}
		notices = append(notices, n)
	}
	if more := len(all) - maxNotices; more > 0 {
		notices = append(notices, notice{
			Tone: display.Warning,
			Text: "Data was also left by " + api.Count(more, "other placement") + ".",
		})
	}
	return notices
}
