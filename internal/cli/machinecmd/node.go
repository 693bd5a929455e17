package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/domain/display"
)

// Node returns the command "muster node".
func Node(a *cmdutil.App) *cobra.Command {
	selectable := func(c *cobra.Command) *cobra.Command { return a.WithSelector(c, "NODE", nodeTargets) }
	return cmdutil.Group("node", "List nodes", "", nodeLs(a), nodeShow(a), nodeRename(a), selectable(nodeNote(a)), selectable(nodeReservoir(a)))
}

func nodeLs(a *cmdutil.App) *cobra.Command {
	var labels []string
	var all bool
	var selector, search string
	c := &cobra.Command{
		Use:   "ls",
		Short: "List nodes",
		Long: `List nodes. HEALTH shows how many of a node's placements are healthy, followed by any
failed resources, reverted declaration or unhealthy pool.`,
		Example: `  muster node ls
  muster node ls --all
  muster node ls --label rack=r1
  muster node ls --selector rack=r1,policy=quiesce`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if _, err := cmdutil.ParseLabelFilter(labels); err != nil {
				return err
			}
			filters := slices.Clone(labels)
			if selector != "" {
				if err := cmdutil.CheckSelector(selector); err != nil {
					return err
				}
				filters = append(filters, selector)
			}
			filter := api.NodeFilter{Live: !all, Selector: strings.Join(filters, ","), Search: search, WithStatus: true}
			ns, err := api.All(c.Context(), f.Nodes, filter)
			if err != nil {
				return err
			}
			if search != "" {
				filters = append(filters, strconv.Quote(search))
			}
			tombstones, err := loadTombstones(c.Context(), f, ns)
			if err != nil {
				return err
			}
			if !all && !a.Structured() {
				hidden, _ := api.All(c.Context(), f.Nodes, api.NodeFilter{State: api.NodeDecommissioned, Selector: filter.Selector, Search: search})
				defer a.PrintHiddenCount(len(hidden), "node")
			}
			none := "no nodes found"
			if len(filters) > 0 {
				none = "no node matches " + strings.Join(filters, " and ")
			}
			short := cmdutil.UUIDShortener(ns, func(n api.Node) string { return n.ServerUUID })
			return cmdutil.List[api.Node]{
				Columns: []string{"NODE", "HOSTNAME", "SERIAL", "UUID", "POLICY", "STATE", "AGENT", "HEALTH", "IMAGE", "SEEN", "LABELS"},
				Wide:    []string{"VERSION", "GENERATION", "NOTE"},
				Row: func(n api.Node) []any {
					link := cmdutil.OrZero(n.Link)
					return []any{n.ID, n.Hostname, n.Serial, short(n.ServerUUID), formatNodePolicy(n, tombstones[n.ID]), a.Cell(n.State) + modulecmd.HeldSuffix(a, n.Held), formatLink(a, n), formatNodeHealth(a, n), link.Image.Name, n.LastSeen, cmdutil.FormatLabels(n.Labels),
						link.Version, link.CurrentGeneration, n.Note}
				},
				Empty: none,
			}.Print(a, ns)
		}),
	}
	c.Flags().StringVar(&selector, "selector", "", "filter "+cmdutil.SelectorExample)
	c.Flags().StringVar(&search, "search", "", "filter by text in the ID, UUID, hostname or serial number")
	c.Flags().BoolVar(&all, "all", false, "include decommissioned ones")
	c.Flags().StringArrayVar(&labels, "label", nil, "filter by label, as key=value (repeatable)")
	return c
}

func nodeTicket(a *cmdutil.App) *cobra.Command {
	r := api.TicketRequest{}
	c := &cobra.Command{
		Use:   "ticket MACHINE --kind KIND",
		Short: "Issue a short-lived access ticket for a machine",
		Long: `Issue a short-lived ticket that proves to a machine that the control plane authorized
its bearer. The machine verifies it locally with "muster-host ticket". The maximum
lifetime is 1 minute for console tickets, 10 minutes for move tickets and 6 hours for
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
	cmdutil.ChoiceVar(c, &r.Kind, "kind", api.TicketConsole, "ticket type", api.TicketKinds...)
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

// formatNodeHealth returns text such as "3/3" or "2/3, 1 resource failed".
func formatNodeHealth(a *cmdutil.App, n api.Node) cmdutil.Styled {
	s := cmdutil.OrZero(n.Status)
	text := fmt.Sprintf("%d/%d", s.Healthy, s.Placements)
	switch {
	case n.Status == nil, n.Link == nil:
		return "-"
	case !n.Link.Linked, n.Held != "":
		return a.Colorize(cmdutil.Yellow, "unknown")
	case s.Reverted != "":
		return a.Colorize(cmdutil.Red, text+", reverted")
	case s.FailedResources > 0:
		return a.Colorize(cmdutil.Red, text+", "+api.Count(s.FailedResources, "resource")+" failed")
	case s.Pool != "" && s.Pool != "healthy":
		return a.Colorize(cmdutil.Red, text+", pool "+s.Pool)
	case s.Healthy < s.Placements:
		return a.Colorize(cmdutil.Yellow, text)
	}
	return cmdutil.Plain(text)
}

// endedAsExpunged reports whether a decommissioned node has the policy "expunged".
// Deletion and factory reset set that policy too, without creating the tombstone that
// bars the machine from registering.
func endedAsExpunged(n api.Node) bool {
	return n.State == api.NodeDecommissioned && n.Policy == api.PolicyExpunged
}

// formatNodePolicy returns a node's policy for display. It hides "expunged" if the
// machine has no tombstone, because the node then ended by deletion or factory reset.
func formatNodePolicy(n api.Node, tombstone *api.Expunged) string {
	if endedAsExpunged(n) && tombstone == nil {
		return "-"
	}
	return display.Clean(string(n.Policy))
}

// loadTombstones returns the records of expunged machines (tombstones) that
// formatNodePolicy needs, keyed by node ID.
func loadTombstones(ctx context.Context, f api.Fleet, ns []api.Node) (map[string]*api.Expunged, error) {
	all := map[string]*api.Expunged{}
	for _, n := range ns {
		if endedAsExpunged(n) {
			d, err := f.Node(ctx, n.ID)
			if err != nil {
				return nil, err
			}
			all[n.ID] = d.Expunged
		}
	}
	return all, nil
}
