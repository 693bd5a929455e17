package configcmd

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Pause returns the command "muster machine config pause".
func Pause(a *cmdutil.App) *cobra.Command {
	var duration cmdutil.DurationFlag
	var reason string
	c := &cobra.Command{
		Use:   "pause MACHINE",
		Short: "Leave a node as it is for a time, so that an emergency edit survives",
		Long: `Pause a node's configuration for up to a week. The agent leaves changes made by hand
as they are and restarts nothing, and rollouts skip the node. Revocations, drains and
expunges still take effect. Pausing a paused node replaces its time and reason.

If the node is cut off from the control plane, run "muster-host pause" on it instead.`,
		Example:     `  muster machine config pause web1 --for 12h --reason "INC-42: raised the limit by hand" --wait`,
		Annotations: trait.Set(trait.Async),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if duration == 0 {
				return cmdutil.Usagef("--for is required, such as --for 12h")
			}
			node, err := find.Node(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			n, err := f.PauseConfig(c.Context(), node.ID, api.PauseRequest{Seconds: int64(duration), Reason: reason})
			if err != nil {
				return err
			}
			if !cmdutil.OrZero(node.Link).Linked {
				a.Warn(a.Stderr, "%s is disconnected, and corrects drift until it reconnects; to pause it now, run muster-host pause on it", n.Name())
			}
			return a.PrintResultAndWait(c.Context(), n, pauseIsConfirmed(f, n), func(w io.Writer) {
				until := cmdutil.OrZero(n.Pause).Until.UTC().Format(time.DateTime)
				fmt.Fprintf(w, "the configuration of %s is paused until %s UTC\n", display.Clean(n.Name()), until)
			})
		}),
	}
	cmdutil.DurationVar(c.Flags(), &duration, "for", api.MinPause, api.MaxPause, "duration of the pause, such as 12h or 2d; at most 7d (required)")
	cmdutil.RequireReason(c, &reason)
	return c
}

// pauseIsConfirmed returns the condition that the agent of node n has received its pause.
func pauseIsConfirmed(f cmdutil.Fleet, n api.Node) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		current, err := f.Node(ctx, n.ID)
		switch {
		case err != nil:
			return "", err
		case current.Pause == nil:
			return "", fmt.Errorf("the pause of node %s has ended; see muster machine history %s", n.Name(), n.Ref())
		case !current.Pause.Confirmed:
			return fmt.Sprintf("node %s to confirm the pause", n.Name()), nil
		}
		return "", nil
	}
}

// Resume returns the command "muster machine config resume".
func Resume(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "resume MACHINE",
		Short: "End the pause of a node's configuration",
		Long: `End the pause of a node's configuration. The agent undoes the changes made by hand,
so declare first those that must stay. The node then catches up with the rollouts
that skipped it, within the disruption budget.`,
		Example: "  muster machine config resume web1",
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			node, err := find.Node(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			n, err := f.ResumeConfig(c.Context(), node.ID)
			if err != nil {
				return err
			}
			result := "is resumed"
			if node.Pause == nil {
				result = "is not paused"
			}
			return a.PrintResult(n, func(w io.Writer) { fmt.Fprintf(w, "the configuration of %s %s\n", display.Clean(n.Name()), result) })
		}),
	}
	cmdutil.OptionalReason(c)
	return c
}
