package cli

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) nodeCmd() *cobra.Command {
	selectable := func(c *cobra.Command) *cobra.Command { return a.withSelector(c, "NODE", nodeTargets) }
	c := groupCmd("node", "Manage nodes, the machines in the fleet",
		`A node is a machine that belongs to the fleet. Its policy is the state you requested,
and its state is the actual one. NODE is a node ID, or the machine's serial number,
hostname, MAC address or UUID.

Commands that change a node accept --selector instead of NODE, for example --selector
rack=r1,model="PowerEdge R640". It matches labels and the properties policy, state,
registration, host, vendor, model, serial and image. The command lists the matches,
shows its impact on all of them together, and asks you to type their count. A failure on
one node does not stop the others, except with --wait and in "muster node declare".`)
	return addHelpSections(c,
		newHelpSection("Inspection", a.nodeLs(), a.nodeShow(), a.nodeLogs(), a.nodeConsole(), a.nodeInventory()),
		newHelpSection("Label and Capacity", a.nodeLabel(), a.nodeRename(), selectable(a.nodeNote()), selectable(a.nodeReservoir())),
		newHelpSection("Configuration", selectable(a.nodeDeclare()), a.nodeDeclaration(), selectable(a.nodeReport()), a.nodeOwned(), selectable(a.nodeResolve())),
		newHelpSection("Maintenance",
			selectable(withKubectlAlias("cordon", a.nodeTransitionCmd("no-provision", "Stop placing new work on a node", "Stop placing new work on a node. Existing placements keep running. Undo with resume.", "will receive no new placements", "", trait.Previewable))),
			selectable(withKubectlAlias("drain", a.nodeTransitionCmd("quiesce", "Drain a node for maintenance", "Drain a node for maintenance: move the placements that can move, and stop the others in\nplace with their files, accounts and data. An each_node module keeps running, unless it\nhas on_drain: stop. Undo with resume.", "is draining", "", trait.Async|trait.Disruptive|trait.Removal))),
			selectable(withKubectlAlias("uncordon", a.nodeTransitionCmd("resume", "Return a node to service", "Return a node to service. Cancels no-provision, quiesce or an unfinished graceful\nremoval.", "resumed", "", trait.Previewable|trait.Async))),
			a.nodeReboot()),
		newHelpSection("Credential", selectable(a.nodeGrant()), a.nodeGrants(), selectable(a.nodeRevoke()), selectable(a.nodeRekey()), a.nodeTicket()),
		newHelpSection("Join and Removal", a.nodeAdd(),
			selectable(a.nodeTransitionCmd("graceful-remove", "Drain a node, then remove it from the fleet",
				`Drain a node, then remove it from the fleet. Once it is empty, the node and its disks
are decommissioned, its key is revoked and its boot records are no longer served. A
node with no placements or claims is removed immediately. Until then, resume cancels
the removal.

If the node has its own declaration, the agent first removes those resources, as with
"muster node retire". The removal cannot be canceled once the agent has received that
command.

With --keep-boot-records, the machine still boots its image at its address, without a
root password. It is not a fleet member, and its disks are not touched until a factory
reset and a new approval.`,
				"will be removed once it is drained", "the node will leave the fleet as soon as it has no placements", trait.Destructive|trait.SerialConditional|trait.Async|trait.Disruptive|trait.ImpactChecked|trait.Removal)),
			selectable(a.nodeRetire()), selectable(a.nodeExpunge()), a.nodeFence(), a.nodeErase(), selectable(a.nodeAcknowledge())))
}

