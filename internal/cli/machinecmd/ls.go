package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
)

func machineLs(a *cmdutil.App) *cobra.Command {
	var imported, former bool
	var filter api.MachineViewFilter
	c := &cobra.Command{
		Use:   "ls",
		Short: "List machines with their status, address and health",
		Long: `List every machine that muster knows, sorted by name, whether it has only asked to
boot, was imported, awaits approval or is a node. IMAGE is the image that it runs, or else the
one that it is assigned. HEALTH counts a node's healthy placements, and names the most urgent
of the problems that "muster status" reports for the machine.

STATUS says what is true now. A node that is off or out of contact is disconnected, whatever
was asked of it. -o wide adds the states behind the status, and a selector filters by each:
registration, the node's policy and state, and boot. It also adds the hardware's totals, the
versions of its firmware, and the resources that were changed outside muster (DRIFT).`,
		Example: `  muster machine ls
  muster machine ls -o wide --watch
  muster machine ls --status drained -o name
  muster machine ls -l rack=r1 --needs-attention
  muster machine ls -l registration=approved,policy=no_provision
  muster machine ls -l firmware=2.9.0
  muster machine ls -l drift=yes -o csv
  muster machine ls --search 52:54:00`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			ctx := c.Context()
			switch {
			case former:
				return listFormerNodes(ctx, a, f)
			case imported:
				xs, err := api.All(ctx, f.ExpectedMachines, api.ExpectedMachineFilter{})
				if err != nil {
					return err
				}
				return printExpected(a, xs, find.Names(ctx, f))
			}
			views, err := find.MachineViews(ctx, f, filter)
			if err != nil {
				return err
			}
			return printMachineViews(a, views)
		}),
	}
	c.Flags().StringVar(&filter.Search, "search", "", "list the machines that have this text in their name, serial number, UUID, MAC address or address")
	cmdutil.ChoiceVar(c, &filter.Status, "status", "", "list the machines with this status", api.MachineStatuses...)
	cmdutil.SelectorVar(c, &filter.Selector, "filter")
	c.Flags().BoolVar(&filter.NeedsAttention, "needs-attention", false, "list the machines that muster status reports")
	c.Flags().BoolVar(&imported, "imported", false, "list the rows of muster machine import, also those of machines that have registered")
	c.Flags().BoolVar(&former, "former", false, "list decommissioned nodes, also those of machines that were reinstalled or forgotten")
	cmdutil.FlagExcludes(c, "former", "imported", "search", "status", "selector", "needs-attention")
	cmdutil.FlagExcludes(c, "imported", "search", "status", "selector", "needs-attention")
	return c
}

// statusLabel returns a machine's STATUS cell: the status text, with the severity that selects its color.
func statusLabel(v api.MachineView) display.Label {
	return display.Label{Text: v.StatusText(), Severity: display.MachineStatus(v.Status).Severity}
}

func printMachineViews(a *cmdutil.App, views []api.MachineView) error {
	return cmdutil.List[api.MachineView]{
		Columns: []string{"NAME", "SERIAL", "STATUS", "ADDRESS", "IMAGE", "AGENT", "SEEN", "HEALTH"},
		Wide: []string{
			"REGISTRATION", "POLICY", "STATE", "BOOT", "VERSION", "UUID", "NODE", "MAC", "PRODUCT", "LABELS",
			"CPUS", "MEMORY MIB", "BIOS", "BMC FIRMWARE", "NIC FIRMWARE", "DISK FIRMWARE", "DRIFT",
		},
		Row: func(v api.MachineView) []any {
			var boot api.BootRecord
			if len(v.Boots) > 0 {
				boot = api.BootRecord{State: v.Boots[0].State, Mode: v.Boots[0].Mode, RescueUntil: v.Boots[0].RescueUntil}
			}
			// Build just enough of a Node for formatLink and formatNodePolicy.
			node := api.Node{Held: v.NodeHeld, Policy: v.NodePolicy, State: v.NodeState}
			if !v.LastLinked.IsZero() {
				node.Link = &api.NodeLink{Linked: v.Connected, LastLinked: v.LastLinked}
			}
			agent := formatLink(a, node)
			if v.Status == api.StatusDisconnected {
				agent = "-" // The STATUS and SEEN columns already show this.
			}
			return []any{
				v.Name, v.Serial, statusLabel(v), v.Address, cmp.Or(v.RunningImage, v.Image), agent, v.LastSeen,
				formatHealth(a, v), v.Registration, formatNodePolicy(node, v.Expunged), v.NodeState, describeBoot(a, boot),
				v.AgentVersion, v.UUID, v.NodeID, strings.Join(v.MACs, ","), v.Product, cmdutil.FormatLabels(v.Labels),
				formatKnown(v.CPUs), formatKnown(v.MemoryMiB), v.Firmware.BIOS, v.Firmware.BMC,
				strings.Join(v.Firmware.NICs, ","), strings.Join(v.Firmware.Disks, ","), formatDrift(v.Drift),
			}
		},
		Name:  func(v api.MachineView) string { return status.Argument(&v, v.Name) },
		Empty: "no machines found",
	}.Print(a, views)
}

