package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

func (a *app) placementCmd() *cobra.Command {
	return group("placement", "View placements, the instances of modules on nodes",
		`A placement is one instance of a module on a node. It has one of these states:

  reserved       assigned to a node, but not yet reported up by its agent
  placed         up
  moving         being replaced by another placement
  removed, lost  ended

PLACEMENT is an ID, an ID prefix or a name.`,
		a.placementLs(), a.placementShow(), a.placementMoves(), a.placementHooks())
}

func (a *app) placementLs() *cobra.Command {
	var q api.PlacementFilter
	c := &cobra.Command{
		Use:   "ls",
		Short: "List placements (by default, only active ones)",
		Example: `  muster placement ls
  muster placement ls --module web
  muster placement ls --node 8CX2P53 --state any`,
		Args: names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			if q.Node != "" {
				n, err := node(c.Context(), f, q.Node)
				if err != nil {
					return err
				}
				q.Node = n.ID
			}
			ps, err := allPlacements(c.Context(), f, q)
			if err != nil {
				return err
			}
			return a.show(list(ps), func(w io.Writer) {
				if len(ps) == 0 {
					fmt.Fprintln(a.stderr, "no placements found; use --state any to include ended ones")
					return
				}
				rows := make([][]string, len(ps))
				for i, p := range ps {
					rows[i] = []string{p.ID, dash(p.Name), said(p.Module), fmt.Sprint(p.Version), a.placementState(p.State) + a.held(p.NodeHeld), a.ago(&p.ChangedAt), a.title(c.Context(), f, p.NodeID)}
				}
				grid(w, []string{"PLACEMENT", "NAME", "MODULE", "VERSION", "STATE", "SINCE", "NODE"}, rows)
			})
		}),
	}
	c.Flags().StringVar(&q.Node, "node", "", "filter by node")
	c.Flags().StringVar(&q.Module, "module", "", "filter by module")
	choiceVar(c, &q.State, "state", "", "filter by state", append(slices.Clone(api.PlacementStates), api.PlacementAny)...)
	return c
}

func allPlacements(ctx context.Context, f api.Fleet, q api.PlacementFilter) ([]api.PlacementRecord, error) {
	return everyPage(func(after string) ([]api.PlacementRecord, error) {
		q.After, q.Limit = after, page
		return f.Placements(ctx, q)
	}, func(p api.PlacementRecord) string { return p.ID })
}

// findPlacement resolves a placement ID, name or ID prefix. Names are reused, so ended
// placements are searched only if no active one matches.
func placement(ctx context.Context, f api.Fleet, ref string) (api.PlacementDetail, error) {
	d, err := f.Placement(ctx, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return d, err
	}
	for _, state := range []api.PlacementState{"", api.PlacementAny} {
		ps, err := allPlacements(ctx, f, api.PlacementFilter{State: state})
		if err != nil {
			return d, err
		}
		switch found := calledPlacements(ps, ref); len(found) {
		case 0:
		case 1:
			return f.Placement(ctx, found[0].ID)
		default:
			return d, &hinted{usagef("%q matches %d placements: %s", ref, len(found), describePlacements(found)), "select one by its ID prefix"}
		}
	}
	return d, &hinted{api.Problemf(api.CodeNotFound, "no placement has the name or ID prefix %q", ref), "muster placement ls; to include ended placements: muster placement ls --state any"}
}

// matchPlacements returns the placements named ref or, if there are none, those whose
// ID starts with ref.
func calledPlacements(ps []api.PlacementRecord, ref string) []api.PlacementRecord {
	named := slices.DeleteFunc(slices.Clone(ps), func(p api.PlacementRecord) bool { return p.Name != ref })
	if len(named) > 0 || len(ref) < least {
		return named
	}
	return slices.DeleteFunc(ps, func(p api.PlacementRecord) bool { return !strings.HasPrefix(p.ID, strings.ToLower(ref)) })
}

func describePlacements(ps []api.PlacementRecord) string {
	var all []string
	for i, p := range ps {
		if i == 5 {
			all = append(all, fmt.Sprintf("and %d more", len(ps)-i))
			break
		}
		all = append(all, fmt.Sprintf("%s (%s, created %s)", p.ID, p.State, p.CreatedAt.UTC().Format(time.DateTime)))
	}
	return strings.Join(all, ", ")
}

