package console

import (
	"context"
	"fmt"

	"muster.internal/api"
)

func masterKeyCard(r *request) (card, error) {
	s, err := r.api.MasterKey(r.ctx)
	t := newTable(empty{Title: "No node has the master key", Text: "The module musterd runs only on nodes that an admin allows, on each machine's page."}, "Node", "State", "Database login", "Changed", "By")
	for _, h := range s.Holders {
		state := text(sentenceCase(string(h.State)))
		if h.Exposed {
			state = state.withDetail("left with the key; rotate it")
		}
		row := t.add(h.NodeID, nodeLink(h.NodeID, h.Node), state, mono(h.Login), at(h.ChangedAt), text(h.ChangedBy))
		if h.State == api.HolderAllowed || h.State == api.HolderInstalled {
			row.withMenu(r.button("master-key-deny", "id", h.NodeID))
		}
	}
	return newCard(fmt.Sprintf("Master key %.8s", s.Fingerprint), t).withButtons(r.button("master-key-rotate")), err
}

var allowMasterKeyAction = machineAction{
	action:  action{ID: "master-key-allow", Label: "Allow master key", Operation: api.OpAllowKeyHolder, Destructive: true, DryRun: true},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Title, d.Submit = "Give the master key to", "Allow"
		d.Text = "The module musterd can then run on this node. Whoever is root on it can read every secret and control the fleet."
		d.Command, d.Done = command("admin", "master-key", "allow", m.NodeID), "Allowed "+m.Name+" to receive the master key"
		d.Run = func(ctx context.Context) error { return errorOf(r.api.AllowKeyHolder(ctx, m.NodeID)) }
		return nil
	},
}

var masterKeyActions = []*action{{
	ID: "master-key-deny", Label: "Deny master key", Operation: api.OpDenyKeyHolder,
	Build: func(r *request, d *dialog) error {
		n, err := r.api.Node(r.ctx, r.query("id"))
		if err != nil {
			return err
		}
		d.Subject, d.Text = n.Title(), "The node's musterd replica runs until another allowed node has replaced it. Its database login is then revoked, and the key needs a rotation."
		d.Command, d.Done = command("admin", "master-key", "deny", n.ID), "Denied the master key to "+n.Title()
		d.Run = func(ctx context.Context) error { return errorOf(r.api.DenyKeyHolder(ctx, n.ID)) }
		return nil
	},
}, {
	ID: "master-key-rotate", Label: "Rotate master key", Operation: api.OpRotateMasterKey,
	Build: func(r *request, d *dialog) error {
		d.Text = "Every running musterd replica gets a new key, and the database is encrypted with it. Your copies of master.key become useless, so take a backup afterwards."
		d.Command, d.Done = command("admin", "master-key", "rotate"), "Rotated the master key"
		d.Run = func(ctx context.Context) error { return errorOf(r.api.RotateMasterKey(ctx)) }
		return nil
	},
}}
