package machinecmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func machineDrain(a *cmdutil.App) *cobra.Command {
	var o api.Override
	c := &cobra.Command{
		Use:   "drain MACHINE...",
		Short: "Drain a node for maintenance",
		Long: `Drain a node for maintenance: move the placements that can move, and stop the others in
place with their files, accounts and data. An each_node module keeps running, unless it
has on_drain: stop. Undo with uncordon.`,
		Example:     "  muster machine drain 8CX2P53",
		Annotations: trait.Set(trait.Async | trait.Disruptive | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, was api.Node) error {
			change := cmdutil.Change{Action: "drain node " + was.Name(), Forced: o.Force, InTurn: true}
			n, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Node, error) {
				return f.DrainNode(ctx, was.ID, o)
			})
			if err != nil {
				return err
			}
			return followDrain(c.Context(), a, f, was, &n, nodeReachesPolicy(f, &n), func(w io.Writer) {
				fmt.Fprintf(w, "%s is draining\n", display.Clean(n.Name()))
			})
		}),
	}
	addForceFlag(c, &o)
	return c
}

// addForceFlag adds --force to c, and makes it require --reason. c must be annotated with
// trait.Disruptive, because that annotation gives a command its --reason flag.
func addForceFlag(c *cobra.Command, o *api.Override) {
	c.Flags().BoolVar(&o.Force, "force", false,
		"emergency override: ignore the disruption budget and module minimums, and wait for no replacement; requires --reason")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		o.Reason = c.Flag("reason").Value.String()
		if o.Force && o.Reason == "" {
			return cmdutil.Usagef("--force requires --reason; it is recorded in the audit log")
		}
		return nil
	}
}

// followDrain prints the result of a request to drain or remove a node. It adds what can delay the work:
// other schedulers that still use the node (workload claims), and a registration that is pending or
// disabled. With --wait, it then waits until the condition done is met. nodeBefore is the node as it was
// before the request, and n is the node after it.
func followDrain(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, nodeBefore api.Node, n *api.Node, done cmdutil.Condition,
	printResult func(io.Writer)) error {
	claims, err := api.All(ctx, f.Claims, api.ClaimFilter{NodeID: n.ID})
	if err != nil {
		return err
	}
	var disks []api.NodeDisk
	if len(claims) > 0 {
		// The list is needed only for the names of claimed disks. On an error, their IDs are printed instead.
		disks, _ = api.All(ctx, f.Disks, api.DiskFilter{NodeID: n.ID})
	}
	return a.PrintResultAndWait(ctx, n, done, func(w io.Writer) {
		printResult(w)
		if warning := explain.BudgetOverride(*n); warning != "" {
			a.Warn(w, "%s", warning)
		}
		if n.State != api.NodeDecommissioned {
			configcmd.WarnHeld(a, nodeBefore)
		}
		modulecmd.PrintClaims(a, w, claims, disks...)
		a.PrintProgressHint(api.SubjectNode, n.Ref())
	})
}
