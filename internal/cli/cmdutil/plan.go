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

// PrintPlanLines prints the planner's report, blockers first. steps is the label for
// its changes.
func (a *App) PrintPlanLines(w io.Writer, r api.PlanReport, steps string) {
	for _, part := range []struct {
		title string
		style Style
		lines []api.PlanLine
	}{{"refused", Red, r.Refused}, {"waiting", Yellow, r.Waits}, {steps, Green, r.Done}, {"note", Dim, r.Notes}} {
		for _, l := range part.lines {
			fmt.Fprintf(w, "%s%s  %s\n", a.Colorize(part.style, part.title), strings.Repeat(" ", len("refused")-len(part.title)), display.Clean(l.Text))
		}
	}
}

// PrintBlueprintDiff prints d with a color for each kind of change.
func (a *App) PrintBlueprintDiff(w io.Writer, d api.BlueprintDiff) {
	colors := map[byte]Style{'+': Green, '-': Red, '~': Yellow}
	for _, line := range strings.Split(strings.TrimSuffix(blueprint.Text(d), "\n"), "\n") {
		fmt.Fprintln(w, a.Colorize(colors[line[0]], line))
	}
}
