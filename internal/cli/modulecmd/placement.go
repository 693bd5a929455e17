package modulecmd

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
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func placementLs(a *cmdutil.App) *cobra.Command {
	var q api.PlacementFilter
	c := &cobra.Command{
		Use:   "placements [MODULE|PLACEMENT]",
		Short: "List the instances of modules on nodes, or show one",
		Long: `A placement is one instance of a module on a node. PLACEMENT is a name, an ID or an ID
prefix. Without it, the active placements are listed, or those of MODULE. Each has a state:

  reserved       assigned to a node, but not yet reported up by its agent
  placed         up
  moving         being replaced by another placement
  removed, lost  ended; a removed one is listed until its node has confirmed that

and a health:

  healthy    available
  starting   started or changed recently, and not yet available
  flapping   interrupted repeatedly, so each recovery counts only after a delay
  stopped    its node is drained, or an operator has stopped its guest
  unhealthy  its probe fails, or its resources could not be applied
  unknown    its node is disconnected, or it has not been probed since the last apply

Use -o wide for the full reason.

In a fleet with the dns module, the DNS column shows whether the module's name resolves to
the placement: published, withdrawn (before a planned stop) or unpublished.`,
		Example: `  muster module placements
  muster module placements web
  muster module placements --node 8CX2P53 --state any
  muster module placements db-2`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
			q := q // work on a copy, because --watch runs this function repeatedly
			if len(args) > 0 {
				if q.Module != "" {
					return cmdutil.Usagef("--module cannot be used with the name of a module or placement")
				}
				w, err := find.ModuleOrPlacement(c.Context(), f, args[0])
				if err != nil {
					return err
				}
				if w.Module == "" && (q.Node != "" || q.State != "") {
					return cmdutil.Usagef("--node, --module and --state filter the list, and cannot be used with PLACEMENT")
				}
				if w.Module == "" {
					return showPlacement(a, w.Placement)
				}
				q.Module = w.Module
			}
			if q.Node, err = find.NodeID(c.Context(), f, q.Node); err != nil {
				return err
			}
			q.WithStatus = true
			ps, err := api.All(c.Context(), f.Placements, q)
			if err != nil {
				return err
			}
			// Also look up the data that ended placements have left on their nodes. An operator who is
			// limited to certain nodes cannot read that fleet-wide list, but gets the same information
			// for each node from "muster machine show".
			var left []api.PlacementData
			if !a.IsLimited(c.Context()) {
				if left, err = findLeftBehind(c.Context(), f, q.Module, q.Node); err != nil {
					a.Warn(a.Stderr, "the health of the placements and the data left behind are unknown: %s", err.Error())
				}
			}
			entries := make([]placementEntry, len(ps))
			for i, p := range ps {
				entries[i] = placementEntry{p, cmdutil.OrZero(p.Status)}
				entries[i].Status = nil // the entry already embeds the status, so JSON output would repeat it
			}
			// Shorter names come first, so that web-2 sorts before web-10.
			slices.SortStableFunc(entries, func(p, q placementEntry) int {
				return cmp.Or(cmp.Compare(p.Module, q.Module), cmp.Compare(len(p.Name), len(q.Name)), cmp.Compare(p.Name, q.Name))
			})
			if !a.Structured() {
				defer PrintLeftBehind(a.Stderr, left)
			}
			return printPlacements(a, entries)
		}),
	}
	c.Flags().StringVar(&q.Node, "node", "", "filter by node")
	c.Flags().StringVar(&q.Module, "module", "", "filter by module")
	cmdutil.ChoiceVar(c, &q.State, "state", "", "filter by state", append(slices.Clone(api.PlacementStates), api.PlacementAny)...)
	return c
}

func printPlacements(a *cmdutil.App, all []placementEntry) error {
	columns := []string{"PLACEMENT", "MODULE", "VERSION", "STATE", "SINCE", "NODE", "HEALTH"}
	withDNS := slices.ContainsFunc(all, func(p placementEntry) bool { return p.DNS != "" })
	if withDNS {
		columns = append(columns, "DNS")
	}
	return cmdutil.List[placementEntry]{
		Columns: columns,
		Wide:    []string{"ID", "KIND", "DISK", "CREATED"},
		Row: func(p placementEntry) []any {
			state := a.Cell(display.State(p.State)) + HeldSuffix(a, p.NodeHeld)
			row := []any{cmp.Or(p.Name, api.ShortID(p.ID)), p.Module, p.Version, state, p.ChangedAt,
				cmdutil.ListedNodeTitle(p.NodeID, p.NodeName), formatPlacementHealth(a, p.PlacementStatus)}
			if withDNS {
				row = append(row, p.DNS)
			}
			return append(row, p.ID, p.Kind, p.Disk, p.CreatedAt)
		},
		Notes: func(w io.Writer, p placementEntry) {
			if p.HandOver != "" {
				fmt.Fprintln(w, display.Clean(p.Name+": "+p.HandOver))
			}
			if p.State == api.PlacementRemoved && p.Reason != "" {
				fmt.Fprintln(w, display.Clean(p.Name+": "+p.Reason))
			}
			if len(p.Warnings) > 0 {
				fmt.Fprintln(w, display.Clean(p.Name+" reports "+strings.Join(p.Warnings, ", ")))
			}
		},
		Empty: "no placements found; new ones take a moment to be planned, and --state any includes ended ones",
	}.Print(a, all)
}

