package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func comparisonPage(r *request) (*page, error) {
	p := r.sectionPage()
	models, err := r.api.CompareModels(r.ctx)
	if err != nil {
		return p, err
	}
	summary := newTable(
		empty{Title: "No machine has reported its hardware"},
		"Model", "Nodes", "Waiting", "Result", "Not reported",
	)
	differences := newTable(
		empty{Title: "No differences were found"},
		"Property", "Machines", "Value", "Usual value", "Verdict",
	)
	type difference struct {
		model string
		api.HardwareDifference
	}
	var all []difference
	for _, m := range models {
		name := cmp.Or(m.Model, "Unknown")
		result := value{Text: sentenceCase(display.ModelVerdict(m)), Badge: display.Good}
		if m.Differing > 0 {
			result.Badge = display.Warning
		} else if m.Compared == 0 {
			result.Badge = display.Neutral
		}
		if more := m.DifferenceTotal - len(m.Differences); more > 0 {
			result.Detail = api.Count(more, "difference") + " not listed"
		}
		summary.add("", text(name), number(m.Nodes), number(m.Waiting), result, text(display.Unread(m)))
		for _, d := range m.Differences {
			all = append(all, difference{name, d})
		}
	}
	for _, d := range pageOf(r, differences, all) {
		first, alone := d.Machines[0], d.MachineTotal == 1
		machines := link(first.Name, href("/machines", first.ServerUUID, "hardware"))
		if !alone {
			// The first machine is the link, and the line below it names the rest.
			d.Machines = d.Machines[1:]
			d.MachineTotal--
			machines.Detail = display.DifferingMachines(d.HardwareDifference)
		}
		row := differences.add(
			fmt.Sprint(d.model, d.Property, first.ServerUUID),
			text(d.Property).withDetail(d.model),
			machines,
			mono(d.Value),
			usualValue(d.ComparedProperty),
			verdictBadge(d.Verdict),
		)
		if alone {
			row.withMenu(acceptanceButtons(r, first.ServerUUID, d.ComparedProperty)...)
		}
	}
	return p.add(newCard("Differences", differences), newCard("Models", summary)), nil
}

func verdictBadge(v api.ComparisonVerdict) value {
	tones := map[api.ComparisonVerdict]display.Severity{
		api.ComparedSame:    display.Good,
		api.ComparedDiffers: display.Warning,
	}
	return value{Text: stateLabel(v), Badge: cmp.Or(tones[v], display.Neutral)}
}

func usualValue(p api.ComparedProperty) value {
	if p.UsualCount == 0 {
		return value{}
	}
	return mono(p.Usual).withDetail(fmt.Sprintf("%d of %d machines", p.UsualCount, p.Compared))
}

// addComparison adds a table that compares a machine with the others of its model. A machine has
// hundreds of BIOS settings, so the table shows only those that differ, unless the URL has settings=all.
func addComparison(r *request, p *page, m api.MachineDetail) error {
	c, err := r.api.CompareMachine(r.ctx, m.ServerUUID)
	if isNotFound(err) {
		return nil
	}
	if err != nil {
		return err
	}
	shown := c.Properties
	if r.query("settings") != "all" {
		shown = slices.DeleteFunc(slices.Clone(shown), func(p api.ComparedProperty) bool {
			return p.Setting && !display.IsNotable(c, p)
		})
	}
	t := newTable(
		empty{Title: "Not compared", Text: sentence(c.Unchecked)},
		"Property", "This machine", "Usual value", "Verdict",
	)
	for _, v := range pageOf(r, t, shown) {
		t.add(
			v.Property,
			text(v.Property),
			mono(v.Value),
			usualValue(v),
			verdictBadge(v.Verdict).withDetail(display.ComparisonNote(v)),
		).withMenu(acceptanceButtons(r, m.ServerUUID, v)...)
	}
	box := card{Title: "Comparison", Body: []component{t}}
	if len(shown) > 0 {
		box.Note = cmp.Or(c.Unchecked, "with "+api.Count(c.Peers, "other machine")+" of its model")
	}
	if len(shown) < len(c.Properties) {
		box.More = link("All BIOS settings", r.changeQuery("settings", "all"))
	}
	p.add(box)
	return nil
}

func acceptanceButtons(r *request, uuid string, p api.ComparedProperty) []button {
	switch p.Verdict {
	case api.ComparedDiffers:
		return []button{r.button("difference-accept", "id", uuid, "property", p.Property, "value", p.Value)}
	case api.ComparedAccepted:
		return []button{r.button("difference-withdraw", "id", uuid, "property", p.Property)}
	}
	return nil
}

var comparisonActions = []*action{{
	ID:        "difference-accept",
	Label:     "Acknowledge difference",
	Operation: api.OpAcceptDifferences,
	DryRun:    true,
	Reason:    true,
	Build: func(r *request, d *dialog) error {
		property, value := r.query("property"), r.query("value")
		d.Title = "Acknowledge the difference of"
		d.Submit = "Acknowledge"
		d.Text = fmt.Sprintf("%s: %s. It leaves the status, and is reported again if the value changes.", property, value)
		return buildAcceptance(r, d, api.AcceptanceChange{Accept: map[string]string{property: value}})
	},
}, {
	ID:        "difference-withdraw",
	Label:     "Withdraw acknowledgment",
	Operation: api.OpAcceptDifferences,
	DryRun:    true,
	Reason:    true,
	Build: func(r *request, d *dialog) error {
		property := r.query("property")
		d.Title = "Withdraw the acknowledgment for"
		d.Submit = "Withdraw"
		d.Text = property + " is reported as a difference again."
		return buildAcceptance(r, d, api.AcceptanceChange{Withdraw: []string{property}})
	},
}}

// buildAcceptance completes a dialog that acknowledges a hardware difference of a machine, or
// withdraws the acknowledgment.
func buildAcceptance(r *request, d *dialog, change api.AcceptanceChange) error {
	m, err := r.api.MachineView(r.ctx, r.query("id"))
	if err != nil {
		return err
	}
	d.Subject = m.Name
	d.Done = "Saved for " + m.Name
	d.Command = command("machine", "acknowledge", m.ServerUUID,
		"--difference", orPlaceholder(r.query("property"), "PROPERTY"), toggle("cancel", len(change.Withdraw) > 0))
	d.Run = func(ctx context.Context) error { return r.api.AcceptDifferences(ctx, m.ServerUUID, change) }
	return nil
}
