package machinecmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Explain returns the command "muster explain".
func Explain(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("explain", "Explain the state of a machine, node, disk or placement",
		`Explain the state of a node, disk or placement: its current status, the last change
and its reason, the planner's next steps, and what they are waiting for.

For a machine, including one that is expected, in conflict or deleted, shows how it
reached its state, what will happen without intervention and when, and the commands
you can run. To debug network boot, use "muster boot explain".`,
		explainSubjectCmd(a, api.SubjectMachine, "MACHINE", "8CX2P53", findAnyMachine, func(id string) string { return id }),
		explainSubjectCmd(a, api.SubjectNode, "NODE", "8CX2P53", find.Node, func(n api.Node) string { return n.ID }),
		explainSubjectCmd(a, api.SubjectDisk, "DISK", "S4EVNX0R", find.Disk, func(d api.NodeDisk) string { return d.ID }),
		explainSubjectCmd(a, api.SubjectPlacement, "PLACEMENT", "db-2", find.Placement, func(p api.PlacementDetail) string { return p.ID }))
}

// findAnyMachine resolves ref to the ID of a machine in any state. A registered machine
// takes precedence, because its explanation lists the machines that conflict with it.
func findAnyMachine(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if r, err := find.Registration(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return r.ServerUUID, err
	}
	if m, err := findMachine(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return m.ID, err
	}
	if x, err := findExpected(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return x.ID, err
	}
	if uuid, err := find.HistoricalUUID(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return uuid, err
	}
	return "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no registered, conflicting or expected machine matches %q", ref), "muster machine ls; "+find.DeletedMachineHint)
}

func explainSubjectCmd[T any](a *cmdutil.App, kind api.Subject, arg, example string,
	find func(context.Context, api.Fleet, string) (T, error), id func(T) string) *cobra.Command {
	return &cobra.Command{
		Use:         string(kind) + " " + arg,
		Short:       "Explain a " + string(kind) + "'s state and next steps",
		Example:     "  muster explain " + string(kind) + " " + example,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find, func(c *cobra.Command, f cmdutil.Fleet, found T) error {
			return cmdutil.Show(a, printExplanation)(f.Explain(c.Context(), kind, id(found)))
		}),
	}
}

func printExplanation(a *cmdutil.App, w io.Writer, x api.Explanation) {
	for _, line := range x.Status {
		fmt.Fprintln(w, display.Clean(line))
	}
	if x.LastChange != nil {
		reason := ""
		if x.LastChange.Reason != "" {
			reason = ": " + display.Clean(x.LastChange.Reason)
		}
		fmt.Fprintf(w, "\nLast change %s (blueprint %d, by %s)%s\n", a.RelativeTime(&x.LastChange.At), x.LastChange.Number, display.Clean(x.LastChange.By), reason)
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
	a.PrintPlanReport(w, api.PlanReport{Done: x.Next, Waits: x.Waits, Refused: x.Refused, Notes: x.Notes})
	if len(x.SuggestedActions) > 0 {
		fmt.Fprintln(w, "\nSuggested actions:")
	}
	for _, way := range x.SuggestedActions {
		fmt.Fprintf(w, "  %s\n      %s\n", display.Clean(way.Command), display.Clean(way.Effect))
	}
}
