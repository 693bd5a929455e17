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

// node finds a node by its id, by the beginning of that if no other begins so, or
// the newest one of the machine that ref names.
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
		return api.Node{}, &hinted{usagef("%d nodes have ids that begin with %s: say more of it", len(begins), low), "muster node ls"}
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
	return api.Node{}, api.Problemf(api.CodeNotFound, "machine %s is %s, and has no node", m.ServerUUID, m.State)
}

func (a *app) nodeShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show NODE",
		Short:   "Show a node, its disks, what is placed on it, and who knows that it was expunged",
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
		told = `by hand; nothing is placed on it before "muster node hand-over"`
	}
	if d.Link != nil {
		holds, version = fmt.Sprintf("generation %d", d.Link.CurrentGeneration), said(d.Link.Version)
	}
	a.fields(w, "node", d.ID, "machine", d.ServerUUID, "host", said(d.Hostname), "serial", said(d.Serial),
		"policy", nodePolicy(d.Node, d.Expunged), "state", said(string(d.State))+a.held(d.Held), "made", a.ago(&d.CreatedAt), "seen", a.ago(d.LastSeen), "link", a.linked(d.Node), "holds", holds, "version", version, "declared", told,
		"labels", said(labelText(d.Labels)), "holds back", capacity(d.Reservoir), "note", said(d.Note))
	if d.Held != "" {
		a.warn(w, "it is %s", said(explain.Held(d.Held)))
	}
	if reason := d.ImageProblem(); reason != "" {
		a.warn(w, "%s", said(reason))
	}
	drawKept(w, d.Node)
	for _, o := range d.Commands {
		told := "and was not told yet"
		if o.DeliveredAt != nil {
			told = "and was told " + a.ago(o.DeliveredAt)
		}
		fmt.Fprintf(w, "waiting for its host, which was asked %s by %s to %s, %s\n", a.ago(&o.RequestedAt), said(o.RequestedBy), o.Kind.Describe(), told)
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
		fmt.Fprintf(w, "move %s brings %s from %s to %s since %s\n", v.ID, v.Placement, v.From, v.To, a.ago(&v.StartedAt))
	}
	for _, x := range d.Foreign {
		if x.AcknowledgedAt == nil {
			a.warn(w, "%s %s runs here and is not muster's", said(x.Kind), said(x.Name))
			continue
		}
		fmt.Fprintf(w, "%s %s runs here and is not muster's; acknowledged by %s\n", said(x.Kind), said(x.Name), said(x.AcknowledgedBy))
	}
}

// health is what a node's host sees of one placement, and since when.
func (a *app) health(all []api.PlacementHealth, id string) []string {
	for _, h := range all {
		switch {
		case h.ID != id:
		case !h.Healthy:
			return []string{a.paint(red, "not up: "+first(said(h.Reason), "it does not answer")), a.ago(&h.Since)}
		case !h.CaughtUp:
			return []string{a.paint(yellow, "up, not caught up"), a.ago(&h.Since)}
		default:
			return []string{a.paint(green, "up"), a.ago(&h.Since)}
		}
	}
	return []string{"-", "-"}
}

// nodeRaise is a verb that changes what is wanted of a node. A warning makes it
// ask for the machine to be named twice.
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
					warning += "; before that, " + explain.GivesUp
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
					does = "has left: it is decommissioned"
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
		c.Flags().BoolVar(&removal.KeepBootRecords, "keep-boot-records", false, "its enrolled boot records go on serving its image")
	}
	return c
}

func drawKept(w io.Writer, n api.Node) {
	if n.KeepBootRecords {
		fmt.Fprintln(w, "its removal keeps its enrolled boot records")
	}
}

func (a *app) nodeExpunge() *cobra.Command {
	var o repeated
	var x api.ExpungeRequest
	c := &cobra.Command{
		Use:   "expunge NODE",
		Short: "Cut a node off for good: it is gone, stolen, or must be treated so",
		Long: `Cut a node off at once and for good: its key is dead for ever, its boot records
serve nothing, its disks are expunged and what is placed there is lost. A
tombstone keeps the machine out, whatever it says of itself, until an operator
readmits it. It cannot be taken back.

To let a node go in good order, use graceful-remove. This waits for nothing, not
even for the claims of other schedulers (muster claim). It takes an admin in person,
the machine's serial number, and a reason, which everybody who asks is told. A
node that was expunged before keeps its first reason.`,
		Example: `  muster node expunge 8CX2P53 --reason "its mainboard burnt"
  muster node expunge 8CX2P53 --yes --serial 8CX2P53 --reason "stolen from rack 4"`,
		Args: names("NODE"),
		RunE: on(a, node, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			if x.Confirm, err = o.ask(c.Context(), a, d.Serial, d.ServerUUID, "machine "+d.ServerUUID, "it is cut off for good, and everything that is placed there is lost"); err != nil {
				return err
			}
			if d, err = f.ExpungeNode(c.Context(), n.ID, x); err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) is expunged\n", d.ID, called(d.Node))
				a.drawNodeClaims(w, d)
				a.drawTombstone(w, d.Expunged)
				fmt.Fprintf(a.stderr, "who knows of it: muster node show %s\n", api.ShortID(d.ID))
				a.howFar(api.SubjectNode, api.ShortID(d.ID))
			})
		}),
	}
	o.bind(c)
	needsReason(c, &x.Reason)
	return c
}

// howFar says how to look at what a verb has begun, which ends later.
func (a *app) howFar(kind api.Subject, name string) {
	fmt.Fprintf(a.stderr, "how far that is: muster explain %s %s\n", kind, said(name))
}

// needsReason is for what cannot be taken back: whoever finds it gone is told why.
func needsReason(c *cobra.Command, reason *string) {
	c.Flags().StringVar(reason, "reason", "", "why, in one line, for the audit and whoever asks later (needed)")
	c.PreRunE = func(*cobra.Command, []string) error {
		if *reason == "" {
			return usagef("--reason is needed: why, for the audit and whoever asks later")
		}
		return nil
	}
}

func (a *app) nodeAcknowledge() *cobra.Command {
	return &cobra.Command{
		Use:   "acknowledge-foreign NODE",
		Short: "Say that workloads there which are not muster's may be lost",
		Long: `Say that the virtual machines and containers which run on a node now, and are
not muster's, may be lost: a factory reset is refused until somebody has looked.
One that turns up later has to be acknowledged again.`,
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
