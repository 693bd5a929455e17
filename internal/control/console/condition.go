package console

import (
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func conditionsPage(r *request) (*page, error) {
	p := r.sectionPage().add(r.filters(
		field{
			Name:        "source",
			Label:       "Source",
			Placeholder: "Any source",
			Options:     literalChoices(api.ConditionSources...),
		},
		field{
			Name:        "severity",
			Label:       "Severity",
			Placeholder: "Any severity",
			Options:     choicesOf(api.ConditionSeverities...),
		},
	))
	found, err := r.api.Conditions(r.ctx, api.ConditionFilter{
		Paging:   r.paging(),
		Source:   api.ConditionSource(r.query("source")),
		Severity: api.Severity(r.query("severity")),
	})
	if err != nil {
		return p, err
	}
	none := empty{Title: "No conditions", Text: "A machine's Health tab shows what was not checked."}
	t := newTable(r.emptyUnlessFiltered(none, "source", "severity"), append([]string{"Machine"}, conditionColumns...)...)
	for _, c := range found.Items {
		machine := link(c.Machine, href("/machines", c.ServerUUID, "conditions"))
		t.add(c.ServerUUID+"/"+c.Name(), append([]value{machine}, conditionCells(c.Condition)...)...).
			withMenu(acknowledgeButton(r, c.ServerUUID, c.Condition))
	}
	return p.add(newCard("", t.paginate(r, found.Next))), nil
}

var conditionColumns = []string{"Condition", "Severity", "Source", "Since", "Last observed"}

func conditionCells(c api.Condition) []value {
	severity := labelBadge(display.Condition(c))
	if k := c.Acknowledged; k != nil {
		severity.Detail = joinNonEmpty("by "+actorName(k.By), k.Reason)
	}
	return []value{
		text(c.Message).withDetail(sentence(c.Remedy)),
		severity,
		text(c.Source),
		at(c.Since),
		at(c.ObservedAt),
	}
}

func acknowledgeButton(r *request, machine string, c api.Condition) button {
	return r.button("machine-acknowledge", "id", machine, "condition", c.Name()).
		disabledIf(c.Acknowledged != nil, "It is already acknowledged.")
}

// requireRegistration returns why an action is blocked if the machine has not registered, and
// otherwise "".
func requireRegistration(m api.MachineView) string {
	if m.ServerUUID == "" {
		return "The machine has not registered."
	}
	return ""
}

func machineHealthTab(r *request, p *page, m api.MachineDetail) error {
	if reason := requireRegistration(m.MachineView); reason != "" {
		p.add(newCard("", empty{Title: "Nothing was checked", Text: reason}))
		return nil
	}
	found, err := r.api.MachineConditions(r.ctx, m.ServerUUID)
	if err != nil {
		return err
	}
	conditions := newTable(empty{Title: "No conditions"}, conditionColumns...)
	for _, c := range found.Conditions {
		conditions.add(c.Name(), conditionCells(c)...).withMenu(acknowledgeButton(r, m.ID, c))
	}
	checks := newTable(empty{}, "Source", "Result", "Checked")
	for _, c := range found.Checks {
		result := display.ConditionCheck(c, found.Conditions)
		cell := text(sentenceCase(result.Text))
		if result.Severity == display.Good {
			cell = value{Text: "OK", Badge: display.Good}
		}
		checks.add(string(c.Source), text(c.Source), cell, at(c.CheckedAt))
	}
	all := machineButton(r, "machine-acknowledge", m.MachineView).labeled("Acknowledge all").
		disabledIf(len(found.Unacknowledged()) == 0, "There is nothing to acknowledge.")
	p.add(newCard("Conditions", conditions).withButtons(all), newCard("Checks", checks))
	return addBurnInCards(r, p, m)
}

// acknowledgeAction acknowledges the condition in the URL parameter "condition". Without that
// parameter, it acknowledges all of the machine's conditions.
var acknowledgeAction = machineAction{
	action: action{
		ID:        "machine-acknowledge",
		Label:     "Acknowledge",
		Operation: api.OpAcknowledgeConditions,
		DryRun:    true,
		Reason:    true,
	},
	Blocker: requireRegistration,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		found, err := r.api.MachineConditions(r.ctx, m.ServerUUID)
		if err != nil {
			return err
		}
		only := r.query("condition")
		open := slices.DeleteFunc(found.Conditions, func(c api.Condition) bool {
			isOther := only != "" && c.Name() != only
			return c.Acknowledged != nil || isOther
		})
		if len(open) == 0 {
			d.Blocked = "There is nothing to acknowledge."
			return nil
		}
		var request api.AcknowledgeRequest
		t := newTable(empty{}, "Condition", "Severity")
		for _, c := range open {
			request.Conditions = append(request.Conditions, c.Name())
			t.add(c.Name(), conditionCells(c)[:2]...)
			// The submission is refused if a condition has appeared or changed its severity since the
			// operator saw this list.
			d.Revision += fmt.Sprint(" ", c.Name(), " ", c.Severity)
		}
		d.Title = "Acknowledge conditions of"
		d.Details = append(d.Details, t)
		d.Text = "An acknowledged condition no longer keeps new placements away. " +
			"It is raised again if it gets worse, or happens again."
		d.Command = command("machine", "acknowledge", m.ServerUUID, option("condition", only))
		d.Done = "Acknowledged " + api.Count(len(open), "condition") + " of " + m.Name
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.AcknowledgeConditions(ctx, m.ServerUUID, request))
		}
		return nil
	},
}

// faultyNodesCard lists the nodes in service that have an unacknowledged critical condition. The
// planner keeps new placements away from at most b.FaultyLimit of them, and the card shows which.
func faultyNodesCard(b api.BudgetStatus) card {
	t := newTable(
		empty{Title: "No node in service has an unacknowledged critical condition"},
		"Node", "Since", "New placements",
	)
	for _, n := range b.Faulty[:min(len(b.Faulty), api.DefaultPageSize)] {
		placements := value{Text: "Allowed: beyond the limit", Badge: display.Danger}
		if n.Avoided {
			placements = text("None")
		}
		t.add(n.ID, nodeLink(n.ID, n.Node), at(n.Since), placements)
	}
	note := fmt.Sprintf("%d; the planner avoids at most %d (%s)", len(b.Faulty), b.FaultyLimit, b.FaultyAmount())
	return card{Title: "Faulty nodes", Note: note, More: link("All conditions", "/conditions"), Body: []component{t}}
}
