package console

import (
	"context"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/display"
)

func secretsPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("secret-set").primary())
	p.add(r.filters(field{Name: "search", Label: "Search", Placeholder: "Search by name"}))
	secrets, err := r.api.Secrets(r.ctx, api.SecretFilter{Paging: r.paging(), Search: r.query("search")})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No secrets",
			Text: "A secret is stored encrypted and is never shown. " +
				"The template of a secret file refers to it as " + secretReference("NAME") + ".",
		}, "search"),
		"Secret", "Version", "Modules", "Nodes", "Set",
	)
	for _, s := range secrets.Items {
		modules, nodes := text(strings.Join(s.Modules, ", ")), number(len(s.Nodes))
		if len(s.Modules) == 1 {
			modules = moduleLink(s.Modules[0])
		}
		if s.MoreNodes {
			nodes.Text = "More than " + nodes.Text
		}
		if len(s.Unreached) > 0 {
			nodes.Warning = fmt.Sprint(len(s.Unreached), " cannot receive a new value")
		}
		version := number(s.Version)
		if s.Exposed != nil {
			version.Warning = "Exposed to " + api.JoinNames(s.Exposed.Nodes)
		}
		t.add(s.Name, mono(s.Name), version, modules, nodes, changedBy(s.SetAt, s.SetBy)).withMenu(
			r.button("secret-set", "name", s.Name).labeled("Change value"),
			r.button("secret-rm", "name", s.Name).disabledIf(len(s.Nodes)+len(s.Modules) > 0, "A node or module uses this secret."),
		)
	}
	return p.add(newCard("", t.paginate(r, secrets.Next))), nil
}

func secretReference(name string) string { return "{{ " + resource.SecretPrefix + name + " }}" }

var secretActions = []*action{
	{
		ID:        "secret-set",
		Label:     "Add secret",
		Operation: api.OpSetSecret,
		Reason:    true,
		DryRun:    true,
		Build:     buildSecretSet,
	},
	{
		ID:          "secret-rm",
		Label:       "Remove secret",
		Operation:   api.OpRemoveSecret,
		Destructive: true,
		DryRun:      true,
		Build: func(r *request, d *dialog) error {
			d.Subject = r.query("name")
			d.Text = "Its value cannot be recovered."
			d.Command = command("secret", "rm", orPlaceholder(d.Subject, "NAME"))
			d.Done = "Removed secret " + d.Subject
			d.Run = func(ctx context.Context) error { return r.api.RemoveSecret(ctx, d.Subject) }
			return nil
		},
	},
}

func buildSecretSet(r *request, d *dialog) error {
	name := r.query("name")
	d.Submit = "Save"
	if name != "" {
		d.Title = "Change the value of"
		d.Subject = name
		d.Text = "If the new value restarts a module's placements, a rollout updates them within the disruption budget. " +
			"All other uses receive it at once."
	} else {
		name = d.text(field{
			Name:     "name",
			Label:    "Name",
			Required: true,
			Help:     "Lowercase letters, digits and underscores.",
		})
		if resource.IsSecretName(name) {
			existing, err := r.api.Secrets(r.ctx, api.SecretFilter{Name: name})
			if err != nil {
				return err
			}
			if len(existing.Items) > 0 {
				d.reject("a secret with this name exists; change its value instead")
			}
		}
	}
	v := api.SecretValue{Value: d.secretText(field{
		Name:     "value",
		Label:    "Value",
		Required: true,
		Help:     "Text of at most 64 KiB. A single line is stored without its line ending.",
	})}
	if line, rest, ended := strings.Cut(v.Value, "\n"); ended && rest == "" {
		v.Value = line
	}
	d.Command = command("secret", "set", orPlaceholder(name, "NAME"))
	d.Run = func(ctx context.Context) error {
		if api.IsDryRun(ctx) {
			// A dry run only previews which nodes and modules are affected. That does not depend on the
			// value, which the operator may not have typed yet, so a placeholder is sent.
			return errorOf(r.api.SetSecret(ctx, name, api.SecretValue{Value: "dry run"}))
		}
		if err := v.Validate(name); err != nil {
			return err
		}
		s, err := r.api.SetSecret(ctx, name, v)
		d.Done = fmt.Sprintf("Saved version %d. Templates refer to it as %s", s.Version, secretReference(name))
		if len(s.Unreached) > 0 {
			t := newTable(empty{}, "Node")
			for _, id := range s.Unreached[:min(len(s.Unreached), pageSize)] {
				t.add(id, nodeLink(id, ""))
			}
			d.Result = []component{
				notice{
					Tone: display.Warning,
					Text: "The value was saved, but did not reach " + api.Count(len(s.Unreached), "node") + ".",
				},
				newCard("", t),
			}
		}
		return err
	}
	return nil
}
