package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/explain"
)

func (a *app) placementCmd() *cobra.Command {
	return groupCmd("placement", "View and move placements, the instances of modules on nodes",
		`A placement is one instance of a module on a node. It has one of these states:

  reserved       assigned to a node, but not yet reported up by its agent
  placed         up
  moving         being replaced by another placement
  removed, lost  ended

PLACEMENT is an ID, an ID prefix or a name.`,
		a.placementLs(), a.placementShow(), a.placementLogs(), a.placementMove(), a.placementRelease(), a.placementMoves(), a.placementHooks())
}

func (a *app) placementLs() *cobra.Command {
	var q api.PlacementFilter
	c := &cobra.Command{
		Use:   "ls",
		Short: "List placements (by default, only active ones)",
		Long: `List placements with their health:

  healthy    available
  starting   started or changed recently, and not yet available
  flapping   interrupted repeatedly, so each recovery counts only after a delay
  unhealthy  its probe fails, or its resources could not be applied
  unknown    its node is disconnected, or it has not been probed since the last apply

Use -o wide for the full reason.

In a fleet with the dns module, the DNS column shows whether the module's name resolves to
the placement: published, withdrawn (before a planned stop) or unpublished.`,
		Example: `  muster placement ls
  muster placement ls --module web
  muster placement ls --node 8CX2P53 --state any`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if q.Node != "" {
				n, err := findNode(c.Context(), f, q.Node)
				if err != nil {
					return err
				}
				q.Node = n.ID
			}
			q.WithStatus = true
			ps, err := api.All(c.Context(), f.Placements, q)
			if err != nil {
				return err
			}
			left, err := findLeftBehind(c.Context(), f, q.Module, q.Node)
			if err != nil {
				a.warn(a.stderr, "the health of the placements and the data left behind are unknown: %s", sanitize(err.Error()))
			}
			entries := make([]placementEntry, len(ps))
			for i, p := range ps {
				entries[i] = placementEntry{p, valueOrZero(p.Status)}
				entries[i].Status = nil // its fields are at the top level
			}
			return a.printResult(entries, func(w io.Writer) {
				defer printLeftBehind(a.stderr, left)
				if len(ps) == 0 {
					fmt.Fprintln(a.stderr, "no placements found; use --state any to include ended ones")
					return
				}
				rows := make([][]string, len(ps))
				for i, p := range entries {
					rows[i] = []string{p.ID, orDash(p.Name), sanitize(p.Module), fmt.Sprint(p.Version), a.formatPlacementState(p.State) + a.heldSuffix(p.NodeHeld), a.relativeTime(&p.ChangedAt), listedNodeTitle(p.NodeID, p.NodeName), a.formatPlacementHealth(p.PlacementStatus),
						orDash(string(p.Kind)), orDash(p.Disk), a.relativeTime(&p.CreatedAt)}
				}
				const wideColumns = 3
				header := []string{"PLACEMENT", "NAME", "MODULE", "VERSION", "STATE", "SINCE", "NODE", "HEALTH", "KIND", "DISK", "CREATED"}
				if slices.ContainsFunc(entries, func(p placementEntry) bool { return p.DNS != "" }) {
					at := len(header) - wideColumns
					header = slices.Insert(header, at, "DNS")
					for i, p := range entries {
						rows[i] = slices.Insert(rows[i], at, orDash(string(p.DNS)))
					}
				}
				a.printWideTable(w, header, wideColumns, rows)
				for _, p := range entries {
					if p.HandOver != "" {
						fmt.Fprintf(w, "%s: %s\n", sanitize(p.Name), sanitize(p.HandOver))
					}
				}
			})
		}),
	}
	c.Flags().StringVar(&q.Node, "node", "", "filter by node")
	c.Flags().StringVar(&q.Module, "module", "", "filter by module")
	choiceVar(c, &q.State, "state", "", "filter by state", append(slices.Clone(api.PlacementStates), api.PlacementAny)...)
	return c
}

// findPlacement resolves a placement ID, name or ID prefix. Names are reused, so ended
// placements are searched only if no active one matches.
func findPlacement(ctx context.Context, f api.Fleet, ref string) (api.PlacementDetail, error) {
	d, err := f.Placement(ctx, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return d, err
	}
	for _, state := range []api.PlacementState{"", api.PlacementAny} {
		ps, err := api.All(ctx, f.Placements, api.PlacementFilter{Name: ref, State: state})
		if err != nil {
			return d, err
		}
		switch found := matchPlacements(ps, ref); len(found) {
		case 0:
		case 1:
			return f.Placement(ctx, found[0].ID)
		default:
			return d, withHint(usagef("%q matches %d placements: %s", ref, len(found), describePlacements(found)), "select one by its ID prefix")
		}
	}
	return d, withHint(api.Problemf(api.CodeNotFound, "no placement has the name or ID prefix %q", ref), "muster placement ls; to include ended placements: muster placement ls --state any")
}

