package console

import (
	"fmt"
	"slices"

	"muster.internal/api"
)

// maxPlanLines limits each kind of line in a plan, which can have one for every node.
const maxPlanLines = 20

// planSummary describes the outcome of a what-if for a dialog. It omits what the plan
// waits for on the way, which changes from one moment to the next, and the impacts, which
// the dialog asks about.
func planSummary(p api.PlanPreview) []component {
	var summary []component
	if p.Stopped != "" {
		summary = append(summary, notice{Tone: warning, Title: "Planning is paused", Text: "No placement changes until it is resumed. It was paused by " + p.Stopped + "."})
	}
	final, changes := p.Report, slices.Clone(p.Report.Done)
	for _, s := range p.LaterSteps {
		final, changes = s.Report, append(changes, s.Report.Done...)
	}
	if p.Final != nil {
		final = *p.Final
	}
	if len(final.Refused) > 0 {
		summary = append(summary, notice{Tone: danger, Title: "The planner would refuse these steps", Items: planSentences(final.Refused)})
	}
	if len(changes) == 0 {
		return append(summary, notice{Tone: neutral, Text: "The planner would change no placements now."})
	}
	items := planSentences(changes)
	if p.Final == nil {
		items = append(items, "More steps follow.")
	}
	return append(summary, notice{Tone: neutral, Title: "What the planner would do", Items: items})
}

// planSentences returns the text of the first lines, and the number of the others.
func planSentences(lines []api.PlanLine) (sentences []string) {
	for i, l := range lines {
		if i == maxPlanLines {
			return append(sentences, fmt.Sprintf("… and %d more", len(lines)-i))
		}
		sentences = append(sentences, l.Text)
	}
	return sentences
}

// reportItems lists the lines of a report, with those that need an operator first. done is
// the title of its changes.
func reportItems(report api.PlanReport, done string) (items itemList) {
	for _, kind := range []struct {
		tone  tone
		title string
		lines []api.PlanLine
	}{{danger, "Needs an operator", report.Refused}, {warning, "Waiting", report.Waits}, {busy, done, report.Done}, {neutral, "Notes", report.Notes}} {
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
	items = append(items, item{Title: text("Status"), Lines: e.Status})
	if c := e.LastChange; c != nil {
		title := link(fmt.Sprintf("Last changed in blueprint %d", c.Number), blueprintHref(c.Number))
		items = append(items, item{Title: title.withDetail(joinNonEmpty("By "+c.By, c.Reason)), Lines: planSentences(c.Lines)})
	}
	for _, a := range e.SuggestedActions {
		items = append(items, item{Text: sentence(a.Effect), Command: a.Command})
	}
	return items
}

func blueprintHref(number int64) string { return fmt.Sprint("/plans/blueprints/", number) }
