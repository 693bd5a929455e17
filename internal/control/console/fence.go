package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

var confirmOffField = field{
	Name:  "confirm_off",
	Label: "The machine is off and will stay off",
	Help:  "Placements that must not run twice are then replaced at once. If the machine is in fact running, they run twice.",
}

func stepTable(steps []api.ExpungeStep) component {
	t := newTable(empty{}, "Step", "State", "Details")
	for _, s := range steps {
		t.add(
			string(s.Name),
			text(stateLabel(s.Name)),
			labelBadge(display.Step(s.State)),
			text(s.Detail),
		)
	}
	return t
}

func expungeCard(r *request, node api.NodeDetail) component {
	c := newCard("Expunge", stepTable(node.ExpungeSteps))
	if node.Unfenced() {
		return c.withButtons(r.button("node-fence", "id", node.ID))
	}
	return c
}

// fenceActions identify their object by node ID and not by machine, because the machine of an
// expunged node may have been deleted, or may have enrolled again as another node.
var fenceActions = []*action{{
	ID:          "node-fence",
	Label:       "Confirm that it is off",
	Operation:   api.OpFenceNode,
	Destructive: true,
	Build: func(r *request, d *dialog) error {
		n, err := r.api.Node(r.ctx, r.query("id"))
		if err != nil {
			return err
		}
		if !n.Unfenced() {
			d.Blocked = "The node is not waiting to be fenced."
		}
		d.Subject = n.Title()
		d.Submit = "Fence"
		d.Text = "muster has no evidence that this expunged node has stopped. Your assertion is recorded in the audit log."
		off := d.checkbox(confirmOffField, false)
		reason := d.auditReason(true)
		d.Command = command("machine", "fence", n.ID, toggle("confirm-off", true), reason.option())
		d.Done = "Fenced " + n.Title()
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.FenceNode(ctx, n.ID, api.FenceRequest{ConfirmOff: off, Reason: reason.text}))
		}
		return nil
	},
}}
