package machinecmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

// sendNodeCommand queues a command for a node's agent, and prints what the agent will do. The argument
// result completes the line "the agent on NODE ...".
func sendNodeCommand(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node, kind api.CommandKind, result string) error {
	command, err := f.SendCommand(ctx, n.ID, kind)
	if err != nil {
		return err
	}
	// If the user passed --abandon-data, give up the named modules' data on this node.
	if err := modulecmd.AbandonForRemoval(ctx, a, f, api.ReleaseDataRequest{Node: n.ID}); err != nil {
		return err
	}
	return a.PrintResultAndWait(ctx, command, commandIsDone(f, n, kind), func(w io.Writer) {
		printQueuedCommand(w, n, result)
	})
}

func printQueuedCommand(w io.Writer, n api.Node, result string) {
	if n.Link != nil && !n.Link.Linked {
		result += " when it reconnects; disconnected since " + n.Link.LastLinked.UTC().Format(time.DateTime) + " UTC"
	}
	fmt.Fprintf(w, "the agent on %s %s\n", display.Clean(n.Name()), result)
}

// commandIsDone returns a Condition that is met once the node's agent has carried out a command of the
// given kind. n is the node as it was before the command, so that a new boot can be recognized.
func commandIsDone(f api.Fleet, n api.Node, kind api.CommandKind) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		d, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		i := slices.IndexFunc(d.Commands, func(c api.NodeCommand) bool { return c.Kind == kind })
		pending := i >= 0
		if pending {
			// If the wait gets long, show the user the CLI command that would end it.
			cmdutil.NoteExit(ctx, work.CommandExit(d.Commands[i], n.Ref(), !cmdutil.OrZero(d.Link).Linked, false))
		}
		switch gone := d.State == api.NodeDecommissioned; {
		case kind == api.CommandRetire && gone:
			return "", nil
		case gone || d.Policy == api.PolicyExpunged:
			return "", fmt.Errorf("stopped waiting for node %s: it was removed", n.Name())
		case kind == api.CommandRetire && !pending && d.Policy != api.PolicyGracefulRemove:
			return "", fmt.Errorf("stopped waiting for node %s: its retirement was canceled", n.Name())
		case kind == api.CommandRetire:
			return cmdutil.WithBlocker(ctx, f, api.SubjectNode, n.ID, fmt.Sprintf("node %s to %s", n.Name(), kind.Describe()))
		case pending && d.Commands[i].Error != "":
			failure := fmt.Errorf("node %s has not rebooted: %s", n.Name(), d.Commands[i].Error)
			return "", cmdutil.WithHint(failure, "its agent tries again every minute until the request expires; see muster machine show "+n.Ref())
		case pending:
			return fmt.Sprintf("node %s to %s", n.Name(), kind.Describe()), nil
		case kind == api.CommandReboot && cmdutil.OrZero(d.Link).BootID == cmdutil.OrZero(n.Link).BootID:
			// The command is no longer pending, but the node has its old boot ID. That may be temporary: the
			// replica that answered this request may not have seen the new boot yet.
			failure := fmt.Errorf("node %s has not returned from a reboot, and the request has expired or was canceled", n.Name())
			return "", cmdutil.MayPass(fmt.Sprintf("node %s to return", n.Name()), cmdutil.WithHint(failure, "muster machine explain "+n.Ref()))
		}
		return "", nil
	}
}
