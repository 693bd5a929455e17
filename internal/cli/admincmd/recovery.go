package admincmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func recoveryCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("recovery", "Review a database that went back in time, and resume",
		`After a restore, a copied database file or a failover to a lagging replica, musterd enters
recovery mode. It then serves only operators, and plans and delivers nothing.

Review what was lost, repeat the changes that you want to keep, and resume. A node that has a
declaration which the database lost stays held until the two are equal, or until you accept
the rollback.`,
		recoveryShow(a), recoveryResume(a), recoveryAccept(a))
}

func recoveryShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show",
		Short: "Show what the database lost, and the held nodes",
		Long: `Show whether musterd is in recovery mode and why, the lost changes that its state
directory recorded and whether each was repeated, and what accepting the rollback would do
on each held node.`,
		Example: `  muster admin recovery show`,
		RunE:    cmdutil.CallAndShow(a, cmdutil.Fleet.Recovery, printRecovery),
	}
}

// printRecovery prints the state of recovery mode, the changes that the database lost, the nodes whose
// declarations are held back, and the operator's next step.
func printRecovery(a *cmdutil.App, w io.Writer, r api.Recovery) {
	if !r.Active && r.HeldTotal+r.Unchecked == 0 {
		fmt.Fprintln(w, "not in recovery mode, and no node is held")
		return
	}
	entry := func(seq int64, at time.Time) string {
		return fmt.Sprintf("audit entry %d, %s UTC", seq, at.UTC().Format(time.DateTime))
	}
	fields := []any{"recovery mode", "off"}
	if r.Active {
		lost := "unknown; no checkpoint so far is newer than the database"
		if r.LostSeq > 0 {
			lost = entry(r.LostSeq, r.LostAt)
		}
		fields = []any{
			"recovery mode", a.Colorize(cmdutil.Red, "on"),
			"cause", r.Cause,
			"database ends at", entry(r.RestoredSeq, r.RestoredAt),
			"lost up to", lost,
		}
	}
	fields = append(fields, "held nodes", fmt.Sprint(r.HeldTotal), "not yet connected", api.Count(r.Unchecked, "node"))
	a.PrintFields(w, fields...)

	if r.Active && len(r.LostChanges) > 0 {
		var rows [][]any
		for _, e := range r.LostChanges {
			rows = append(rows, []any{e.At.UTC().Format(time.DateTime), e.Actor, e.Action, e.Subject, display.Repeated(e)})
		}
		fmt.Fprintln(w, "\nLost changes. muster repeats only those that took access away:")
		a.PrintTable(w, []string{"AT (UTC)", "ACTOR", "ACTION", "SUBJECT", "REPEATED"}, rows)
	}
	if len(r.Held) > 0 {
		fmt.Fprintln(w, "\nHeld nodes, and what accepting the rollback would do:")
		printHeldNodes(a, w, r.Held)
	}
	if more := r.HeldTotal - len(r.Held); more > 0 {
		fmt.Fprintf(w, "and %d more\n", more)
	}

	switch {
	case r.Active:
		fmt.Fprintln(w)
		if warning := r.Warning(); warning != "" {
			a.Warn(w, "%s", warning)
		}
		fmt.Fprintln(w, "next: repeat the changes that you want to keep, then run muster admin recovery resume")
	case r.HeldTotal > 0:
		fmt.Fprintln(w, "\nnext: declare again what a node should keep, or run muster admin recovery accept MACHINE")
	}
}

func printHeldNodes(a *cmdutil.App, w io.Writer, held []api.HeldNode) {
	var rows [][]any
	for _, n := range held {
		title := cmdutil.ListedNodeTitle(n.NodeID, n.Hostname)
		for _, effect := range n.Effects() {
			rows = append(rows, []any{cmdutil.Plain(title), effect})
			title = "" // only a node's first row names the node
		}
	}
	a.PrintTable(w, []string{"NODE", "EFFECT"}, rows)
}