func showPlacement(a *cmdutil.App, d api.PlacementDetail) error {
	return a.PrintResult(d, func(w io.Writer) {
		printPlacement(a, w, d)
		fmt.Fprintf(a.Stderr, "explanation: muster module explain %s; history: muster audit ls --after 0 --subject placement/%s\n", d.ID, d.ID)
	})
}

func placementExplain(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "explain MODULE|PLACEMENT",
		Short: "Explain the state and next steps of a module, or of one placement",
		Example: `  muster module explain db
  muster module explain db-2`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.ModuleOrPlacement, func(c *cobra.Command, f cmdutil.Fleet, w find.Workload) error {
			if w.Module == "" {
				return cmdutil.Show(a, cmdutil.PrintExplanation)(f.Explain(c.Context(), api.SubjectPlacement, w.Placement.ID))
			}
			if a.IsLimited(c.Context()) {
				return explainEach(c.Context(), a, f, w)
			}
			return cmdutil.Show(a, cmdutil.PrintExplanation)(f.Explain(c.Context(), api.SubjectModule, w.Module))
		}),
	}
}

// explainEach explains a module's placements one by one. It serves operators who are limited by a selector:
// they may see the placements on their own nodes, but not the explanation of the whole module.
func explainEach(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, w find.Workload) error {
	var all []api.Explanation
	for _, p := range w.Placements {
		x, err := f.Explain(ctx, api.SubjectPlacement, p.ID)
		if err != nil {
			return err
		}
		all = append(all, x)
	}
	return a.PrintResult(all, func(out io.Writer) {
		for _, x := range all {
			cmdutil.PrintExplanation(a, out, x)
			fmt.Fprintln(out)
		}
	})
}

func placementHooks(a *cmdutil.App) *cobra.Command {
	var q api.HookFilter
	c := &cobra.Command{
		Use:   "hooks",
		Short: "List hook calls for lost placements",
		Long: `List the hook calls (a module's on_expunge) for placements that were lost with their
node or disk, with the number of attempts, the result and the next retry.

A call is retried with increasing delays until the receiver accepts it. After about 22
hours it is abandoned, and you must notify the receiver manually. Only the URL's host
is shown, because the rest may contain a token.`,
		Example: `  muster module hooks
  muster module hooks --state given_up -o json`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			cs, err := api.All(c.Context(), f.HookCalls, q)
			if err != nil {
				return err
			}
			return cmdutil.List[api.HookCall]{
				Columns: []string{"PLACEMENT", "NODE", "RECEIVER", "STATE", "ATTEMPTS", "NEXT RETRY", "ERROR"},
				Wide:    []string{"CALL", "MODULE", "DONE"},
				Row: func(h api.HookCall) []any {
					return []any{h.Name, a.NodeTitle(c.Context(), f, h.Node), h.Receiver, display.State(h.State), h.Attempts,
						formatRetryTime(h.RetryAt), h.Error, h.ID, h.Module, h.DoneAt}
				},
				Empty: "no hook calls found",
			}.Print(a, cs)
		}),
	}
	cmdutil.ChoiceVar(c, &q.State, "state", "", "filter by state", api.HookStates...)
	return c
}

func formatRetryTime(at *time.Time) string {
	if at == nil {
		return "-"
	}
	return at.UTC().Format(time.DateTime)
}

