package admincmd

import (
	"context"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func blueprintCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("blueprint", "Manage blueprints, the revisions of the fleet's desired state",
		`A blueprint is one revision of the fleet's desired state. For every node it lists
the placements, their module versions and the generation of the node's declaration.

Blueprints are immutable: the planner records each change as a child blueprint. The
control plane applies one blueprint, the target, and only a child of the target can
replace it. If several control planes plan at once, one wins and the others plan
again from its result.

BLUEPRINT is a number, an ID, an ID prefix or the word "target".`)
	a.Complete(c, completeBlueprints, "BLUEPRINT", "FROM", "TO")
	return cmdutil.AddSections(c,
		cmdutil.NewSection("Inspection", blueprintLs(a), blueprintShow(a), blueprintDiff(a)),
		cmdutil.NewSection("Planning", blueprintEnable(a), blueprintDisable(a), blueprintSet(a), blueprintPrune(a)))
}

func blueprintLs(a *cmdutil.App) *cobra.Command {
	var before int64
	limit := 20
	c := &cobra.Command{
		Use:   "ls",
		Short: "List current and past target blueprints, newest first",
		Example: `  muster admin blueprint ls
  muster admin blueprint ls --before 41   # blueprints older than number 41`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			filter := api.BlueprintFilter{Paging: api.Paging{Limit: limit}}
			if before != 0 {
				filter.After = strconv.FormatInt(before, 10)
			}
			page, err := f.Blueprints(c.Context(), filter)
			if err != nil {
				return err
			}
			return cmdutil.List[api.BlueprintEntry]{
				Columns: []string{"NUMBER", "BLUEPRINT", "CHANGES", "CREATED", "BY", "REASON"},
				Row: func(b api.BlueprintEntry) []any {
					return []any{blueprintNumber(b), api.ShortID(b.ID), b.Changes, b.CreatedAt, b.CreatedBy, b.Reason}
				},
				Name:  func(b api.BlueprintEntry) string { return b.ID },
				Empty: "no blueprints found; the first is created when you add a module",
			}.Print(a, page.Items)
		}),
	}
	cmdutil.NumberVar(c.Flags(), &before, "before", 0, 1, cmdutil.MaxSeq, "list only blueprints older than this number")
	cmdutil.NumberVar(c.Flags(), &limit, "limit", limit, 1, api.MaxPageSize, "maximum number of blueprints to list")
	return c
}

// blueprintNumber returns the table cell with a blueprint's number, followed by "target" if the
// control plane is applying that blueprint.
func blueprintNumber(b api.BlueprintEntry) display.Label {
	if b.Target {
		return display.Label{Text: fmt.Sprint(b.Number, " target"), Severity: display.Good}
	}
	return display.Label{Text: fmt.Sprint(b.Number)}
}

func blueprintShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show [BLUEPRINT]",
		Short: "Show a blueprint's nodes, placements and changes (default: the target)",
		Long: `Show a blueprint's nodes, placements and changes. Without BLUEPRINT, show the target, and
whether planning is enabled.`,
		Example: `  muster admin blueprint show
  muster admin blueprint show 41 -o json`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) == 0 {
				return showTarget(c.Context(), a, f)
			}
			ref, err := findBlueprint(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			d, err := f.Blueprint(c.Context(), ref)
			if err != nil {
				return err
			}
			return a.PrintResult(d, func(w io.Writer) { printBlueprint(a, w, d, a.NodeTitler(c.Context(), f)) })
		}),
	}
}

// findBlueprint expands an ID prefix. Numbers, "target" and the empty string are
// returned unchanged for the server to resolve.
func findBlueprint(ctx context.Context, f api.Fleet, ref string) (string, error) {
	// About one short ID in 110 consists only of digits, so a number that is at least as long
	// as a short ID is taken as an ID.
	_, err := strconv.ParseInt(ref, 10, 64)
	isNumber := err == nil && len(ref) < api.ShortIDLength
	if isNumber || ref == "" || ref == "target" {
		return ref, nil
	}
	list := func() ([]api.BlueprintEntry, error) { return api.All(ctx, f.Blueprints, api.BlueprintFilter{}) }
	idOf := func(b api.BlueprintEntry) string { return b.ID }
	return find.ByIDPrefix("blueprint", "muster admin blueprint ls", ref, list, idOf)
}

