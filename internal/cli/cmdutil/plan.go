package cmdutil

import (
	"fmt"
	"io"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/display"
)

// PrintPlanReport prints a plan that has not been applied yet.
func (a *App) PrintPlanReport(w io.Writer, r api.PlanReport) { a.PrintPlanLines(w, r, "planned") }

// MaxRows is how many lines of each kind are printed for a plan or a rollout, unless -o wide is given.
const MaxRows = 20

// PrintPlanLines prints the planner's report: what was refused, what is waiting, the changes, and
// notes. doneLabel is the label for the changes, such as "planned". Long sections are cut at MaxRows,
// but refusals and lines that need an operator's attention are always printed.
func (a *App) PrintPlanLines(w io.Writer, r api.PlanReport, doneLabel string) {
	parts := []struct {
		title   string
		style   Style
		lines   []api.PlanLine
		showAll bool
	}{
		{"refused", Red, r.Refused, true},
		{"waiting", Yellow, r.Waits, false},
		{doneLabel, Green, r.Done, false},
		{"note", Dim, r.Notes, false},
	}
	for _, part := range parts {
		// Pad the title to the width of the longest one.
		title := fmt.Sprintf("%s%s", a.Colorize(part.style, part.title), strings.Repeat(" ", len("refused")-len(part.title)))
		showAll := part.showAll || a.Output == "wide"
		hidden := 0
		for i, l := range part.lines {
			if i >= MaxRows && !showAll && l.Attention == "" {
				hidden++
				continue
			}
			fmt.Fprintf(w, "%s  %s\n", title, display.Clean(l.Text))
		}
		if hidden > 0 {
			fmt.Fprintf(w, "%s  and %d more; use -o wide to list them all\n", title, hidden)
		}
	}
}

// OnePerTurn returns the waits with one line for the nodes that wait for their turn in a rollout, unless -o wide is given.
func (a *App) OnePerTurn(waits []api.PlanLine) []api.PlanLine {
	if a.Output == "wide" {
		return waits
	}
	return display.OnePerTurn(waits)
}

// PrintBlueprintDiff prints d with a color for each kind of change.
func (a *App) PrintBlueprintDiff(w io.Writer, d api.BlueprintDiff) {
	colors := map[byte]Style{'+': Green, '-': Red, '~': Yellow}
	for _, line := range strings.Split(strings.TrimSuffix(blueprint.Text(d), "\n"), "\n") {
		fmt.Fprintln(w, a.Colorize(colors[line[0]], line))
	}
}

// PrintExplanation prints the state of an object, its last change and what happens next.
func PrintExplanation(a *App, w io.Writer, x api.Explanation) {
	for _, line := range x.Status {
		fmt.Fprintln(w, display.Clean(line))
	}
	if x.LastChange != nil {
		reason := ""
		if x.LastChange.Reason != "" {
			reason = ": " + display.Clean(x.LastChange.Reason)
		}
		fmt.Fprintf(w, "\nLast change %s by %s%s\n", a.RelativeTime(&x.LastChange.At), display.Clean(x.LastChange.By), reason)
		for _, l := range x.LastChange.Lines {
			fmt.Fprintf(w, "  %s\n", display.Clean(l.Text))
		}
	}
	fmt.Fprintln(w)
	if len(x.Next)+len(x.Waits)+len(x.Refused)+len(x.Notes) == 0 {
		fmt.Fprintln(w, "No pending changes.")
	} else {
		fmt.Fprintln(w, "Next:")
	}
	a.PrintPlanReport(w, api.PlanReport{Done: x.Next, Waits: a.OnePerTurn(x.Waits), Refused: x.Refused, Notes: x.Notes})
	if len(x.SuggestedActions) > 0 {
		fmt.Fprintln(w, "\nSuggested actions:")
	}
	for _, action := range x.SuggestedActions {
		fmt.Fprintf(w, "  %s\n      %s\n", display.Clean(action.Command), display.Clean(action.Effect))
	}
}
