package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
)

func nodeTicket(a *cmdutil.App) *cobra.Command {
	r := api.TicketRequest{}
	c := &cobra.Command{
		Use:   "ticket MACHINE --kind KIND",
		Short: "Issue a short-lived access ticket for a machine",
		Long: `Issue a short-lived ticket that proves to a machine that the control plane authorized
its bearer. The machine verifies it locally with "muster-host ticket". The maximum
lifetime is 1 minute for log tickets, 10 minutes for move tickets and 6 hours for
metadata tickets.`,
		Example: `  muster machine credential ticket 8CX2P53 --kind metadata --seconds 600`,
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, m api.Registration) error {
			t, err := f.IssueTicket(c.Context(), m.ServerUUID, r)
			if err != nil {
				return err
			}
			return a.PrintResult(t, func(w io.Writer) {
				fmt.Fprintln(w, t.Ticket)
				fmt.Fprintf(a.Stderr, "%s ticket for %s, valid until %s\n", t.Kind, t.ServerUUID, t.ExpiresAt.Format(time.RFC3339))
			})
		}),
	}
	cmdutil.ChoiceVar(c, &r.Kind, "kind", api.TicketLog, "ticket type", api.TicketKinds...)
	cmdutil.NumberVar(c.Flags(), &r.Seconds, "seconds", 0, 1, 6*3600, "lifetime in seconds (default: the maximum for its kind)")
	return c
}

// formatLink returns the connection status of a node's agent.
func formatLink(a *cmdutil.App, n api.Node) cmdutil.Styled {
	l := n.Link
	switch {
	case l == nil, n.State == api.NodeDecommissioned:
		return "-"
	case n.Held != "": // The node's key is revoked, however recently it connected.
		return a.Colorize(cmdutil.Yellow, "blocked")
	case l.Linked:
		return a.Colorize(cmdutil.Green, "connected")
	}
	return a.Colorize(cmdutil.Red, "disconnected "+display.ShortDuration(a.Now().Sub(l.LastLinked)))
}

// nodeTargets lists the nodes that are not decommissioned. Selectors match their
// labels, policy, state, registration, host, vendor, model, serial and image.
func nodeTargets(ctx context.Context, f cmdutil.Fleet, selector string) ([]cmdutil.Target, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Live: true, Selector: selector})
	var ts []cmdutil.Target
	for _, n := range ns {
		ts = append(ts, cmdutil.Target{ID: n.ID, Name: strings.TrimSpace(n.Hostname + " " + cmp.Or(n.Serial, n.ServerUUID))})
	}
	return ts, err
}

// formatNodePolicy returns a node's policy for display. It hides "expunged" if the machine has no
// tombstone: forgetting a machine and a factory reset set that policy too.
func formatNodePolicy(n api.Node, hasTombstone bool) string {
	if n.State == api.NodeDecommissioned && n.Policy == api.PolicyExpunged && !hasTombstone {
		return "-"
	}
	return display.Clean(string(n.Policy))
}