// printBlueprint prints a blueprint's origin and changes, and a table in which each node is followed
// by its placements. The function title returns the name to show for a node ID.
func printBlueprint(a *cmdutil.App, w io.Writer, d api.BlueprintDetail, title func(string) string) {
	a.PrintFields(w,
		"blueprint", d.ID,
		"number", blueprintNumber(d.BlueprintEntry),
		"parent", d.Parent,
		"created", d.CreatedAt,
		"by", d.CreatedBy,
		"reason", d.Reason)
	a.PrintPlanLines(w, d.Report, "done")
	blank := cmdutil.Plain("")
	var rows [][]any
	for i := range d.Blueprint.Nodes {
		n := &d.Blueprint.Nodes[i]
		rows = append(rows, []any{title(n.ID), n.State, n.Generation, blank, blank, blank, blank})
		for _, p := range n.Placements {
			rows = append(rows, []any{blank, display.State(p.State), blank, p.Name, p.Module, p.Version, p.Disk})
		}
	}
	fmt.Fprintln(w)
	a.PrintTable(w, []string{"NODE", "STATE", "GENERATION", "PLACEMENT", "MODULE", "VERSION", "DISK"}, rows)
}

func blueprintDiff(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "diff [FROM] [TO]",
		Short: "Show the differences between two blueprints",
		Long: `Show the differences between the modules, rollouts and nodes of two blueprints:
added (+), removed (-) and changed (~). With one argument, compares that blueprint with
its parent. With no arguments, compares the target with its parent.`,
		Example: `  muster admin blueprint diff
  muster admin blueprint diff 41
  muster admin blueprint diff 38 target`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			from, to := "", "target"
			switch len(args) {
			case 1:
				to = args[0]
			case 2:
				from, to = args[0], args[1]
			}
			from, err := findBlueprint(c.Context(), f, from)
			if err != nil {
				return err
			}
			if to, err = findBlueprint(c.Context(), f, to); err != nil {
				return err
			}
			return cmdutil.Show(a, (*cmdutil.App).PrintBlueprintDiff)(f.BlueprintDiff(c.Context(), from, to))
		}),
	}
}

// showTarget prints whether planning is enabled, and the target blueprint if there is one.
func showTarget(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet) (err error) {
	var result struct {
		api.BlueprintDetail
		Planning api.BlueprintTarget `json:"planning"`
	}
	if result.Planning, err = f.Target(ctx); err != nil {
		return err
	}
	exists := result.Planning.ID != ""
	if exists {
		if result.BlueprintDetail, err = f.Blueprint(ctx, result.Planning.ID); err != nil {
			return err
		}
	}
	return a.PrintResult(result, func(w io.Writer) {
		printTarget(a, w, result.Planning)
		if exists {
			fmt.Fprintln(w)
			printBlueprint(a, w, result.BlueprintDetail, a.NodeTitler(ctx, f))
		}
	})
}

func printTarget(a *cmdutil.App, w io.Writer, t api.BlueprintTarget) {
	target := "none"
	if t.Number > 0 {
		target = fmt.Sprintf("%d (%s)", t.Number, display.Clean(t.ID))
	}
	planning := a.Colorize(cmdutil.Green, "enabled")
	if !t.Planning {
		planning = a.Colorize(cmdutil.Red, "paused") + cmdutil.Plain(" "+a.RelativeTime(t.SetAt)+" by "+t.SetBy+": "+t.Reason)
	}
	a.PrintFields(w, "target", target, "planning", planning)
}

