package configcmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// Resolve returns the command "muster machine config resolve".
func Resolve(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "resolve MACHINE RESOURCE take|keep|forget",
		Short: "Resolve a conflict on an adopted resource, or give up a resource",
		Long: `Resolve a conflict on an adopted resource that differs from its declaration. Until
it is resolved, the machine's version stays in place.

  take  apply the declared version; the original is saved on the machine and
        restored when the resource is no longer declared
  keep  keep the machine's version and stop managing the resource

The decision is delivered as the next generation of the node's declaration. You can
also run "muster-host adopt resolve" on the machine. On a node that has placements,
use that command or set "resolve: take" in the module.

"forget" gives up a resource that the agent cannot remove or stop, and that holds up a
drain or a removal. It stays on the machine as it is, and counts as stopped or removed.
If it must not run twice, its replacement then starts, so the command asks first.`,
		Example: `  muster machine config owned 8CX2P53
  muster machine config resolve 8CX2P53 file:/etc/chrony/chrony.conf take`,
		Annotations: trait.Set(trait.Async | trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			ref := resource.ParseRef(args[1])
			choices := []resource.Resolution{resource.ResolveTake, resource.ResolveKeep, resource.ResolveForget}
			resolution, err := cmdutil.ChoiceArg("resolution", args[2], choices)
			if err != nil {
				return err
			}
			n, err := find.Node(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			r := api.ConflictResolution{Ref: ref, Resolve: resolution}
			if resolution == resource.ResolveForget {
				return giveUp(c, a, f, n, r)
			}
			change := cmdutil.Change{Action: fmt.Sprintf("%s %s on %s", resolution, ref, n.Name()), Harmless: true}
			if err := a.ConfirmChange(c, change); err != nil {
				return err
			}
			d, err := f.ResolveConflict(c.Context(), n.ID, r)
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), d, OwnDeclarationIsApplied(a, f, n, d.Generation), func(w io.Writer) {
				fmt.Fprintf(w, "%s will %s %s\n", display.Clean(n.Name()), r.Resolve, display.Clean(string(r.Ref)))
				fmt.Fprintf(a.Stderr, "see the result: muster machine config report %s\n", n.Ref())
			})
		}),
	}
	return a.Complete(c, completeOwnedResources, "RESOURCE")
}

// giveUp tells the agent of node n to stop managing a resource and to leave it as it is. For a workload
// that must not run twice, this lets a replacement start elsewhere, so the user is asked to confirm.
func giveUp(c *cobra.Command, a *cmdutil.App, f cmdutil.Fleet, n api.Node, r api.ConflictResolution) error {
	ledger, err := f.NodeOwned(c.Context(), n.ID)
	if err != nil {
		return err
	}
	// To give up a workload that must not run twice, the API needs the operator's assertion that it is not
	// running. The prompt below obtains that.
	r.Stopped = slices.ContainsFunc(ledger.Owned, func(o resource.Owned) bool { return o.Ref == r.Ref && o.Exclusive })
	change := cmdutil.Change{
		Action:   fmt.Sprintf("give up %s on %s", r.Ref, n.Name()),
		Warning:  explain.GiveUpWarning,
		Harmless: !r.Stopped,
	}
	if err := a.ConfirmChange(c, change); err != nil {
		return err
	}
	d, err := f.ResolveConflict(c.Context(), n.ID, r)
	if err != nil {
		return err
	}
	// The agent has given up the resource once the command to do so is no longer pending.
	isGivenUp := func(ctx context.Context) (string, error) {
		current, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		if slices.ContainsFunc(current.Commands, func(o api.NodeCommand) bool { return o.Kind == api.CommandGiveUp }) {
			return fmt.Sprintf("node %s to give up %s", n.Name(), r.Ref), nil
		}
		return "", nil
	}
	return a.PrintResultAndWait(c.Context(), d, isGivenUp, func(w io.Writer) {
		fmt.Fprintf(w, "%s will give up %s: %s\n", display.Clean(n.Name()), display.Clean(string(r.Ref)), explain.GiveUpWarning)
	})
}
