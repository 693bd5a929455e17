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
func node(ctx context.Context, f api.Fleet, ref string) (api.Node, error) {
	ns, err := f.Nodes(ctx)
	if err != nil {
		return api.Node{}, err
	}
	low := strings.ToLower(ref)
	var begins []api.Node
	for _, n := range ns {
		if n.ID == low {
			return n, nil
		}
		if len(low) >= least && strings.HasPrefix(n.ID, low) {
			begins = append(begins, n)
		}
	}
	switch {
	case len(begins) == 1:
		return begins[0], nil
	case len(begins) > 1:
		return api.Node{}, &hinted{usagef("%d node IDs start with %s: use a longer prefix", len(begins), low), "muster node ls"}
	}
	m, err := machine(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return formerNode(ns, ref)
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
		Args:    names("NODE"),
		RunE: on(a, node, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) { a.drawNode(w, d) })
		}),
	}
}

func (a *app) drawNode(w io.Writer, d api.NodeDetail) {
	holds, version, told := "", "", ""
	if d.Manual && d.State != api.NodeDecommissioned {
		told = `manually; the planner ignores it until "muster node hand-over"`
	}
	if d.Link != nil {
		holds, version = fmt.Sprint(d.Link.CurrentGeneration), said(d.Link.Version)
	}
	a.fields(w, "node", d.ID, "machine", d.ServerUUID, "hostname", said(d.Hostname), "serial", said(d.Serial),
		"policy", nodePolicy(d.Node, d.Expunged), "state", said(string(d.State))+a.held(d.Held), "created", a.ago(&d.CreatedAt), "seen", a.ago(d.LastSeen), "agent", a.linked(d.Node), "generation", holds, "version", version, "managed", told,
		"labels", said(labelText(d.Labels)), "reserved", capacity(d.Reservoir), "note", said(d.Note))
	if d.Held != "" {
		a.warn(w, "the node is %s", said(explain.Held(d.Held)))
	}
	if reason := d.ImageProblem(); reason != "" {
		a.warn(w, "%s", said(reason))
	}
	drawKept(w, d.Node)
	for _, o := range d.Commands {
		told := "not delivered yet"
		if o.DeliveredAt != nil {
			told = "delivered " + a.ago(o.DeliveredAt)
		}
		fmt.Fprintf(w, "pending command, requested %s by %s: %s (%s)\n", a.ago(&o.RequestedAt), said(o.RequestedBy), o.Kind.Describe(), told)
	}
	if d.DeliveryFailure != nil {
		a.warn(w, "%s", said(explain.Untold(*d.DeliveryFailure)))
	}
	a.drawNodeClaims(w, d)
	a.drawTombstone(w, d.Expunged)
	if len(d.Disks) > 0 {
		slices.SortStableFunc(d.Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.Disk.Path, b.Disk.Path) })
		rows := make([][]string, len(d.Disks))
		for i, k := range d.Disks {
			rows[i] = []string{k.ID, dash(k.Disk.Path), dash(k.Disk.Serial), size(k.Disk.Size), inPool(k), diskPolicy(k), a.diskState(k), dash(labelText(k.Labels))}
		}
		fmt.Fprintln(w)
		grid(w, []string{"DISK", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "LABELS"}, rows)
	}
	if len(d.Placements) > 0 {
		rows := make([][]string, len(d.Placements))
		for i, p := range d.Placements {
			state := said(string(p.State))
			if p.State != api.PlacementLost {
				state += a.held(d.Held)
			}
			rows[i] = append([]string{p.ID, said(p.Module), said(string(p.Kind)), state}, a.health(d.Health, p.ID)...)
		}
		fmt.Fprintln(w)
		grid(w, []string{"PLACEMENT", "MODULE", "KIND", "STATE", "HEALTH", "SINCE"}, rows)
	}
	for _, v := range d.Moves {
		fmt.Fprintf(w, "move %s: %s from %s to %s, started %s\n", v.ID, v.Placement, v.From, v.To, a.ago(&v.StartedAt))
	}
	for _, x := range d.Foreign {
		if x.AcknowledgedAt == nil {
			a.warn(w, "%s %s runs on this node and is not managed by muster", said(x.Kind), said(x.Name))
			continue
		}
		fmt.Fprintf(w, "%s %s runs on this node and is not managed by muster; acknowledged by %s\n", said(x.Kind), said(x.Name), said(x.AcknowledgedBy))
	}
}