func blueprintSet(a *cmdutil.App) *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use:   "set BLUEPRINT",
		Short: "Roll the fleet back to an earlier blueprint",
		Long: `Roll the fleet back to an earlier blueprint. Placements added since then are
removed. Removed placements return to their previous nodes and versions.

This is for emergencies: all placements change at once, outside the disruption budget.
The command shows the impact on each module and asks first, and the override is audited.

Disable planning first, or the next plan would undo the rollback. To roll back one
module within the budget, use "muster rollout undo" or "muster module use"
instead, which work while planning is enabled.

Agents reject generations older than their current one, so the rollback creates a
new blueprint with the old content and higher generations. Nodes that were added
since or are out of service are not changed, and deleted data is not restored.`,
		Example: `  muster admin blueprint disable --reason "web version 4 returns HTTP 500"
  muster admin blueprint diff target 38
  muster admin blueprint set 38 --reason "web version 4 returns HTTP 500"`,
		Annotations: trait.Set(trait.Destructive | trait.ImpactChecked | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			ref, err := findBlueprint(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			req := api.SetTargetRequest{Blueprint: ref, Reason: reason}
			change := cmdutil.Change{Action: "roll the fleet back to blueprint " + ref}
			e, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.BlueprintEntry, error) {
				req.Confirm = change.Agreed.Modules
				return f.SetTarget(ctx, req)
			})
			if err != nil {
				return err
			}
			return a.PrintResult(e, func(w io.Writer) {
				fmt.Fprintf(w, "blueprint %d (%s) is now the target\n", e.Number, display.Clean(e.ID))
				fmt.Fprintf(a.Stderr, "see the changes: muster admin blueprint diff; resume planning: muster admin blueprint enable\n")
			})
		}),
	}
	cmdutil.RequireReason(c, &reason)
	return c
}

func blueprintEnable(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "enable",
		Short:   "Resume planning",
		Long:    `Resume planning from the current target toward the desired module versions.`,
		Example: `  muster admin blueprint enable`,
		RunE:    runSetPlanning(a, &api.PlanningChange{Planning: true}),
	}
}

func blueprintDisable(a *cmdutil.App) *cobra.Command {
	change := &api.PlanningChange{}
	c := &cobra.Command{
		Use:   "disable",
		Short: "Pause planning",
		Long: `Pause planning and record the reason. The control plane keeps applying the current
target, and only "muster admin blueprint set" can replace it. Placements on a node that
fails are not replaced while planning is paused.`,
		Example: `  muster admin blueprint disable --reason "replacing the switch in rack 7"`,
		RunE:    runSetPlanning(a, change),
	}
	cmdutil.RequireReason(c, &change.Reason)
	return c
}

func runSetPlanning(a *cmdutil.App, change *api.PlanningChange) func(*cobra.Command, []string) error {
	return a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
		return cmdutil.Show(a, printTarget)(f.SetPlanning(c.Context(), *change))
	})
}

func blueprintPrune(a *cmdutil.App) *cobra.Command {
	p := api.BlueprintPrune{}
	c := &cobra.Command{
		Use:   "prune",
		Short: "Delete old blueprints",
		Long: `Delete old blueprints. The target is always kept. Automatic pruning keeps about
1,000 of the target's ancestors.`,
		Example: `  muster admin blueprint prune              # keep the target and 100 ancestors
  muster admin blueprint prune --keep 10`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			change := cmdutil.Change{Action: "delete all blueprints except the target and " + api.Count(p.Keep, "ancestor")}
			done, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.BlueprintsPruned, error) {
				return f.PruneBlueprints(ctx, p)
			})
			if err != nil {
				return err
			}
			return a.PrintResultf(done, "%s deleted", api.Count(done.Deleted, "blueprint", "blueprints"))
		}),
	}
	cmdutil.NumberVar(c.Flags(), &p.Keep, "keep", 100, 0, cmdutil.MaxSeq, "number of the target's ancestors to keep")
	return c
}

func completeBlueprints(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	recent, err := f.Blueprints(ctx, api.BlueprintFilter{Paging: api.Paging{Limit: 50}})
	words := []string{"target\tthe blueprint being applied"}
	for _, b := range recent.Items {
		words = append(words, strconv.FormatInt(b.Number, 10)+"\t"+display.Clean(b.Reason))
	}
	return words, err
}
