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

func machineFence(a *cmdutil.App) *cobra.Command {
	var r api.FenceRequest
	c := &cobra.Command{
		Use:   "fence MACHINE...",
		Short: "Assert that an expunged node is off",
		Long: `Assert that an expunged node's machine is off, so that its placements are replaced.

A placement must not run twice if its module has "moves: restart" or "moves: live", or
has one replica or one pinned node and no "moves". It is replaced only on evidence that
it has stopped: the machine's BMC reports it off, its agent confirms, or you assert it
with this command. If the machine is in fact running, the placement runs twice.

Requires an admin login and a reason. A node that is already fenced is left unchanged.`,
		Example:     `  muster machine fence 8CX2P53 --confirm-off --reason "pulled both power cords"`,
		Annotations: trait.Set(trait.Previewable | trait.Async),
		Args: func(c *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cmdutil.ExactArgs("MACHINE")(c, args)
			}
			if !r.ConfirmOff {
				return cmdutil.Usagef("--confirm-off is required; first make sure that every machine that you name is off")
			}
			return nil
		},
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			change := cmdutil.Change{Action: "fence node " + n.Title()}
			d, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.NodeDetail, error) {
				return f.FenceNode(ctx, n.ID, r)
			})
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), &d, expungeIsDone(a, f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "%s is fenced\n", display.Clean(d.Title()))
			})
		}),
	}
	cmdutil.RequireReason(c, &r.Reason)
	c.Flags().BoolVar(&r.ConfirmOff, "confirm-off", false, confirmOffUsage+" (required)")
	return c
}
