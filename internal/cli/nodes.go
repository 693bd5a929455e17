package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// findNode resolves a node ID or unique ID prefix. If ref identifies a machine instead,
// it returns that machine's newest node.
func findNode(ctx context.Context, f api.Fleet, ref string) (api.Node, error) {
	ns, err := f.Nodes(ctx)
	if err != nil {
		return api.Node{}, err
	}
	low := strings.ToLower(ref)
	var prefixed []api.Node
	for _, n := range ns {
		if n.ID == low {
			return n, nil
		}
		if len(low) >= minPrefixLen && strings.HasPrefix(n.ID, low) {
			prefixed = append(prefixed, n)
		}
	}
	switch {
	case len(prefixed) == 1:
		return prefixed[0], nil
	case len(prefixed) > 1:
		return api.Node{}, &hintError{usagef("%d node IDs start with %s: use a longer prefix", len(prefixed), low), "muster node ls"}
	}
	m, err := findRegistration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return findDecommissionedNode(ns, ref)
	}
	if err != nil {
		return api.Node{}, err
	}
	for i := len(ns) - 1; i >= 0; i-- {
		if ns[i].ServerUUID == m.ServerUUID {
			return ns[i], nil
		}
	}
	return api.Node{}, api.Problemf(api.CodeNotFound, "machine %s is %s and has no node", m.ServerUUID, m.State)
}

func (a *app) nodeShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show NODE",
		Short:   "Show a node's details, disks and placements",
		Example: `  muster node show 8CX2P53`,
		Args:    exactArgs("NODE"),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) { a.printNode(w, d) })
		}),
	}
}

func (a *app) printNode(w io.Writer, d api.NodeDetail) {
	generation, version, status := "", "", ""
	if d.Manual && d.State != api.NodeDecommissioned {
		status = `manually; the planner ignores it until "muster node hand-over"`
	}
	if d.Link != nil {
		generation, version = fmt.Sprint(d.Link.CurrentGeneration), sanitize(d.Link.Version)
	}
	a.printFields(w, "node", d.ID, "machine", d.ServerUUID, "hostname", sanitize(d.Hostname), "serial", sanitize(d.Serial),
		"policy", formatNodePolicy(d.Node, d.Expunged), "state", sanitize(string(d.State))+a.heldSuffix(d.Held), "created", a.relativeTime(&d.CreatedAt), "seen", a.relativeTime(d.LastSeen), "agent", a.formatLink(d.Node), "generation", generation, "version", version, "managed", status,
		"labels", sanitize(formatLabels(d.Labels)), "reserved", formatCapacity(d.Reservoir), "note", sanitize(d.Note))
	if d.Held != "" {
		a.warn(w, "the node is %s", sanitize(explain.Held(d.Held)))
	}
	if reason := d.ImageProblem(); reason != "" {
		a.warn(w, "%s", sanitize(reason))
	}
	printKeptBootRecords(w, d.Node)
	for _, o := range d.Commands {
		status := "not delivered yet"
		if o.DeliveredAt != nil {
			status = "delivered " + a.relativeTime(o.DeliveredAt)
		}
		fmt.Fprintf(w, "pending command, requested %s by %s: %s (%s)\n", a.relativeTime(&o.RequestedAt), sanitize(o.RequestedBy), o.Kind.Describe(), status)
	}
	if d.DeliveryFailure != nil {
		a.warn(w, "%s", sanitize(explain.Untold(*d.DeliveryFailure)))
	}
	a.printNodeClaims(w, d)
	a.printTombstone(w, d.Expunged)
	if len(d.Disks) > 0 {
		slices.SortStableFunc(d.Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.Disk.Path, b.Disk.Path) })
		rows := make([][]string, len(d.Disks))
		for i, k := range d.Disks {
			rows[i] = []string{k.ID, orDash(k.Disk.Path), orDash(k.Disk.Serial), formatSize(k.Disk.Size), formatPoolMembership(k), formatDiskPolicy(k), a.formatDiskState(k), orDash(formatLabels(k.Labels))}
		}
		fmt.Fprintln(w)
		printTable(w, []string{"DISK", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "LABELS"}, rows)
	}
	if len(d.Placements) > 0 {
		rows := make([][]string, len(d.Placements))
		for i, p := range d.Placements {
			state := sanitize(string(p.State))
			if p.State != api.PlacementLost {
				state += a.heldSuffix(d.Held)
			}
			rows[i] = append([]string{p.ID, sanitize(p.Module), sanitize(string(p.Kind)), state}, a.healthCells(d.Health, p.ID)...)
		}
		fmt.Fprintln(w)
		printTable(w, []string{"PLACEMENT", "MODULE", "KIND", "STATE", "HEALTH", "SINCE"}, rows)
	}
	for _, v := range d.Moves {
		fmt.Fprintf(w, "move %s: %s from %s to %s, started %s\n", v.ID, v.Placement, v.From, v.To, a.relativeTime(&v.StartedAt))
	}
	for _, x := range d.Foreign {
		if x.AcknowledgedAt == nil {
			a.warn(w, "%s %s runs on this node and is not managed by muster", sanitize(x.Kind), sanitize(x.Name))
			continue
		}
		fmt.Fprintf(w, "%s %s runs on this node and is not managed by muster; acknowledged by %s\n", sanitize(x.Kind), sanitize(x.Name), sanitize(x.AcknowledgedBy))
	}
}

