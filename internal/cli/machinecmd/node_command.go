package machinecmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
)

func nodeRekey(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rekey NODE",
		Short: "Rotate a node's key pair",
		Long: `Have a node's agent generate a new key pair and obtain a new certificate and agent key.
The old credentials stay valid until the new ones are first used. A disconnected agent
does this when it reconnects; "muster node show" lists the pending command.`,
		Example:     `  muster node rekey 8CX2P53`,
		Annotations: trait.Set(trait.Async),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			return sendNodeCommand(c.Context(), a, f, n, api.CommandRekey, "will rotate its key pair")
		}),
	}
}

// sendNodeCommand queues a command for a node's agent and prints what the agent will
// do.
func sendNodeCommand(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node, kind api.CommandKind, result string) error {
	o, err := f.SendCommand(ctx, n.ID, kind)
	if err != nil {
		return err
	}
	if err := modulecmd.AbandonForRemoval(ctx, a, f, api.ReleaseDataRequest{Node: n.ID}); err != nil {
		return err
	}
	return a.PrintResultAndWait(ctx, o, commandIsDone(f, n, kind), func(w io.Writer) {
		printQueuedCommand(w, n, result)
	})
}

func printQueuedCommand(w io.Writer, n api.Node, result string) {
	if n.Link != nil && !n.Link.Linked {
		result += " when it reconnects; disconnected since " + n.Link.LastLinked.UTC().Format(time.DateTime) + " UTC"
	}
	fmt.Fprintf(w, "the agent on %s (%s) %s\n", n.ID, cmdutil.NodeName(n), result)
}

const (
	reportTimeout      = time.Minute // If the apply takes longer, its report must be fetched later.
	reportPollInterval = 250 * time.Millisecond
)

// reportNow asks a node's agent to apply and report, and waits for the report.
func reportNow(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node) error {
	if n.Link != nil && !n.Link.Linked {
		return fmt.Errorf("cannot request a report from %s: its agent has been disconnected since %s UTC", n.ID, n.Link.LastLinked.UTC().Format(time.DateTime))
	}
	asked, err := f.SendCommand(ctx, n.ID, api.CommandReportNow)
	if err != nil {
		return err
	}
	fmt.Fprintf(a.Stderr, "waiting for a report from %s (%s), requested at %s UTC\n", n.ID, cmdutil.NodeName(n), asked.RequestedAt.UTC().Format(time.DateTime))
	for end := time.Now().Add(reportTimeout); ; {
		d, err := f.Node(ctx, n.ID)
		if err != nil || !slices.ContainsFunc(d.Commands, func(o api.NodeCommand) bool { return o.Kind == api.CommandReportNow }) {
			return err
		}
		if time.Now().After(end) {
			return fmt.Errorf("no report from %s within %v: the apply may still be running; check \"muster node report\" later", n.ID, reportTimeout)
		}
		select {
		case <-time.After(reportPollInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
