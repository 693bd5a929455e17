package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
)

func (a *app) nodeCmd() *cobra.Command {
	selectable := func(c *cobra.Command) *cobra.Command { return a.withSelector(c, "NODE", nodeTargets) }
	return groupCmd("node", "Manage nodes, the machines in the fleet",
		`A node is a machine that belongs to the fleet. Its policy is the state you requested,
and its state is the actual one. NODE is a node ID, or the machine's serial number,
hostname, MAC address or UUID.

Commands that change a node accept --selector instead of NODE, for example --selector
rack=r1,model="PowerEdge R640". It matches labels and the properties policy, state,
registration, host, vendor, model and serial. The command lists the matching nodes and
asks you to type their count. A failure on one node does not stop the others.`,
		a.nodeLs(), a.nodeShow(), a.nodeAdd(), selectable(a.nodeLabel()), selectable(a.nodeReservoir()), selectable(a.nodeNote()), a.nodeTicket(),
		selectable(a.nodeDeclare()), selectable(a.nodeHandOver()), a.nodeDeclaration(), selectable(a.nodeReport()), a.nodeBriefing(), a.nodeOwned(), a.nodeHealth(), selectable(a.nodeResolve()), selectable(a.nodeGrant()), a.nodeGrants(), selectable(a.nodeRevoke()), a.nodeProfile(),
		a.nodeInventory(), selectable(a.nodeReboot()),
		selectable(a.nodeTransitionCmd("no-provision", "Stop placing new work on a node", "Stop placing new work on a node. Existing placements keep running. Undo with resume.", "will receive no new placements", "")),
		selectable(a.nodeTransitionCmd("quiesce", "Drain a node for maintenance", "Drain a node for maintenance: move the placements that can move and stop the rest.\nUndo with resume.", "is draining", "")),
		selectable(a.nodeTransitionCmd("resume", "Return a node to service", "Return a node to service. Cancels no-provision, quiesce or an unfinished graceful\nremoval.", "resumed", "")),
		selectable(a.nodeTransitionCmd("graceful-remove", "Drain a node, then remove it from the fleet",
			`Drain a node, then remove it from the fleet. Once it is empty, the node and its disks
are decommissioned, its key is revoked and its boot records are no longer served. A
node with no placements or claims is removed immediately. Until then, resume cancels
the removal.

On a manually managed node, the agent first removes its resources, as with "muster node
retire". The removal cannot be canceled once the agent has received that command.

With --keep-boot-records, the machine still boots its image at its address, without a
root password. It is not a fleet member, and its disks are not touched until a factory
reset and a new approval.`,
			"will be removed once it is drained", "the node will leave the fleet as soon as it has no placements")),
		selectable(a.nodeRetire()), selectable(a.nodeRekey()), selectable(a.nodeExpunge()), selectable(a.nodeAcknowledge()))
}

func (a *app) nodeLs() *cobra.Command {
	var labels []string
	var all bool
	var selector string
	c := &cobra.Command{
		Use:   "ls",
		Short: "List nodes",
		Example: `  muster node ls
  muster node ls --all
  muster node ls --label rack=r1
  muster node ls --selector rack=r1,policy=quiesce`,
		Args: exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			want, err := parseLabelFilter(labels)
			if err != nil {
				return err
			}
			ns, err := f.Nodes(c.Context())
			if err != nil {
				return err
			}
			ns = slices.DeleteFunc(slices.Clone(ns), func(n api.Node) bool { return !module.Selects(want, n.Labels) })
			if selector != "" {
				if ns, err = selectNodes(c.Context(), f, ns, selector); err != nil {
					return err
				}
				labels = append(labels, strings.Split(selector, ",")...)
			}
			hidden := len(ns)
			ns = slices.DeleteFunc(ns, func(n api.Node) bool { return !all && n.State == api.NodeDecommissioned })
			hidden -= len(ns)
			tombstones, err := loadTombstones(c.Context(), f, ns)
			if err != nil {
				return err
			}
			return a.printResult(nonNil(ns), func(w io.Writer) {
				defer a.printHiddenCount(hidden, "node")
				if len(ns) == 0 {
					none := "no nodes found"
					if len(labels) > 0 {
						none = "no node matches " + strings.Join(labels, " and ")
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
					rows[i] = []string{n.ID, orDash(n.Hostname), orDash(n.Serial), short(n.ServerUUID), formatNodePolicy(n, tombstones[n.ID]), sanitize(string(n.State)) + a.heldSuffix(n.Held), a.formatLink(n), a.relativeTime(n.LastSeen), orDash(formatLabels(n.Labels))}
				}
				printTable(w, []string{"NODE", "HOSTNAME", "SERIAL", "UUID", "POLICY", "STATE", "AGENT", "SEEN", "LABELS"}, rows)
			})
		}),
	}
	c.Flags().StringVar(&selector, "selector", "", "filter by labels or properties, KEY=VALUE[,KEY=VALUE]...")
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
		Args:    exactArgs("MACHINE"),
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