// healthCells returns the HEALTH and SINCE cells of one placement.
func (a *app) healthCells(all []api.PlacementHealth, id string) []string {
	for _, h := range all {
		switch {
		case h.ID != id:
		case !h.Healthy:
			return []string{a.colorize(red, "down: "+firstNonEmpty(sanitize(h.Reason), "not responding")), a.relativeTime(&h.Since)}
		case !h.CaughtUp:
			return []string{a.colorize(yellow, "up, not caught up"), a.relativeTime(&h.Since)}
		default:
			return []string{a.colorize(green, "up"), a.relativeTime(&h.Since)}
		}
	}
	return []string{"-", "-"}
}

// nodeTransitionCmd returns a command that changes a node's policy. If warning is not
// empty, the command asks for the machine's serial number.
func (a *app) nodeTransitionCmd(verb, shortHelp, long, done, warning string) *cobra.Command {
	e := eventForVerb(lifecycle.Nodes, verb)
	var removal api.RemoveNodeRequest
	var o confirmFlags
	c := &cobra.Command{
		Use:     verb + " NODE",
		Short:   shortHelp,
		Long:    long,
		Example: "  muster node " + verb + " 8CX2P53",
		Args:    exactArgs("NODE"),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			if warning != "" {
				d, err := f.Node(c.Context(), n.ID)
				if err != nil {
					return err
				}
				warning := warning
				if d.Manual && d.State != api.NodeDecommissioned {
					warning += "; first, " + explain.GivesUp
				}
				if _, err := o.confirm(c.Context(), a, d.Serial, d.ServerUUID, "machine "+d.ServerUUID, warning); err != nil {
					return err
				}
			}
			was := n
			var err error
			if c.Flags().Changed("keep-boot-records") {
				n, err = f.RemoveNode(c.Context(), n.ID, removal)
			} else {
				n, err = f.TransitionNode(c.Context(), n.ID, e)
			}
			if err != nil {
				return err
			}
			cs, err := f.Claims(c.Context(), api.ClaimFilter{NodeID: n.ID})
			if err != nil {
				return err
			}
			return a.printResult(n, func(w io.Writer) {
				result := done
				if n.State == api.NodeDecommissioned {
					result = "decommissioned"
				}
				fmt.Fprintf(w, "%s (%s) %s\n", n.ID, nodeName(n), result)
				printKeptBootRecords(w, n)
				if n.State != api.NodeDecommissioned {
					a.warnHeld(was)
				}
				if e == lifecycle.Quiesce || e == lifecycle.GracefulRemove {
					a.printClaims(w, cs)
					a.printProgressHint(api.SubjectNode, api.ShortID(n.ID))
				}
			})
		}),
	}
	if warning != "" {
		o.addFlags(c)
	}
	if e == lifecycle.GracefulRemove {
		c.Flags().BoolVar(&removal.KeepBootRecords, "keep-boot-records", false, "keep serving the machine's image from its enrolled boot records")
	}
	return c
}

