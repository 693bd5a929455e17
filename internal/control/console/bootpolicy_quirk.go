package console

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

// quirkTable lists the site's firmware quirks, and then the built-in ones that they do not
// replace.
func quirkTable(r *request, quirks []api.FirmwareQuirk) *table {
	t := newTable(empty{Title: "No quirks"}, "Quirk", "Matches", "Effects", "Source")
	add := func(q api.FirmwareQuirk, source string, menu ...button) {
		settings := func(fields []boot.QuirkField, none string) value {
			if list := boot.QuirkSettings(q, fields); len(list) > 0 {
				return mono(strings.Join(list, " "))
			}
			return text(none)
		}
		t.add(q.Name, text(q.Name).withDetail(q.Description), settings(boot.MatchFields, "Every client"), settings(boot.EffectFields, "None"), text(source)).withMenu(menu...)
	}
	for _, q := range quirks {
		add(q, "Policy", r.button("policy-quirk", "name", q.Name).labeled("Edit quirk"), r.button("policy-quirk-rm", "name", q.Name))
	}
	for _, q := range boot.BuiltinQuirks() {
		if boot.QuirkIndex(quirks, q.Name) < 0 {
			add(q, "Built in")
		}
	}
	return t
}

// editQuirk changes the quirk that the parameter "name" names, or else adds one.
func editQuirk(r *request, d *dialog, p *api.BootPolicy) []string {
	var was, q api.FirmwareQuirk
	d.Text = "A quirk applies to the clients that match every field that you fill in. With no such field, it applies to all clients."
	if i := boot.QuirkIndex(p.Quirks, r.query("name")); i >= 0 {
		was, q.Name = p.Quirks[i], p.Quirks[i].Name
		d.Title, d.Subject, d.Submit = "Edit quirk", q.Name, "Save"
	} else if q.Name = d.text(field{Name: "name", Label: "Name", Placeholder: "plain-offer", Required: true}); boot.QuirkIndex(p.Quirks, q.Name) >= 0 {
		d.reject("the policy already has a quirk with this name")
	}
	q.Description = d.text(field{Name: "description", Label: "Description", Value: was.Description})
	for _, f := range slices.Concat(boot.MatchFields, boot.EffectFields) {
		for _, v := range askQuirkField(d, f, f.Get(&was)) {
			if err := f.Set(&q, v); err != nil {
				d.reject(err.Error())
			}
		}
	}
	if q.Name == "" {
		return nil
	}
	p.Quirks = boot.PutQuirk(p.Quirks, q)
	return []string{option("quirk", boot.FormatQuirk(q))}
}

// askQuirkField adds the form field for one setting of a quirk, and returns its values.
func askQuirkField(d *dialog, f boot.QuirkField, current []string) (values []string) {
	input := field{Name: f.Path, Label: f.Label, Help: f.Help, Value: strings.Join(current, " ")}
	switch {
	case f.Key == "broadcast":
		input.Value = ""
		if d.checkbox(input, len(current) > 0) {
			return []string{"true"}
		}
	case strings.HasSuffix(f.Path, "options") && f.Key != "drop-option": // values may contain spaces and commas
		input.Value, input.Help, input.Advanced = strings.Join(current, "\n"), f.Help+" One per line.", true
		for line := range strings.Lines(d.textarea(input)) {
			if line = strings.TrimSpace(line); line != "" {
				values = append(values, line)
			}
		}
	case f.List:
		return d.words(input)
	default:
		if v := d.text(input); v != "" {
			return []string{v}
		}
	}
	return values
}

func removeQuirk(r *request, d *dialog, p *api.BootPolicy) []string {
	d.Subject, d.Text = r.query("name"), "Machines that need this quirk may fail at their next boot."
	if i := boot.QuirkIndex(p.Quirks, d.Subject); i >= 0 {
		p.Quirks = slices.Delete(slices.Clone(p.Quirks), i, i+1)
	} else {
		d.Blocked = "The policy has no such quirk."
	}
	return []string{option("rm-quirk", d.Subject)}
}