// formatKnown returns a total of a machine's hardware, or "" if the machine has not reported it.
func formatKnown(total int64) string {
	if total == 0 {
		return ""
	}
	return fmt.Sprint(total)
}

// formatDrift returns a machine's DRIFT cell: the resources that were changed outside muster.
func formatDrift(d *api.Drift) string {
	if d == nil {
		return ""
	}
	return cmp.Or(strings.Join(api.Strings(d.Resources), ","), "none")
}

// formatHealth returns a machine's HEALTH cell: the number of healthy placements and the most urgent
// problem, as in "2/3, apply failed". It omits a problem that the STATUS or AGENT column already shows.
func formatHealth(a *cmdutil.App, v api.MachineView) cmdutil.Styled {
	var parts []string
	var style cmdutil.Style
	switch {
	case v.LastLinked.IsZero(), v.Placements == 0:
		// The agent has never connected, or there is nothing to count.
	case !v.Connected:
		parts, style = []string{"unknown"}, cmdutil.Yellow
	default:
		parts = []string{fmt.Sprintf("%d/%d", v.HealthyPlacements, v.Placements)}
		if v.HealthyPlacements < v.Placements {
			style = cmdutil.Yellow
		}
	}
	if x := v.Attention; x != nil && !display.StatusShows(v, x.Kind) {
		parts = append(parts, strings.ReplaceAll(string(x.Kind), "_", " "))
		style = cmp.Or(cmdutil.StyleOf(display.Attention(x.Kind)), style)
	}
	return a.Colorize(style, cmp.Or(strings.Join(parts, ", "), "-"))
}

// describeBoot returns the state of a boot record, or its mode during a rescue.
func describeBoot(a *cmdutil.App, r api.BootRecord) display.Label {
	if r.Mode == api.RescueMode {
		return bootcmd.BootMode(a, r)
	}
	return display.State(r.State)
}

func listFormerNodes(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet) error {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{State: api.NodeDecommissioned})
	if err != nil {
		return err
	}
	slices.SortStableFunc(ns, func(x, y api.Node) int { return strings.Compare(x.Hostname, y.Hostname) })
	return cmdutil.List[api.Node]{
		Columns: []string{"NAME", "SERIAL", "NODE", "UUID", "CREATED"},
		Row: func(n api.Node) []any {
			return []any{n.Hostname, n.Serial, api.ShortID(n.ID), n.ServerUUID, n.CreatedAt}
		},
		Name:  func(n api.Node) string { return n.ID },
		Empty: "no decommissioned nodes found",
	}.Print(a, ns)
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

// formatNodePolicy returns a node's policy for display. "machine forget" and a factory reset also set the
// policy "expunged", which would mislead. So for a decommissioned node that policy is shown only if
// hasTombstone is true, which means that an operator really did expunge the machine.
func formatNodePolicy(n api.Node, hasTombstone bool) string {
	if n.State == api.NodeDecommissioned && n.Policy == api.PolicyExpunged && !hasTombstone {
		return "-"
	}
	return display.Clean(string(n.Policy))
}
