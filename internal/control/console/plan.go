package console

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// maxPlanLines is how many lines the console shows under each heading of a planner's report, such as
// "Waiting". Without a limit, there could be a line for every node.
const maxPlanLines = 12

// planSentences returns the text of the first maxPlanLines lines, followed by a count of any others.
func planSentences(lines []api.PlanLine) (sentences []string) {
	for i, l := range lines {
		if i == maxPlanLines {
			return append(sentences, fmt.Sprintf("… and %d more", len(lines)-i))
		}
		sentences = append(sentences, withoutShortIDs(l.Text))
	}
	return sentences
}

// reportItems lists the lines of a planner's report by kind, starting with those that need an operator.
// doneTitle is the heading for report.Done.
func reportItems(report api.PlanReport, doneTitle string) (items itemList) {
	needs := explain.Lines(report.Waits, func(l api.PlanLine) bool { return l.Attention != "" })
	waits := explain.Lines(report.Waits, func(l api.PlanLine) bool { return l.Attention == "" })
	for _, kind := range []struct {
		tone  display.Severity
		title string
		lines []api.PlanLine
	}{
		{display.Danger, "Needs an operator", report.Refused},
		{display.Warning, "Waiting for an operator", needs},
		{display.Busy, "Waiting", display.OnePerTurn(waits)}, // these end by themselves
		{display.Busy, doneTitle, report.Done},
		{display.Neutral, "Notes", report.Notes},
	} {
		if len(kind.lines) > 0 {
			items = append(items, item{Tone: kind.tone, Title: text(kind.title), Lines: planSentences(kind.lines)})
		}
	}
	return items
}

// explanationItems lists what blocks an object, what happens next, how it reached its
// state, and what an operator can do.
func explanationItems(e api.Explanation) itemList {
	items := reportItems(api.PlanReport{Refused: e.Refused, Waits: e.Waits, Done: e.Next, Notes: e.Notes}, "Next")
	status := item{Title: text("Status")}
	for _, line := range e.Status {
		status.Lines = append(status.Lines, withoutShortIDs(line))
	}
	items = append(items, status)
	if c := e.LastChange; c != nil {
		title := text("Last change")
		items = append(items, item{
			Title: title.withDetail(joinNonEmpty("By "+actorName(c.By), c.Reason)),
			Lines: planSentences(c.Lines),
		})
	}
	for _, a := range e.SuggestedActions {
		items = append(items, item{Text: sentence(a.Effect), Command: a.Command})
	}
	return items
}

// addPlanningNotice warns on p if planning is paused.
func addPlanningNotice(r *request, p *page) error {
	t, err := r.api.Target(r.ctx)
	if err != nil {
		return err
	}
	if !t.Planning {
		p.add(notice{
			Tone:    display.Warning,
			Title:   "Planning is paused: " + t.Reason,
			Command: command("admin", "blueprint", "enable"),
			Text: fmt.Sprintf("Paused by %s, %s. Rollouts do not advance, and failed placements are not replaced.",
				actorName(t.SetBy), relativeTime(orZero(t.SetAt), r.now)),
		})
	}
	return nil
}

func planPage(r *request) (*page, error) {
	p := r.sectionPage()
	p.Static = true
	if err := addPlanningNotice(r, p); err != nil {
		return p, err
	}
	target, err := r.api.Target(r.ctx)
	if err != nil {
		return p, err
	}
	plan, err := r.api.Plan(r.ctx)
	if err != nil {
		return p, err
	}
	if plan.Last != nil && target.Planning {
		// plan.Report is only a preview. Add the problems that needed an operator in the last real
		// planning pass, because a preview cannot foresee some, such as a failure to store the blueprint.
		unforeseen := explain.LinesExcept(plan.Last.Report.Refused, plan.Report.Refused)
		plan.Report.Refused = append(plan.Report.Refused, unforeseen...)
	}
	if len(plan.DeliveryFailures) > 0 {
		t := newTable(empty{}, "Node", "Error", "Attempts", "Next attempt")
		for _, f := range pageOf(r, t, plan.DeliveryFailures) {
			m, _ := r.api.MachineView(r.ctx, f.NodeID) // if this fails, the link shows the ID instead of the name
			t.add(f.NodeID, nodeLink(f.NodeID, m.Name), text(f.Error), number(f.Attempts), at(f.RetryAt))
		}
		p.add(newCard("Declarations that could not be delivered", t))
	}
	return p.add(planSteps(plan)...), nil
}

// planSteps returns a card for the next step of a plan, for each later step, and for what remains
// afterwards.
func planSteps(p api.PlanPreview) (cards []component) {
	items := reportItems(p.Report, "Planned changes")
	if len(p.Report.Done)+len(p.Report.Waits)+len(p.Report.Refused) == 0 {
		idle := item{
			Tone:  display.Good,
			Title: text("Nothing to change"),
			Text:  "The planner has no work to do and is waiting for nothing.",
		}
		return []component{newCard("", append(itemList{idle}, items...))}
	}
	cards = append(cards, newCard("Next step", items))
	previous := p.Report
	for i, s := range p.LaterSteps {
		items := reportItems(api.PlanReport{
			Done:    s.Report.Done,
			Refused: explain.LinesExcept(s.Report.Refused, previous.Refused),
		}, "Planned changes")
		cards = append(cards, card{
			Title: fmt.Sprint("Step ", i+2), // the next step is step 1
			Note:  "If the previous step succeeds",
			Body:  []component{items},
		})
		previous = s.Report
	}
	if p.Final == nil {
		return append(cards, paragraph("More steps follow."))
	}
	remaining := reportItems(api.PlanReport{
		Refused: p.Final.Refused,
		Waits:   p.Final.Waits,
		Notes:   explain.LinesExcept(p.Final.Notes, p.Report.Notes),
	}, "")
	if len(remaining) > 0 && len(p.LaterSteps) > 0 {
		cards = append(cards, newCard("Afterwards", remaining))
	}
	return cards
}
