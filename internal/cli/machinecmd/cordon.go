package machinecmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/work"
)

func machineCordon(a *cmdutil.App) *cobra.Command {
	return withPolicyChange(a, lifecycle.NoProvision, "will receive no new placements", &cobra.Command{
		Use:         "cordon MACHINE...",
		Short:       "Stop placing new work on a node",
		Long:        "Stop placing new work on a node. Existing placements keep running. Undo with uncordon.",
		Example:     "  muster machine cordon 8CX2P53",
		Annotations: trait.Set(trait.Previewable),
	})
}

func machineUncordon(a *cmdutil.App) *cobra.Command {
	return withPolicyChange(a, lifecycle.Resume, "returns to service", &cobra.Command{
		Use:         "uncordon MACHINE...",
		Short:       "Return a node to service",
		Long:        "Return a node to service. Cancels a cordon, a drain or an unfinished removal,\nand a reboot or patch that has not begun.",
		Example:     "  muster machine uncordon 8CX2P53",
		Annotations: trait.Set(trait.Previewable | trait.Async),
	})
}

// withPolicyChange makes the command c change a node's policy with the lifecycle event e, which must not
// stop any workload. On success the command prints the node's name, followed by the text in result.
func withPolicyChange(a *cmdutil.App, e api.Event, result string, c *cobra.Command) *cobra.Command {
	c.RunE = cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, was api.Node) error {
		change := cmdutil.Change{Action: c.Name() + " node " + was.Name(), HasImpact: true}
		n, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Node, error) {
			return f.TransitionNode(ctx, was.ID, e)
		})
		if err != nil {
			return err
		}
		unstoppable, err := findUnstoppable(c.Context(), f, was)
		if err != nil {
			return err
		}
		return a.PrintCancellationAndWait(c.Context(), &n, unstoppable, nodeReachesPolicy(f, &n), func(w io.Writer) {
			fmt.Fprintf(w, "%s %s\n", display.Clean(n.Name()), result)
			// Warn if the machine's registration state keeps the node from receiving changes.
			configcmd.WarnHeld(a, was)
		})
	})
	cmdutil.OptionalReason(c)
	return c
}

// findUnstoppable describes the reboot or patch that goes on although a node's drain has just been ended.
// was is the node from before that.
func findUnstoppable(ctx context.Context, f api.Fleet, was api.Node) ([]string, error) {
	if was.Policy != api.PolicyQuiesce {
		return nil, nil
	}
	d, err := f.Node(ctx, was.ID)
	return explain.UnstoppableWork(d), err
}

// nodeReachesPolicy returns a Condition that is met once the node has reached the state that its present
// policy asks for. The Condition fails if someone changes the policy. Each poll updates *n.
func nodeReachesPolicy(f api.Fleet, n *api.Node) cmdutil.Condition {
	policy := n.Policy
	want, goal := api.NodeDecommissioned, "leave the fleet"
	switch policy {
	case api.PolicyQuiesce:
		want, goal = api.NodeQuiesced, "become drained"
	case api.PolicyInService, api.PolicyNoProvision:
		want, goal = api.NodeInService, "return to service"
	}
	return func(ctx context.Context) (string, error) {
		// If the wait is long, the user is shown a command that ends it.
		cmdutil.NoteExit(ctx, work.NodeExit(n, n.Ref()))
		d, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		*n = d.Node
		if n.Policy != policy {
			return "", fmt.Errorf("stopped waiting for node %s: its policy was changed to %s", n.Name(), n.Policy)
		}
		if n.State != want {
			// Keep waiting, and say what holds the node up.
			return cmdutil.WithPolicyBlocker(ctx, f, d, "node "+n.Name()+" to "+goal)
		}
		// Whoever waits for a drain may switch the machine off next.
		if policy == api.PolicyQuiesce && slices.ContainsFunc(d.Commands, usesDrain) {
			return "node " + n.Name() + " to finish its patch or reboot", nil
		}
		return "", nil
	}
}

// usesDrain reports whether c is an installation or a reboot that a drained node is carrying out, or is about to.
func usesDrain(c api.NodeCommand) bool {
	return c.Kind.NeedsDrain() && c.Turn == nil && c.Error == ""
}