func printPlacement(a *cmdutil.App, w io.Writer, d api.PlacementDetail) {
	kind := string(d.Kind)
	var guestFields []any
	if g := d.Guest; g != nil {
		kind = "virtual machine"
		guestFields = []any{
			"size", display.GuestSize(*g),
			"guest disks", strings.Join(display.GuestDisks(*g), ", "),
			"guest mac", g.MAC,
			"addresses", display.GuestAddresses(*g),
		}
	}
	state := a.Cell(display.State(d.State)) + ", " + a.Cell(d.ChangedAt)
	fields := []any{
		"placement", d.ID,
		"name", d.Name,
		"module", fmt.Sprintf("%s version %d", d.Module, d.Version),
		"kind", kind,
		"state", state,
		"node", strings.TrimSpace(d.NodeID + " " + d.Hostname),
	}
	fields = append(fields, guestFields...)
	fields = append(fields, "dns", d.DNS, "disk", d.Disk, "transient disk", d.Transient, "created", d.CreatedAt)
	a.PrintFields(w, fields...)

	if request, reversal := explain.Request(d); request != "" {
		fmt.Fprintln(w, display.Clean(request+"; "+reversal))
	}
	if d.NodeHeld != "" {
		a.Warn(w, "the node is %s", explain.Held(d.NodeHeld))
	}
	if d.Health != nil {
		fmt.Fprintf(w, "the agent %s\n", display.Clean(explain.Health(*d.Health)))
		for _, warning := range d.Health.Warnings {
			fmt.Fprintln(w, display.Clean(warning.String()))
		}
	}
	if d.HandOver != nil {
		PrintHandOvers(a, w, *d.HandOver)
	}
	for _, c := range d.Hooks {
		fmt.Fprintln(w, display.Clean(explain.Hook(c)))
	}
	fmt.Fprintln(w, explain.Target(d.Target))
	if t := d.Target; t != nil && t.Replaces != "" {
		fmt.Fprintf(w, "replaces placement %s\n", display.Clean(t.Replaces))
	}
	if d.Health != nil {
		cmdutil.PrintLogExcerpt(w, cmp.Or(d.Name, d.ID), d.Health.Log)
	}
}

func placementLogs(a *cmdutil.App) *cobra.Command {
	var o cmdutil.LogOptions
	c := &cobra.Command{
		Use:   "logs MODULE|PLACEMENT",
		Short: "Show or follow the logs of a module's placements, or of one",
		Long: `Show the logs of the services and containers that a placement keeps running, merged
by time. The log of a guest is what it has written to its serial port on its current node.

With a module's name, each line begins with its placement, and --tail applies to each. If
a placement cannot be read, the others are still shown, and the exit code is 1. --follow
covers the placements that exist when it starts.

` + cmdutil.LogHelp,
		Example: `  muster module logs db
  muster module logs db-2 --tail 0 --follow`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.ModuleOrPlacement, func(c *cobra.Command, f cmdutil.Fleet, w find.Workload) error {
			if w.Module == "" {
				return a.StreamLogs(c, f.PlacementLogs, w.Placement.ID, o)
			}
			if len(w.Placements) == 0 {
				return cmdutil.WithHint(api.Problemf(api.CodeNotFound, "module %s has no placement", w.Module), "muster module explain "+w.Module)
			}
			return a.StreamModuleLogs(c, f.PlacementLogs, w.Module, w.Placements, o)
		}),
	}
	cmdutil.AddLogFlags(c, &o)
	return c
}

// maxHealthReason is the width to which the reason in the HEALTH column is cut, unless the output is wide.
const maxHealthReason = 60

// formatPlacementHealth returns the HEALTH cell of a placement. Wide output adds the reason for any health
// other than healthy. Normal output adds it, shortened, only for an unhealthy or flapping placement.
func formatPlacementHealth(a *cmdutil.App, s api.PlacementStatus) cmdutil.Styled {
	text := a.Cell(display.State(cmp.Or(s.Health, "-")))
	switch {
	case s.Reason == "" || s.Health == "" || s.Health == api.Healthy:
		return text
	case a.Output == "wide":
		return text + ": " + cmdutil.Plain(s.Reason)
	case s.Health == api.Unhealthy || s.Health == api.HealthFlapping:
		return text + ": " + cmdutil.Plain(display.Truncate(s.Reason, maxHealthReason))
	}
	return text
}

// PrintHandOvers prints the progress of placements whose module is running its "evacuate" or "forget" command.
func PrintHandOvers(a *cmdutil.App, w io.Writer, all ...api.HandOverStatus) {
	for _, h := range all {
		name := api.PlacementName(h.Name, h.Module, h.Node)
		fmt.Fprintf(w, "%s on %s, started %s: %s\n", display.Clean(name), display.Clean(h.NodeName), a.RelativeTime(&h.Since), display.Clean(h.Summary()))
	}
}

// HeldSuffix returns a suffix such as ", held (disabled)" for the state of a node or placement.
// A node is held, which means that its agent receives nothing, while its machine's registration is not
// approved. s is the state of that registration. It is empty if the node is not held, and then the
// result is empty too.
func HeldSuffix(a *cmdutil.App, s api.RegistrationState) cmdutil.Styled {
	if s == "" {
		return ""
	}
	return ", " + a.Colorize(cmdutil.Yellow, "held ("+string(s)+")")
}