func (a *app) nodeLs() *cobra.Command {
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
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if _, err := parseLabelFilter(labels); err != nil {
				return err
			}
			filters := slices.Clone(labels)
			if selector != "" {
				if err := checkSelector(selector); err != nil {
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
			return a.printResult(ns, func(w io.Writer) {
				if !all {
					hidden, _ := api.All(c.Context(), f.Nodes, api.NodeFilter{State: api.NodeDecommissioned, Selector: filter.Selector, Search: search})
					defer a.printHiddenCount(len(hidden), "node")
				}
				if len(ns) == 0 {
					none := "no nodes found"
					if len(filters) > 0 {
						none = "no node matches " + strings.Join(filters, " and ")
					}
					fmt.Fprintln(a.stderr, none)
					return
				}
				uuids := make([]string, len(ns))
				for i, n := range ns {
					uuids[i] = n.ServerUUID
				}
				short := uuidShortener(uuids)
				rows := make([][]string, len(ns))
				for i, n := range ns {
					link := valueOrZero(n.Link)
					rows[i] = []string{n.ID, orDash(n.Hostname), orDash(n.Serial), short(n.ServerUUID), formatNodePolicy(n, tombstones[n.ID]), sanitize(string(n.State)) + a.heldSuffix(n.Held), a.formatLink(n), a.formatNodeHealth(n), orDash(link.Image.Name), a.relativeTime(n.LastSeen), orDash(formatLabels(n.Labels)),
						orDash(link.Version), fmt.Sprint(link.CurrentGeneration), orDash(n.Note)}
				}
				a.printWideTable(w, []string{"NODE", "HOSTNAME", "SERIAL", "UUID", "POLICY", "STATE", "AGENT", "HEALTH", "IMAGE", "SEEN", "LABELS", "VERSION", "GENERATION", "NOTE"}, 3, rows)
			})
		}),
	}
	c.Flags().StringVar(&selector, "selector", "", "filter "+selectorExample)
	c.Flags().StringVar(&search, "search", "", "filter by text in the ID, UUID, hostname or serial number")
	c.Flags().BoolVar(&all, "all", false, "include decommissioned ones")
	c.Flags().StringArrayVar(&labels, "label", nil, "filter by label, as key=value (repeatable)")
	return c
}

// heldSuffix returns the suffix for the state of a node or placement whose registration
// state keeps it from serving.
func (a *app) heldSuffix(s api.RegistrationState) string {
	if s == "" {
		return ""
	}
	return ", " + a.colorize(yellow, "held ("+sanitize(string(s))+")")
}

// printHiddenCount prints how many decommissioned objects a list omits.
func (a *app) printHiddenCount(n int, what string) {
	if n > 0 {
		fmt.Fprintf(a.stderr, "%s not shown; use --all to include decommissioned ones\n", api.Count(n, what))
	}
}

func (a *app) nodeTicket() *cobra.Command {
	r := api.TicketRequest{}
	c := &cobra.Command{
		Use:   "ticket MACHINE --kind KIND",
		Short: "Issue a short-lived access ticket for a machine",
		Long: `Issue a short-lived ticket that proves to a machine that the control plane authorized
its bearer. The machine verifies it locally with "muster-host ticket". The maximum
lifetime is 1 minute for console tickets, 10 minutes for move tickets and 6 hours for
metadata tickets.`,
		Example: `  muster node ticket 8CX2P53 --kind metadata --seconds 600`,
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, m api.Registration) error {
			t, err := f.IssueTicket(c.Context(), m.ServerUUID, r)
			if err != nil {
				return err
			}
			return a.printResult(t, func(w io.Writer) {
				fmt.Fprintln(w, t.Ticket)
				fmt.Fprintf(a.stderr, "%s ticket for %s, valid until %s\n", t.Kind, t.ServerUUID, t.ExpiresAt.Format(time.RFC3339))
			})
		}),
	}
	choiceVar(c, &r.Kind, "kind", api.TicketConsole, "ticket type", api.TicketKinds...)
	numberVar(c.Flags(), &r.Seconds, "seconds", 0, 1, 6*3600, "lifetime in seconds (default: the maximum for its kind)")
	return c
}

// formatLink returns the connection status of a node's agent.
func (a *app) formatLink(n api.Node) string {
	l := n.Link
	switch {
	case l == nil, n.State == api.NodeDecommissioned:
		return "-"
	case n.Held != "": // The node's key is revoked, however recently it connected.
		return a.colorize(yellow, "blocked")
	case l.Linked:
		return a.colorize(green, "connected")
	}
	return a.colorize(red, "disconnected "+formatDuration(max(0, a.now().Sub(l.LastLinked))))
}
