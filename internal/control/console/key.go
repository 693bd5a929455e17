package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func keysPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("key-create").primary()).add(r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Search by ID or comment"},
		field{Name: "scope", Label: "Scope", Placeholder: "Any scope but agent", Options: literalChoices(api.Scopes...)},
	))
	scope := api.Scope(r.query("scope"))
	keys, err := r.api.Keys(r.ctx, api.KeyFilter{
		Paging:        r.paging(),
		Search:        r.query("search"),
		Scope:         scope,
		ExcludeAgents: scope == "",
	})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No API keys",
			Text:  "API keys are for programs, such as booters and your automation. People sign in as operators.",
		}, "search", "scope"),
		"Key", "Scope", "Machine", "Created", "Last used", "Expires",
	)
	for _, k := range keys.Items {
		name := mono(k.ID).withDetail(k.Comment)
		if until := orZero(k.OldUntil); until.After(r.now) {
			name.Detail = joinNonEmpty(k.Comment, "the old secret expires "+relativeTime(until, r.now))
		}
		on := func(actionID string) button {
			return r.button(actionID, "id", k.ID).
				disabledIf(k.Scope == api.ScopeAgent, "An agent's key is managed on its machine's page.")
		}
		t.add(
			k.ID,
			name,
			chips(string(k.Scope)),
			link(k.ServerUUID, href("/machines", k.ServerUUID)),
			changedBy(k.CreatedAt, k.CreatedBy),
			atOrNever(k.LastUsed),
			keyExpiry(r, k),
		).withMenu(on("key-rotate"), on("key-revoke"))
	}
	if scope != api.ScopeAgent {
		t.removeColumn("Machine")
	}
	return p.add(newCard("", t.paginate(r, keys.Next))), nil
}

func keyExpiry(r *request, k api.APIKey) value {
	v := atOrNever(k.ExpiresAt)
	switch display.KeyExpiry(k, r.now) {
	case display.Danger:
		v.Warning = "Expired"
	case display.Warning:
		v.Warning = "Expires soon"
	}
	return v
}

// keySubject makes d describe the API key whose ID is in the URL parameter "id", or fails if there is
// no such key. The dialog must check that the key exists, because the API reports success for
// revoking an unknown key.
func keySubject(d *dialog) error {
	r := d.request
	d.Subject = r.query("id")
	for k, err := range api.Each(r.ctx, r.api.Keys, api.KeyFilter{Search: d.Subject}) {
		if err != nil {
			return err
		}
		if k.ID == d.Subject {
			d.Details = []component{facts{
				{"Scope", text(k.Scope)},
				{"Comment", text(k.Comment)},
				{"Created by", text(actorName(k.CreatedBy))},
			}}
			return nil
		}
	}
	return api.Problemf(api.CodeNotFound, "no key has this ID; it may already be revoked")
}

var keyActions = []*action{{
	ID:        "key-create",
	Label:     "Create API key",
	Operation: api.OpCreateKey,
	Build: func(r *request, d *dialog) error {
		n := api.CreateKeyRequest{
			Scope: api.Scope(d.choose(field{
				Name:  "scope",
				Label: "Scope",
				Help:  "No key can admit or expunge a machine, choose what it boots, or manage keys.",
				Options: []choice{
					{string(api.ScopeReadOnly), "read_only: dashboards and inventories"},
					{string(api.ScopeMetrics), "metrics: Prometheus"},
					{string(api.ScopeClaims), "claims: a scheduler that claims nodes"},
					{string(api.ScopeDeploy), "deploy: CI that applies modules; root on all nodes"},
					{string(api.ScopeFull), "full: all that a key may do; root on all nodes"},
					{string(api.ScopeAuditOnly), "audit_only: reading the audit log"},
				},
			})),
			Comment: d.text(field{Name: "comment", Label: "Comment", Placeholder: "What it is for"}),
			ExpiresIn: d.duration(field{
				Name:        "expires_in_seconds",
				Label:       "Expires after",
				Placeholder: "Never",
				Help:        "Such as 12h or 90d.",
			}),
		}
		d.Command = command("auth", "key", "create", option("scope", n.Scope), option("comment", n.Comment),
			option("expires", formatSeconds(n.ExpiresIn)))
		d.Run = func(ctx context.Context) error {
			k, err := r.api.CreateKey(ctx, n)
			d.Done = "Created key " + k.ID
			d.Result = shownOnce("API key", k.Secret, "")
			return err
		}
		return nil
	},
}, {
	ID:        "key-rotate",
	Label:     "Rotate key",
	Operation: api.OpRotateKey,
	Build: func(r *request, d *dialog) error {
		if err := keySubject(d); err != nil {
			return err
		}
		d.Text = "The key gets a new secret. Its ID, scope and expiry do not change."
		overlap := d.duration(field{
			Name:  "overlap_seconds",
			Label: "Keep the old secret valid for",
			Help:  "Such as 10m, and at most 7d. If you leave it empty, the old secret stops working at once.",
		})
		d.Command = command("auth", "key", "rotate", d.Subject, option("overlap", formatSeconds(overlap)))
		d.Done = "Rotated key " + d.Subject
		d.Run = func(ctx context.Context) error {
			k, err := r.api.RotateKey(ctx, d.Subject, api.KeyRotation{Overlap: overlap})
			old := "The old secret no longer works."
			if k.OldUntil != nil {
				old = "The old secret expires " + relativeTime(*k.OldUntil, r.now) + "."
			}
			d.Result = shownOnce("API key", k.Secret, old)
			return err
		}
		return nil
	},
}, {
	ID:          "key-revoke",
	Label:       "Revoke key",
	Operation:   api.OpRevokeKey,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		if err := keySubject(d); err != nil {
			return err
		}
		d.Text = "Programs that use this key lose access at once, and a booter that has it is removed. This cannot be undone."
		d.Command = command("auth", "key", "revoke", d.Subject)
		d.Done = "Revoked key " + d.Subject
		d.Run = func(ctx context.Context) error { return r.api.RevokeKey(ctx, d.Subject) }
		return nil
	},
}}