// healthCells returns the HEALTH and SINCE cells of one placement.
func (a *app) health(all []api.PlacementHealth, id string) []string {
	for _, h := range all {
		switch {
		case h.ID != id:
		case !h.Healthy:
			return []string{a.paint(red, "down: "+first(said(h.Reason), "not responding")), a.ago(&h.Since)}
		case !h.CaughtUp:
			return []string{a.paint(yellow, "up, not caught up"), a.ago(&h.Since)}
		default:
			return []string{a.paint(green, "up"), a.ago(&h.Since)}
		}
	}
	return []string{"-", "-"}
}

// nodeTransitionCmd returns a command that changes a node's policy. If warning is not
// empty, the command asks for the machine's serial number.
func (a *app) nodeRaise(verb, shortHelp, long, done, warning string) *cobra.Command {
	e := raises(lifecycle.Nodes, verb)
	var removal api.RemoveNodeRequest
	var o repeated
	c := &cobra.Command{
		Use:     verb + " NODE",
		Short:   shortHelp,
		Long:    long,
		Example: "  muster node " + verb + " 8CX2P53",
		Args:    names("NODE"),
		RunE: on(a, node, func(c *cobra.Command, f fleet, n api.Node) error {
			if warning != "" {
				d, err := f.Node(c.Context(), n.ID)
				if err != nil {
					return err
				}
				warning := warning
				if d.Manual && d.State != api.NodeDecommissioned {
					warning += "; first, " + explain.GivesUp
				}
				if _, err := o.ask(c.Context(), a, d.Serial, d.ServerUUID, "machine "+d.ServerUUID, warning); err != nil {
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
			return a.show(n, func(w io.Writer) {
				does := done
				if n.State == api.NodeDecommissioned {
					does = "decommissioned"
				}
				fmt.Fprintf(w, "%s (%s) %s\n", n.ID, called(n), does)
				drawKept(w, n)
				if n.State != api.NodeDecommissioned {
					a.warnHeld(was)
				}
				if e == lifecycle.Quiesce || e == lifecycle.GracefulRemove {
					a.drawClaims(w, cs)
					a.howFar(api.SubjectNode, api.ShortID(n.ID))
				}
			})
		}),
	}
	if warning != "" {
		o.bind(c)
	}
	if e == lifecycle.GracefulRemove {
		c.Flags().BoolVar(&removal.KeepBootRecords, "keep-boot-records", false, "keep serving the machine's image from its enrolled boot records")
	}
	return c
}

func drawKept(w io.Writer, n api.Node) {
	if n.KeepBootRecords {
		fmt.Fprintln(w, "its enrolled boot records are kept after removal")
	}
}

func (a *app) nodeExpunge() *cobra.Command {
	var o repeated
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
		Args: names("NODE"),
		RunE: on(a, node, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			if x.Confirm, err = o.ask(c.Context(), a, d.Serial, d.ServerUUID, "machine "+d.ServerUUID, "the node will be permanently removed and all of its placements lost"); err != nil {
				return err
			}
			if d, err = f.ExpungeNode(c.Context(), n.ID, x); err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) expunged\n", d.ID, called(d.Node))
				a.drawNodeClaims(w, d)
				a.drawTombstone(w, d.Expunged)
				fmt.Fprintf(a.stderr, "see booter confirmations: muster node show %s\n", api.ShortID(d.ID))
				a.howFar(api.SubjectNode, api.ShortID(d.ID))
			})
		}),
	}
	o.bind(c)
	needsReason(c, &x.Reason)
	return c
}

// printProgressHint prints the command that shows the progress of an asynchronous
// operation.
func (a *app) howFar(kind api.Subject, name string) {
	fmt.Fprintf(a.stderr, "follow progress: muster explain %s %s\n", kind, said(name))
}

// requireReason adds a mandatory --reason flag, for operations that others will need to
// understand later.
func needsReason(c *cobra.Command, reason *string) {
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
		Args:    names("NODE"),
		RunE: on(a, node, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.AcknowledgeForeign(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "%s on %s acknowledged\n", api.Count(len(d.Foreign), "foreign workload"), d.Title())
			})
		}),
	}
}