func (a *app) booterCmd() *cobra.Command {
	return groupCmd("booter", "Manage booters, which serve DHCP, boot files and the boot bus", "", a.booterLs(), a.booterRm())
}

// printBooterFindings prints the other DHCP servers and the boot loops that a booter
// has detected.
func (a *app) printBooterFindings(w io.Writer, b api.BooterStatus) {
	for _, s := range b.OtherServers {
		switch {
		case s.Differs == 0:
			fmt.Fprintf(w, "%s: %s appears to be another booter: its DHCP replies matched the boot records %s\n", sanitize(b.Booter), sanitize(s.Address), api.Times(s.Same))
		case b.Proxy:
			fmt.Fprintf(w, "%s: %s has assigned addresses on this segment %s\n", sanitize(b.Booter), sanitize(s.Address), api.Times(s.Differs))
		default:
			did := "offered " + sanitize(s.Offered) + " to " + sanitize(s.MAC)
			if s.Offered == "" {
				did = "refused " + sanitize(s.MAC) + " its address"
			}
			a.warn(w, "%s: a second DHCP server, %s, answered %s on this segment, most recently %s (it %s); disable that server, or run the booter with --proxy",
				sanitize(b.Booter), sanitize(s.Address), api.Times(s.Differs), a.relativeTime(&s.LastSeen), did)
		}
	}
	for _, l := range b.Loops {
		a.warn(w, "%s: boot loop: %s was served its %s %s without progress; serving is paused until %s",
			sanitize(b.Booter), sanitize(l.MAC), sanitize(l.Stage), api.Times(l.Count), l.Until.UTC().Format("15:04:05 UTC"))
	}
}

func (a *app) booterLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List booters",
		Example: `  muster booter ls`,
		Args:    exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			bs, err := f.Booters(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(nonNil(bs), func(w io.Writer) {
				if len(bs) == 0 {
					fmt.Fprintln(a.stderr, "no booters found")
					return
				}
				rows := make([][]string, len(bs))
				for i, b := range bs {
					rows[i] = []string{orDash(b.Booter), fmt.Sprint(b.Seq), fmt.Sprint(len(b.Staged)), fmt.Sprint(b.SessionCount), a.formatBooterSeen(b)}
				}
				printTable(w, []string{"BOOTER", "REVISION", "STAGED IMAGES", "CONNECTED", "SEEN"}, rows)
				for _, b := range bs {
					for _, e := range b.Errors {
						a.warn(w, "%s: %s", sanitize(b.Booter), sanitize(e))
					}
					a.printBooterFindings(w, b)
				}
			})
		}),
	}
}

func (a *app) formatBooterSeen(b api.BooterStatus) string {
	if b.Stopped {
		return "stopped " + a.relativeTime(b.LastSeen)
	}
	return a.relativeTime(b.LastSeen)
}

func (a *app) booterRm() *cobra.Command {
	return &cobra.Command{
		Use:   "rm BOOTER",
		Short: "Remove a booter that is permanently gone",
		Long: `Remove a booter whose host has failed or been replaced. Expunges no longer wait for
its confirmation. Machines that were connected to it are marked disconnected, and their
approvals are canceled unless setup has started.

A booter that reported in the last 45 seconds cannot be removed unless it shut down
cleanly: stop it first, or wait. A removed booter reappears if it reports again. Its
keys are not revoked; use "muster key revoke" if it was lost or stolen.

Exits with code 4 if the booter does not exist, or 6 if it is still reporting.`,
		Example: `  muster booter ls
  muster booter rm rack1`,
		Args: exactArgs("BOOTER"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if err := f.RemoveBooter(c.Context(), args[0]); err != nil {
				return err
			}
			return a.printResult(map[string]string{"booter": args[0], "removed": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "booter %s removed\n", sanitize(args[0]))
			})
		}),
	}
}
