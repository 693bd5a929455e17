package console

import (
	"context"
	"strings"

	"muster.internal/api"
)

func providersPage(r *request) (*page, error) {
	p := accessSection(r, r.button("provider-add").primary())
	providers, err := r.api.Providers(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(empty{Title: "No providers", Text: "A provider is a database, message broker or object store that gives each node its own account, so that a lost node's access can be revoked even if the node is unreachable."},
		"Provider", "Kind", "Address", "Roles", "Added")
	for _, v := range providers {
		t.add(v.Name, text(v.Name), text(v.Kind), mono(v.Address), chips(v.Roles...), changedBy(v.AddedAt, v.AddedBy)).
			withMenu(r.button("provider-set-roles", "name", v.Name), r.button("provider-replace", "name", v.Name), r.button("provider-rm", "name", v.Name))
	}
	return p.add(newCard("", t)), nil
}

func rolesField(d *dialog, current []string) []string {
	return d.words(field{Name: "roles", Label: "Roles", Value: strings.Join(current, " "), Help: "The PostgreSQL roles, RabbitMQ users or IAM groups whose privileges nodes may be granted, separated by spaces. All others are refused."})
}

var providerActions = []*action{{
	ID: "provider-add", Label: "Add provider", Operation: api.OpAddProvider,
	Build: func(r *request, d *dialog) error {
		d.Title, d.Text = "Add a provider", "muster checks that the user in the URL can create and revoke accounts, and names any privilege that is missing."
		var kinds []choice
		var forms []string
		for _, k := range api.ProviderKinds {
			kinds, forms = append(kinds, choice{string(k), string(k)}), append(forms, string(k)+": "+k.URLForm())
		}
		n := api.AddProviderRequest{
			Kind:  api.ProviderKind(d.choose(field{Name: "kind", Label: "Kind", Options: kinds})),
			Name:  d.text(field{Name: "name", Label: "Name", Required: true, Help: "Used in templates. Lowercase letters, digits and underscores."}),
			URL:   d.password(field{Name: "url", Label: "URL", Required: true, Help: strings.Join(forms, ", ")}),
			Roles: rolesField(d, nil),
		}
		args := []string{"secret", "provider", "add", orPlaceholder(n.Name, "NAME"), option("kind", string(n.Kind))}
		for _, role := range n.Roles {
			args = append(args, option("role", role))
		}
		d.Command, d.Done = command(args...), "Added provider "+n.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.AddProvider(ctx, n)) }
		return nil
	},
}, {
	ID: "provider-replace", Label: "Change URL", Operation: api.OpAddProvider,
	Build: func(r *request, d *dialog) error {
		d.Subject, d.Text = r.query("name"), "Use this after the provider's password or servers changed. Its grants stay."
		n := api.AddProviderRequest{Name: d.Subject, Kind: api.ProviderPostgreSQL, Replace: true}
		providers, err := r.api.Providers(r.ctx)
		for _, p := range providers {
			if p.Name == n.Name {
				n.Kind = p.Kind
			}
		}
		n.URL = d.password(field{Name: "url", Label: "URL", Required: true, Help: n.Kind.URLForm()})
		d.Command, d.Done = command("secret", "provider", "add", orPlaceholder(n.Name, "NAME"), "--replace"), "Changed the URL of provider "+n.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.AddProvider(ctx, n)) }
		return err
	},
}, {
	ID: "provider-set-roles", Label: "Edit roles", Operation: api.OpSetProviderRoles,
	Build: func(r *request, d *dialog) error {
		d.Subject, d.Text = r.query("name"), "Live grants of other roles stay until you revoke them."
		providers, err := r.api.Providers(r.ctx)
		var roles []string
		for _, p := range providers {
			if p.Name == d.Subject {
				roles = p.Roles
			}
		}
		roles = append([]string{}, rolesField(d, roles)...)
		d.Command, d.Done = command(append([]string{"secret", "provider", "set-roles", orPlaceholder(d.Subject, "NAME")}, roles...)...), "Set the roles of provider "+d.Subject
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.SetProviderRoles(ctx, d.Subject, api.ProviderRoles{Roles: roles}))
		}
		return err
	},
}, {
	ID: "provider-rm", Label: "Remove provider", Operation: api.OpRemoveProvider, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		d.Subject, d.Text = r.query("name"), "muster deletes its credential for this provider. The provider is not changed."
		d.Command, d.Done = command("secret", "provider", "rm", orPlaceholder(d.Subject, "NAME")), "Removed provider "+d.Subject
		d.Run = func(ctx context.Context) error { return r.api.RemoveProvider(ctx, d.Subject) }
		return nil
	},
}}
