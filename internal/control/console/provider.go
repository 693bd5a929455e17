package console

import (
	"context"

	"muster.internal/api"
)

func providersPage(r *request) (*page, error) {
	p := accessSection(r, r.button("provider-add").primary())
	providers, err := r.api.Providers(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(empty{Title: "No database providers", Text: "A provider is a PostgreSQL server that gives each node its own login role, so that a lost node's access can be revoked even if the node is unreachable."},
		"Provider", "Kind", "Address", "Added")
	for _, v := range providers {
		t.add(v.Name, text(v.Name), text(v.Kind), mono(v.Address), changedBy(v.AddedAt, v.AddedBy)).withMenu(r.button("provider-rm", "name", v.Name))
	}
	return p.add(newCard("", t)), nil
}

var providerActions = []*action{{
	ID: "provider-add", Label: "Add provider", Permission: api.ActProviderManage,
	Build: func(r *request, d *dialog) error {
		d.Title, d.Text = "Add a PostgreSQL provider", "Its user needs CREATEROLE, pg_signal_backend, and membership WITH ADMIN OPTION in the roles that nodes will be granted."
		n := api.AddProviderRequest{
			Kind: api.ProviderPostgreSQL,
			Name: d.text(field{Name: "name", Label: "Name", Required: true, Help: "Used in templates. Lowercase letters, digits and underscores."}),
			URL:  d.password(field{Name: "url", Label: "URL", Required: true, Help: "postgres://USER:PASSWORD@HOST:PORT/DATABASE"}),
		}
		d.Command, d.Done = command("provider", "add", orPlaceholder(n.Name, "NAME")), "Added provider "+n.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.AddProvider(ctx, n)) }
		return nil
	},
}, {
	ID: "provider-rm", Label: "Remove provider", Permission: api.ActProviderManage, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		d.Subject, d.Text = r.query("name"), "muster deletes its credential for this database. The database is not changed."
		d.Command, d.Done = command("provider", "rm", orPlaceholder(d.Subject, "NAME")), "Removed provider "+d.Subject
		d.Run = func(ctx context.Context) error { return r.api.RemoveProvider(ctx, d.Subject) }
		return nil
	},
}}