func (a *app) placementShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show PLACEMENT",
		Short: "Show a placement's details and desired state",
		Example: `  muster placement show db-2
  muster placement show 4c1f09d2`,
		Args: names("PLACEMENT"),
		RunE: on(a, placement, func(c *cobra.Command, f fleet, d api.PlacementDetail) error {
			return a.show(d, func(w io.Writer) {
				a.drawPlacement(w, d)
				fmt.Fprintf(a.stderr, "explanation: muster explain placement %s; history: muster audit ls --after 0 --subject placement/%s\n", d.ID, d.ID)
			})
		}),
	}
}

func (a *app) placementHooks() *cobra.Command {
	var q api.HookFilter
	c := &cobra.Command{
		Use:   "hooks",
		Short: "List webhook calls for lost placements",
		Long: `List the webhook calls (a module's on_expunge) for placements that were lost with their
node or disk, with the number of attempts, the result and the next retry.

A call is retried with increasing delays until the receiver accepts it. After about 10
hours it is abandoned, and you must notify the receiver manually. Only the URL's host
is shown, because the rest may contain a token.`,
		Example: `  muster placement hooks
  muster placement hooks --state given_up -o json`,
		Args: names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			cs, err := everyPage(func(after string) ([]api.HookCall, error) {
				q.After, q.Limit = after, page
				return f.HookCalls(c.Context(), q)
			}, func(c api.HookCall) string { return c.ID })
			if err != nil {
				return err
			}
			return a.show(list(cs), func(w io.Writer) {
				if len(cs) == 0 {
					fmt.Fprintln(a.stderr, "no webhook calls found")
					return
				}
				rows := make([][]string, len(cs))
				for i, h := range cs {
					rows[i] = []string{h.ID, dash(h.Name), said(h.Module), a.title(c.Context(), f, h.Node), said(h.Receiver), a.hookState(h.State), fmt.Sprint(h.Attempts), dash(a.ago(h.DoneAt)), again(h.RetryAt), dash(h.Error)}
				}
				grid(w, []string{"CALL", "PLACEMENT", "MODULE", "NODE", "RECEIVER", "STATE", "ATTEMPTS", "DONE", "NEXT RETRY", "ERROR"}, rows)
			})
		}),
	}
	choiceVar(c, &q.State, "state", "", "filter by state", api.HookStates...)
	return c
}

func (a *app) hookState(s api.HookState) string {
	switch s {
	case api.HookDone:
		return a.paint(green, string(s))
	case api.HookGivenUp:
		return a.paint(red, string(s))
	}
	return a.paint(yellow, string(s))
}

func again(at *time.Time) string {
	if at == nil {
		return "-"
	}
	return at.UTC().Format(time.DateTime)
}

func (a *app) drawPlacement(w io.Writer, d api.PlacementDetail) {
	a.fields(w, "placement", d.ID, "name", said(d.Name), "module", fmt.Sprintf("%s version %d", said(d.Module), d.Version), "kind", said(string(d.Kind)),
		"state", a.placementState(d.State)+", "+a.ago(&d.ChangedAt), "node", strings.TrimSpace(d.NodeID+" "+said(d.Hostname)), "disk", said(d.Disk), "transient disk", said(d.Transient), "created", a.ago(&d.CreatedAt))
	if d.NodeHeld != "" {
		a.warn(w, "the node is %s", said(explain.Held(d.NodeHeld)))
	}
	if d.Health != nil {
		fmt.Fprintf(w, "its host %s\n", said(explain.Health(*d.Health)))
	}
	for _, c := range d.Hooks {
		fmt.Fprintln(w, said(explain.Hook(c)))
	}
	fmt.Fprintln(w, explain.Target(d.Target))
	if t := d.Target; t != nil && t.Replaces != "" {
		fmt.Fprintf(w, "replaces placement %s\n", said(t.Replaces))
	}
}

func (a *app) placementState(s api.PlacementState) string {
	switch s {
	case api.PlacementPlaced:
		return a.paint(green, string(s))
	case api.PlacementReserved, api.PlacementMoving:
		return a.paint(yellow, string(s))
	case api.PlacementLost:
		return a.paint(red, string(s))
	}
	return said(string(s))
}

func (a *app) nodeHandOver() *cobra.Command {
	return &cobra.Command{
		Use:   "hand-over NODE",
		Short: "Let the planner manage a manually configured node",
		Long: `Let the planner manage a node that was configured with "muster node declare". The node
then receives the desired modules, and its agent removes manually declared resources
that no module contains. To give one node its own configuration, pin a module to it.`,
		Example: `  muster node hand-over 8CX2P53`,
		Args:    names("NODE"),
		RunE: on(a, node, func(c *cobra.Command, f fleet, n api.Node) error {
			n, err := f.HandOver(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.show(n, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) is now managed by the planner\n", n.ID, called(n))
			})
		}),
	}
}