func printKeptBootRecords(w io.Writer, n api.Node) {
	if n.KeepBootRecords {
		fmt.Fprintln(w, "its enrolled boot records are kept after removal")
	}
}

func (a *app) nodeExpunge() *cobra.Command {
	var o confirmFlags
	var x api.ExpungeRequest
	c := &cobra.Command{
		Use:   "expunge NODE",
		Short: "Permanently remove a failed, lost or stolen node",
		Long: `Immediately and permanently remove a failed, lost or stolen node. Its key is revoked,
its boot records are no longer served, its disks are expunged and its placements are
lost. A tombstone blocks the machine from registering until an operator readmits it.
This cannot be undone.

Expunge does not wait for anything, including other schedulers' claims. To remove a
working node, use graceful-remove.

Requires an admin login, the machine's serial number and a reason. Expunging a node
again keeps the original reason.`,
		Example: `  muster node expunge 8CX2P53 --reason "mainboard failure"
  muster node expunge 8CX2P53 --yes --serial 8CX2P53 --reason "stolen from rack 4"`,
		Args: exactArgs("NODE"),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			if x.Confirm, err = o.confirm(c.Context(), a, d.Serial, d.ServerUUID, "machine "+d.ServerUUID, "the node will be permanently removed and all of its placements lost"); err != nil {
				return err
			}
			if d, err = f.ExpungeNode(c.Context(), n.ID, x); err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) expunged\n", d.ID, nodeName(d.Node))
				a.printNodeClaims(w, d)
				a.printTombstone(w, d.Expunged)
				fmt.Fprintf(a.stderr, "see booter confirmations: muster node show %s\n", api.ShortID(d.ID))
				a.printProgressHint(api.SubjectNode, api.ShortID(d.ID))
			})
		}),
	}
	o.addFlags(c)
	requireReason(c, &x.Reason)
	return c
}

// printProgressHint prints the command that shows the progress of an asynchronous
// operation.
func (a *app) printProgressHint(kind api.Subject, name string) {
	fmt.Fprintf(a.stderr, "follow progress: muster explain %s %s\n", kind, sanitize(name))
}

// requireReason adds a mandatory --reason flag, for operations that others will need to
// understand later.
func requireReason(c *cobra.Command, reason *string) {
	c.Flags().StringVar(reason, "reason", "", "one-line reason, recorded in the audit log (required)")
	c.PreRunE = func(*cobra.Command, []string) error {
		if *reason == "" {
			return usagef("--reason is required; it is recorded in the audit log")
		}
		return nil
	}
}

func (a *app) nodeAcknowledge() *cobra.Command {
	return &cobra.Command{
		Use:   "acknowledge-foreign NODE",
		Short: "Accept the loss of workloads that muster does not manage",
		Long: `Acknowledge that the virtual machines and containers that run on a node and are not
managed by muster may be lost. A factory reset is refused until you do. Workloads that
appear later need a new acknowledgment.`,
		Example: `  muster node acknowledge-foreign 8CX2P53`,
		Args:    exactArgs("NODE"),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.AcknowledgeForeign(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				fmt.Fprintf(w, "%s on %s acknowledged\n", api.Count(len(d.Foreign), "foreign workload"), d.Title())
			})
		}),
	}
}
