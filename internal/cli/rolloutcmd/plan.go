package rolloutcmd

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func rolloutPlan(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "plan",
		Short: "Preview the planner's next changes",
		Long: `Preview the planner's next changes without applying them. The output lists changes
that are refused until an operator acts, changes that are waiting, and planned
changes.

Plans proceed in steps; for example, a replica is removed only after its replacement
is healthy. Later steps are shown too, assuming that the agents apply each one and
nothing else changes. A long plan is shortened; -o wide prints all of it,
with the differences between the blueprints.

To see what a command would do, run it with --dry-run.`,
		Example: "  muster rollout plan",
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			d, err := f.Plan(c.Context())
			if err != nil {
				return err
			}
			return a.PrintResult(d, func(w io.Writer) {
				if d.Stopped != "" {
					a.Warn(w, "planning was paused by %s; this is what the planner would do", d.Stopped)
				}
				printLastPlan(a, w, d, a.NodeTitler(c.Context(), f))
				printSteps(a, w, d)
			})
		}),
	}
}

// maxLaterSteps limits the steps that "rollout plan" prints after the first without -o wide.
const maxLaterSteps = 4

// printSteps prints the planner's next step and the later steps of a preview. With -o wide, it also prints
// how each step changes the blueprint.
func printSteps(a *cmdutil.App, w io.Writer, d api.PlanPreview) {
	a.PrintPlanReport(w, d.Report)
	if a.Output == "wide" {
		a.PrintBlueprintDiff(w, d.Diff)
	} else if len(d.Report.Done) == 0 {
		fmt.Fprintln(w, "no changes")
	}
	for i, step := range d.LaterSteps {
		if i == maxLaterSteps && a.Output != "wide" {
			fmt.Fprintf(w, "\nand %s; use -o wide to list them all\n", api.Count(len(d.LaterSteps)-i, "more step"))
			break
		}
		// Step 1 is d.Report, so the later steps are numbered from 2.
		fmt.Fprintf(w, "\nStep %d, after the previous step is applied:\n", i+2)
		a.PrintPlanReport(w, api.PlanReport{Done: step.Report.Done, Refused: step.Report.Refused})
		if a.Output == "wide" {
			a.PrintBlueprintDiff(w, step.Diff)
		}
	}
	switch {
	case d.Final == nil:
		fmt.Fprintln(w, "\nMore steps follow.")
	case len(d.LaterSteps) > 0:
		fmt.Fprintln(w, "\nNo further changes.")
		a.PrintPlanReport(w, api.PlanReport{Refused: d.Final.Refused, Waits: d.Final.Waits, Notes: d.Final.Notes})
	}
}

// printLastPlan prints the result of the planner's last real run, and any failures to deliver
// declarations. It also lists the changes that the run postponed or refused, unless the preview d lists
// them too. The function title returns the name to show for a node ID.
func printLastPlan(a *cmdutil.App, w io.Writer, d api.PlanPreview, title func(string) string) {
	if l := d.Last; l != nil {
		result := "no changes"
		if l.Report.Blueprint != "" {
			result = api.Count(len(l.Report.Done), "change")
		}
		if a.Output == "wide" {
			result += " (seed " + display.Clean(l.Seed) + ")"
		}
		fmt.Fprintf(w, "Last plan %s: %s\n", a.RelativeTime(&l.At), result)
		a.PrintPlanReport(w, api.PlanReport{
			Waits:   explain.LinesExcept(l.Report.Waits, d.Report.Waits),
			Refused: explain.LinesExcept(l.Report.Refused, d.Report.Refused),
		})
	}
	for _, u := range d.DeliveryFailures {
		a.Warn(w, "node %s: %s", title(u.NodeID), explain.DeliveryFailure(u))
	}
}