func recoveryResume(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "resume",
		Short: "End recovery mode",
		Long: `End recovery mode. API keys, booters and the planner work again. Held nodes stay held,
so this removes nothing from them. Unfinished reboots and patches are paused.`,
		Example:     `  muster admin recovery resume`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			r, err := f.Recovery(c.Context())
			if err != nil {
				return err
			}
			if r.Active {
				change := cmdutil.Change{Action: "end recovery mode", Warning: r.Warning()}
				if err := a.Send(c, change, f.ResumeFromRecovery); err != nil {
					return err
				}
				r, err = f.Recovery(c.Context())
			}
			return cmdutil.Show(a, printRecovery)(r, err)
		}),
	}
}

func recoveryAccept(a *cmdutil.App) *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use:   "accept [MACHINE...]",
		Short: "Give held nodes the database's declarations",
		Long: `Accept that held nodes lose the changes that the database lost. Each node then applies
the database's declaration at once: it removes and changes what muster admin recovery show lists,
without regard to the disruption budget. It keeps the guests that it claims. What must not
run twice starts only once no other node may be running it.

If a node has data that the database does not know, you must type its module's name, or pass it
with --abandon-data. The data then stays protected until you run muster module release.`,
		Example: `  muster admin recovery accept web1 web2
  muster admin recovery accept --all`,
		Annotations: trait.Set(trait.Destructive | trait.Disruptive | trait.ImpactChecked),
		PreRunE: func(_ *cobra.Command, refs []string) error {
			if hasNames := len(refs) > 0; all == hasNames { // both, or neither
				return cmdutil.Usagef("name the nodes, or use --all")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, refs []string) error {
			held, err := selectHeldNodes(c.Context(), f, refs)
			if err != nil {
				return err
			}
			var r api.AcceptRollbackRequest
			for _, n := range held {
				r.Nodes = append(r.Nodes, n.NodeID)
			}
			if len(held) > 0 {
				change := cmdutil.Change{Action: "accept the rollback of " + api.Count(len(held), "node"), Impact: api.RollbackImpact(held...)}
				_, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (any, error) {
					r.Confirm = change.Agreed.Modules
					return nil, f.AcceptRollback(ctx, r)
				})
				if err != nil {
					return err
				}
			}
			return a.PrintResultf(held, "accepted the rollback of %s", api.Count(len(held), "node"))
		}),
	}
	c.Flags().BoolVar(&all, "all", false, fmt.Sprintf("accept for all held nodes, up to %d at a time", api.MaxRecoveryItems))
	return c
}

// selectHeldNodes selects among the nodes that receive no declarations until an admin accepts their
// rollback. It returns the nodes named in refs, or all that the control plane lists if refs is empty.
// It fails if a named node is known not to be on hold.
func selectHeldNodes(ctx context.Context, f api.Fleet, refs []string) ([]api.HeldNode, error) {
	r, err := f.Recovery(ctx)
	if err != nil {
		return nil, err
	}
	if len(refs) == 0 {
		return r.Held, nil
	}
	var selected []api.HeldNode
	var notHeld []string
	for _, ref := range refs {
		n, err := find.Node(ctx, f, ref)
		if err != nil {
			return nil, err
		}
		switch i := slices.IndexFunc(r.Held, func(h api.HeldNode) bool { return h.NodeID == n.ID }); {
		case i >= 0:
			selected = append(selected, r.Held[i])
		case r.HeldTotal > len(r.Held):
			// The list of held nodes is truncated, so only the control plane can tell whether n is held.
			selected = append(selected, api.HeldNode{NodeID: n.ID, Hostname: n.Hostname})
		default:
			notHeld = append(notHeld, n.Title())
		}
	}
	if len(notHeld) > 0 {
		return nil, api.Problemf(api.CodeConflict, "nothing was changed: not held: %s; see muster admin recovery show", strings.Join(notHeld, ", "))
	}
	return selected, nil
}