// matchPlacements returns the placements named ref or, if there are none, those whose
// ID starts with ref.
func matchPlacements(ps []api.PlacementRecord, ref string) []api.PlacementRecord {
	named := slices.DeleteFunc(slices.Clone(ps), func(p api.PlacementRecord) bool { return p.Name != ref })
	if len(named) > 0 || len(ref) < api.MinIDPrefix {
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
		RunE: withResolved(a, findPlacement, func(c *cobra.Command, f fleet, d api.PlacementDetail) error {
			return a.printResult(d, func(w io.Writer) {
				a.printPlacement(w, d)
				fmt.Fprintf(a.stderr, "explanation: muster explain placement %s; history: muster audit ls --after 0 --subject placement/%s\n", d.ID, d.ID)
			})
		}),
	}
}

func (a *app) placementHooks() *cobra.Command {
	var q api.HookFilter
	c := &cobra.Command{
		Use:   "hooks",
		Short: "List hook calls for lost placements",
		Long: `List the hook calls (a module's on_expunge) for placements that were lost with their
node or disk, with the number of attempts, the result and the next retry.

A call is retried with increasing delays until the receiver accepts it. After about 10
hours it is abandoned, and you must notify the receiver manually. Only the URL's host
is shown, because the rest may contain a token.`,
		Example: `  muster placement hooks
  muster placement hooks --state given_up -o json`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			cs, err := api.All(c.Context(), f.HookCalls, q)
			if err != nil {
				return err
			}
			return a.printResult(nonNil(cs), func(w io.Writer) {
				if len(cs) == 0 {
					fmt.Fprintln(a.stderr, "no hook calls found")
					return
				}
				rows := make([][]string, len(cs))
				for i, h := range cs {
					rows[i] = []string{h.ID, orDash(h.Name), sanitize(h.Module), a.nodeTitle(c.Context(), f, h.Node), sanitize(h.Receiver), a.formatHookState(h.State), fmt.Sprint(h.Attempts), orDash(a.relativeTime(h.DoneAt)), formatRetryTime(h.RetryAt), orDash(h.Error)}
				}
				printTable(w, []string{"CALL", "PLACEMENT", "MODULE", "NODE", "RECEIVER", "STATE", "ATTEMPTS", "DONE", "NEXT RETRY", "ERROR"}, rows)
			})
		}),
	}
	choiceVar(c, &q.State, "state", "", "filter by state", api.HookStates...)
	return c
}

func (a *app) formatHookState(s api.HookState) string {
	switch s {
	case api.HookDone:
		return a.colorize(green, string(s))
	case api.HookGivenUp:
		return a.colorize(red, string(s))
	}
	return a.colorize(yellow, string(s))
}

func formatRetryTime(at *time.Time) string {
	if at == nil {
		return "-"
	}
	return at.UTC().Format(time.DateTime)
}

func (a *app) printPlacement(w io.Writer, d api.PlacementDetail) {
	a.printFields(w, "placement", d.ID, "name", sanitize(d.Name), "module", fmt.Sprintf("%s version %d", sanitize(d.Module), d.Version), "kind", sanitize(string(d.Kind)),
		"state", a.formatPlacementState(d.State)+", "+a.relativeTime(&d.ChangedAt), "node", strings.TrimSpace(d.NodeID+" "+sanitize(d.Hostname)), "dns", sanitize(string(d.DNS)), "disk", sanitize(d.Disk), "transient disk", sanitize(d.Transient), "created", a.relativeTime(&d.CreatedAt))
	if d.NodeHeld != "" {
		a.warn(w, "the node is %s", sanitize(explain.Held(d.NodeHeld)))
	}
	if d.Health != nil {
		fmt.Fprintf(w, "the agent %s\n", sanitize(explain.Health(*d.Health)))
	}
	if d.HandOver != nil {
		a.printHandOvers(w, *d.HandOver)
	}
	for _, c := range d.Hooks {
		fmt.Fprintln(w, sanitize(explain.Hook(c)))
	}
	fmt.Fprintln(w, explain.Target(d.Target))
	if t := d.Target; t != nil && t.Replaces != "" {
		fmt.Fprintf(w, "replaces placement %s\n", sanitize(t.Replaces))
	}
	if d.Health != nil {
		printLogExcerpt(w, cmp.Or(d.Name, d.ID), d.Health.Log)
	}
}

func (a *app) formatPlacementState(s api.PlacementState) string {
	switch s {
	case api.PlacementPlaced:
		return a.colorize(green, string(s))
	case api.PlacementReserved, api.PlacementMoving:
		return a.colorize(yellow, string(s))
	case api.PlacementLost:
		return a.colorize(red, string(s))
	}
	return sanitize(string(s))
}
