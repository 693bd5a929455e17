package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func operatorsPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("operator-create").primary())
	operators, err := r.api.Operators(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(empty{}, "Operator", "Role", "Nodes", "Created", "Last sign-in")
	for _, o := range operators {
		t.add(
			o.Name,
			text(o.Name),
			badge(o.Role),
			text(cmp.Or(o.Selector, "All")),
			at(o.CreatedAt),
			at(orZero(o.LastLogin)),
		).withMenu(
			r.button("operator-set", "name", o.Name).
				disabledIf(api.IsSSOOperator(o.Name), "The identity provider manages this operator's role and password."),
			r.button("operator-rm", "name", o.Name),
		)
	}
	return p.add(newCard("", t)), nil
}

var passwordHelp = fmt.Sprintf("%d to %d characters.", api.MinPasswordBytes, api.MaxPasswordBytes)

const (
	roleHelp = "A viewer changes nothing. A maintainer also reads logs, drains and reboots. " +
		"An admin can erase disks and run anything on any node."
)

// limitField adds to the dialog the field for the label selector that limits an operator to some nodes,
// and returns the field's value. It adds a warning if the selector matches no node.
func (d *dialog) limitField(initial string) string {
	selector := d.text(field{
		Name:        "selector",
		Label:       "Limit to nodes with these labels",
		Value:       initial,
		Placeholder: "team=storage",
		Help:        "For a viewer or maintainer. Leave it empty for the whole fleet.",
	})
	list := func(f api.NodeFilter) (api.Page[api.Node], error) { return d.request.api.Nodes(d.request.ctx, f) }
	if warning := explain.UnmatchedLimit(selector, list); warning != "" {
		d.Preview = append(d.Preview, notice{Tone: display.Warning, Text: sentence(warning)})
	}
	return selector
}

// listAccess adds a list of access that an operator created to the dialog's consequences, unless it is empty.
func (d *dialog) listAccess(tone display.Severity, title string, all []api.CreatedAccess) {
	if len(all) == 0 {
		return
	}
	list := notice{Tone: tone, Title: title}
	for _, access := range all {
		list.Items = append(list.Items, access.String())
	}
	d.Consequences = append(d.Consequences, list)
}

var operatorActions = []*action{{
	ID:        "operator-create",
	Label:     "Create operator",
	Operation: api.OpCreateOperator,
	Build: func(r *request, d *dialog) error {
		n := api.CreateOperatorRequest{
			Name: d.text(field{Name: "name", Label: "Name", Required: true}),
			Role: api.Role(d.choose(field{
				Name:    "role",
				Label:   "Role",
				Options: choicesOf(api.Viewer, api.Maintainer, api.Admin),
				Help:    roleHelp,
			})),
			Selector: d.limitField(""),
			Password: d.password(field{Name: "password", Label: "Password", Required: true, Help: passwordHelp}),
		}
		d.Command = command("auth", "operator", "create", orPlaceholder(n.Name, "NAME"),
			option("role", n.Role), option("selector", n.Selector))
		d.Done = "Created operator " + n.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.CreateOperator(ctx, n)) }
		return nil
	},
}, {
	ID:        "operator-set",
	Label:     "Change access or password",
	Operation: api.OpChangeOperator,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("name")
		d.Submit = "Save"
		operators, err := r.api.Operators(r.ctx)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(operators, func(o api.Operator) bool { return o.Name == d.Subject })
		if i < 0 {
			return api.Problemf(api.CodeNotFound, "no operator has the name %.64q", d.Subject)
		}
		current := operators[i]
		c := api.OperatorChange{
			Role: api.Role(d.choose(field{
				Name:    "role",
				Label:   "Role",
				Value:   string(current.Role),
				Options: choicesOf(api.Roles...),
				Help:    roleHelp,
			})),
			Selector: new(d.limitField(current.Selector)),
			Password: d.password(field{
				Name:  "password",
				Label: "New password",
				Help:  "Leave it empty to keep the password. A new one ends the operator's sessions.",
			}),
		}
		d.Done = "Changed operator " + d.Subject
		removesSelector := *c.Selector == "" && current.Selector != ""
		d.Command = command("auth", "operator", "set", d.Subject, option("role", c.Role),
			option("selector", *c.Selector), toggle("no-selector", removesSelector), toggle("password", c.Password != ""))

		// The request contains only the values that were changed.
		c.Role = orZero(ifChanged(current.Role, c.Role))
		c.Selector = ifChanged(current.Selector, *c.Selector)
		d.Run = func(ctx context.Context) error {
			if c == (api.OperatorChange{}) {
				d.Done = "Nothing was changed"
				return nil
			}
			return errorOf(r.api.ChangeOperator(ctx, d.Subject, c))
		}
		return nil
	},
}, {
	ID:          "operator-rm",
	Label:       "Remove operator",
	Operation:   api.OpRemoveOperator,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("name")
		d.Text = "The operator's sessions end at once, and so does the access that they created. Booters and nodes keep their keys."
		q := api.RemoveOperatorRequest{KeepKeys: d.checkbox(field{
			Name:  "keep-keys",
			Label: "Keep their API keys",
			Help:  "Programs that use these keys go on working. Rotate those whose secret the operator may still have.",
		}, false)}
		preview, err := r.api.PreviewOperatorRemoval(r.ctx, d.Subject, q)
		if err != nil {
			return err
		}
		d.listAccess(display.Danger, "This access will be revoked", preview.Revoked)
		d.listAccess(display.Warning, "This access will remain", preview.Kept)
		d.Command = command("auth", "operator", "rm", d.Subject, toggle("keep-keys", q.KeepKeys))
		d.Done = "Removed operator " + d.Subject
		d.Run = func(ctx context.Context) error { return errorOf(r.api.RemoveOperator(ctx, d.Subject, q)) }
		return nil
	},
}, {
	ID:        "operator-password",
	Label:     "Change password",
	Operation: api.OpChangePassword,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.operator.Name
		d.Text = "All of your sessions end, including this one."
		c := api.PasswordChange{
			Old: d.password(field{Name: "old", Label: "Current password", Required: true}),
			New: d.password(field{Name: "new", Label: "New password", Required: true, Help: passwordHelp}),
		}
		d.Command = command("auth", "operator", "set", "--password")
		d.Done = "Changed your password"
		d.Location = "/signin"
		d.Run = func(ctx context.Context) error { return r.api.ChangePassword(ctx, c) }
		return nil
	},
}}
