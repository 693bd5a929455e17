package console

import (
	"context"
	"slices"

	"muster.internal/api"
)

var sharedKinds = []choice{
	{string(api.SharedMAC), "MAC address"},
	{string(api.SharedSerial), "Serial number"},
	{string(api.SharedUUID), "UUID"},
}

func sharedIdentitiesPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("shared-add").primary()).add(
		paragraph("Some identifiers are not unique: a UUID that a vendor puts on every board, a placeholder serial number, "+
			"or the MAC address of a shared dongle. muster ignores these when it identifies a machine."),
		r.filters(field{Name: "kind", Label: "Kind", Placeholder: "Any kind", Options: sharedKinds}),
	)
	shared, err := r.api.SharedIdentities(r.ctx, api.SharedIdentityFilter{
		Paging: r.paging(),
		Kind:   api.SharedKind(r.query("kind")),
	})
	if err != nil {
		return p, err
	}
	t := newTable(empty{Title: "No shared identities"}, "Value", "Kind", "Vendor", "Comment", "Added")
	for _, s := range shared.Items {
		kind, added := text(s.Kind), text("Built in")
		if i := slices.IndexFunc(sharedKinds, func(c choice) bool { return c.Value == string(s.Kind) }); i >= 0 {
			kind = text(sharedKinds[i].Label)
		}
		if !s.Builtin {
			added = changedBy(orZero(s.AddedAt), s.AddedBy)
		}
		row := t.add(string(s.Kind)+" "+s.Value, mono(s.Value), kind, text(s.Vendor), text(s.Comment), added)
		if !s.Builtin {
			row.withMenu(r.button("shared-rm", "kind", string(s.Kind), "value", s.Value))
		}
	}
	return p.add(newCard("", t.paginate(r, shared.Next))), nil
}

var sharedIdentityActions = []*action{{
	ID:        "shared-add",
	Label:     "Add shared identity",
	Operation: api.OpAddSharedIdentity,
	Build: func(r *request, d *dialog) error {
		d.Submit = "Add"
		d.Text = "This value will no longer identify a machine."
		s := api.SharedIdentity{
			Kind: api.SharedKind(d.choose(field{Name: "kind", Label: "Kind", Options: sharedKinds})),
			Value: d.text(field{
				Name:     "value",
				Label:    "Value",
				Required: true,
				Help:     "A MAC address may be a prefix, such as 00:50:b6.",
			}),
			Vendor:  d.text(field{Name: "vendor", Label: "Vendor"}),
			Comment: d.text(field{Name: "comment", Label: "Comment", Placeholder: "Where it was seen"}),
		}
		d.Command = command("machine", "identity", "shared", "add", string(s.Kind),
			orPlaceholder(s.Value, "VALUE"), option("vendor", s.Vendor), option("comment", s.Comment))
		d.Done = "Marked " + s.Value + " as shared"
		d.Run = func(ctx context.Context) error { return errorOf(r.api.AddSharedIdentity(ctx, s)) }
		return nil
	},
}, {
	ID:          "shared-rm",
	Label:       "Remove",
	Operation:   api.OpRemoveSharedIdentity,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("value")
		d.Text = "This value identifies a machine again. Machines that share it will be in conflict."
		d.Command = command("machine", "identity", "shared", "rm", r.query("kind"), d.Subject)
		d.Done = "Removed " + d.Subject
		d.Run = func(ctx context.Context) error {
			return r.api.RemoveSharedIdentity(ctx, api.SharedKind(r.query("kind")), d.Subject)
		}
		return nil
	},
}}
