package console

import (
	"context"
	"slices"

	"muster.internal/api"
)

func grantsCard(r *request, m api.MachineDetail) (card, error) {
	grants, err := r.api.NodeGrants(r.ctx, m.NodeID)
	t := newTable(empty{Title: "The node has no credentials"}, "Provider", "Name", "Member of", "State", "Changed")
	for _, g := range grants {
		row := t.add(g.Provider+" "+g.Name, text(g.Provider), mono(g.Name), text(g.MemberOf), badge(g.State).withDetail(g.Error), at(g.ChangedAt))
		if slices.Contains(api.ProviderKinds, g.Kind) && (g.State == api.GrantLive || g.State == api.GrantPending) {
			row.withMenu(machineButton(r, "node-revoke", m.MachineView, "provider", g.Provider))
		}
	}
	return newCard("Credentials", t).withButtons(machineButton(r, "node-grant", m.MachineView), machineButton(r, "master-key-allow", m.MachineView)), err
}

var grantActions = []machineAction{{
	action:  action{ID: "node-grant", Label: "Grant access", Operation: api.OpGrantNode},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		providers, err := r.api.Providers(r.ctx)
		if err != nil {
			return err
		}
		if len(providers) == 0 {
			d.Blocked = "No provider has been added. Add one under Access."
			return nil
		}
		var options []choice
		for _, p := range providers {
			options = append(options, choice{p.Name, joinNonEmpty(p.Name, p.Address)})
		}
		d.Title, d.Submit, d.Text = "Grant access to", "Grant", "The node gets its own account, which its secret files can use in templates."
		g := api.CreateGrantRequest{
			Provider: d.choose(field{Name: "provider", Label: "Provider", Options: options}),
			MemberOf: d.text(field{Name: "member_of", Label: "Role to inherit from", Required: true, Help: "One of the roles that the provider offers."}),
		}
		d.Command, d.Done = command("machine", "credential", "grant", m.NodeID, g.Provider, orPlaceholder(g.MemberOf, "ROLE")), "Requested a role for "+m.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.GrantNode(ctx, m.NodeID, g)) }
		return nil
	},
}, {
	action:  action{ID: "node-revoke", Label: "Revoke access", Operation: api.OpRevokeGrant, Reason: true, Destructive: true, DryRun: true},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		provider := r.query("provider")
		d.Title, d.Text = "Revoke the access of", "The node's connections to "+provider+" are closed at once, outside the disruption budget."
		d.Command, d.Done = command("machine", "credential", "revoke", m.NodeID, orPlaceholder(provider, "PROVIDER")), "Started to revoke the access of "+m.Name
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.RevokeGrant(ctx, m.NodeID, provider, d.confirmedModules(ctx)...))
		}
		return nil
	},
}}
