package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/blueprint"
)

func (a *app) blueprintCmd() *cobra.Command {
	c := groupCmd("blueprint", "Manage blueprints, the revisions of the fleet's desired state",
		`A blueprint is one revision of the fleet's desired state. For every node it lists
the placements, their module versions and the generation of the node's declaration.

Blueprints are immutable: the planner records each change as a child blueprint. The
control plane applies one blueprint, the target, and only a child of the target can
replace it. If several control planes plan at once, one wins and the others plan
again from its result.

BLUEPRINT is a number, an ID, an ID prefix or the word "target".`)
	a.complete(c, completeBlueprints, "BLUEPRINT", "FROM", "TO")
	return addHelpSections(c,
		newHelpSection("Inspection", a.blueprintLs(), a.blueprintShow(), a.blueprintDiff(), a.blueprintTarget()),
		newHelpSection("Planning", a.blueprintEnable(), a.blueprintDisable(), a.blueprintSet(), a.blueprintPrune()))
}

func (a *app) blueprintLs() *cobra.Command {
	var before int64
	limit := 20
	c := &cobra.Command{
		Use:   "ls",
		Short: "List current and past target blueprints, newest first",
		Example: `  muster blueprint ls
  muster blueprint ls --before 41   # blueprints older than number 41`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			filter := api.BlueprintFilter{Paging: api.Paging{Limit: limit}}
			if before != 0 {
				filter.After = strconv.FormatInt(before, 10)
			}
			page, err := f.Blueprints(c.Context(), filter)
			if err != nil {
				return err
			}
			bs := page.Items
			return a.printResult(nonNil(bs), func(w io.Writer) {
				if len(bs) == 0 {
					fmt.Fprintln(a.stderr, "no blueprints found; the first is created when you add a module")
					return
				}
				rows := make([][]string, len(bs))
				for i, b := range bs {
					rows[i] = []string{a.blueprintNumber(b), sanitize(b.ID), fmt.Sprint(b.Changes), a.relativeTime(&b.CreatedAt), sanitize(b.CreatedBy), orDash(b.Reason)}
				}
				printTable(w, []string{"NUMBER", "BLUEPRINT", "CHANGES", "CREATED", "BY", "REASON"}, rows)
			})
		}),
	}
	numberVar(c.Flags(), &before, "before", 0, 1, maxSeq, "list only blueprints older than this number")
	numberVar(c.Flags(), &limit, "limit", limit, 1, api.MaxPageSize, "maximum number of blueprints to list")
	return c
}

func (a *app) blueprintNumber(b api.BlueprintEntry) string {
	if b.Target {
		return a.colorize(green, fmt.Sprintf("%d target", b.Number))
	}
	return fmt.Sprint(b.Number)
}

func (a *app) blueprintShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show [BLUEPRINT]",
		Short: "Show a blueprint's nodes, placements and changes (default: the target)",
		Example: `  muster blueprint show
  muster blueprint show 41 -o json`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			ref, err := findBlueprint(c.Context(), f, cmp.Or(append(args, "target")...))
			if err != nil {
				return err
			}
			d, err := f.Blueprint(c.Context(), ref)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) { a.printBlueprint(w, d, a.nodeTitler(c.Context(), f)) })
		}),
	}
}

// findBlueprint expands an ID prefix. Numbers, "target" and the empty string are
// returned unchanged for the server to resolve.
func findBlueprint(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if _, err := strconv.ParseInt(ref, 10, 64); err == nil || ref == "" || ref == "target" {
		return ref, nil
	}
	return findByIDPrefix("blueprint", "muster blueprint ls", ref, func() ([]api.BlueprintEntry, error) { return api.All(ctx, f.Blueprints, api.BlueprintFilter{}) },
		func(b api.BlueprintEntry) string { return b.ID })
}

func (a *app) printBlueprint(w io.Writer, d api.BlueprintDetail, title func(string) string) {
	a.printFields(w, "blueprint", sanitize(d.ID), "number", a.blueprintNumber(d.BlueprintEntry), "parent", sanitize(d.Parent), "created", a.relativeTime(&d.CreatedAt), "by", sanitize(d.CreatedBy), "reason", sanitize(d.Reason))
	a.printPlanLines(w, d.Report, "done")
	var rows [][]string
	for i := range d.Blueprint.Nodes {
		n := &d.Blueprint.Nodes[i]
		rows = append(rows, []string{title(n.ID), sanitize(string(n.State)), fmt.Sprint(n.Generation), "", "", "", ""})
		for _, p := range n.Placements {
			rows = append(rows, []string{"", a.formatPlacementState(p.State), "", sanitize(p.Name), sanitize(p.Module), fmt.Sprint(p.Version), orDash(p.Disk)})
		}
	}
	fmt.Fprintln(w)
	printTable(w, []string{"NODE", "STATE", "GENERATION", "PLACEMENT", "MODULE", "VERSION", "DISK"}, rows)
}

// printPlanReport prints a plan that has not been applied yet.
func (a *app) printPlanReport(w io.Writer, r api.PlanReport) { a.printPlanLines(w, r, "planned") }

// printPlanLines prints the planner's report, blockers first. steps is the label for
// its changes.
func (a *app) printPlanLines(w io.Writer, r api.PlanReport, steps string) {
	for _, part := range []struct {
		title string
		style style
		lines []api.PlanLine
	}{{"refused", red, r.Refused}, {"waiting", yellow, r.Waits}, {steps, green, r.Done}, {"note", dim, r.Notes}} {
		for _, l := range part.lines {
			fmt.Fprintf(w, "%s%s  %s\n", a.colorize(part.style, part.title), strings.Repeat(" ", len("refused")-len(part.title)), sanitize(l.Text))
		}
	}
}

func (a *app) blueprintDiff() *cobra.Command {
	return &cobra.Command{
		Use:   "diff [FROM] [TO]",
		Short: "Show the differences between two blueprints",
		Long: `Show the differences between the modules, rollouts and nodes of two blueprints:
added (+), removed (-) and changed (~). With one argument, compares that blueprint with
its parent. With no arguments, compares the target with its parent.`,
		Example: `  muster blueprint diff
  muster blueprint diff 41
  muster blueprint diff 38 target`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			from, to := "", "target"
			switch len(args) {
			case 1:
				to = args[0]
			case 2:
				from, to = args[0], args[1]
			}
			for _, ref := range []*string{&from, &to} {
				var err error
				if *ref, err = findBlueprint(c.Context(), f, *ref); err != nil {
					return err
				}
			}
			d, err := f.BlueprintDiff(c.Context(), from, to)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) { a.printBlueprintDiff(w, d) })
		}),
	}
}

func (a *app) printBlueprintDiff(w io.Writer, d api.BlueprintDiff) {
	colors := map[byte]style{'+': green, '-': red, '~': yellow}
	for _, line := range strings.Split(strings.TrimSuffix(blueprint.Text(d), "\n"), "\n") {
		if c, is := colors[line[0]]; is {
			line = a.colorize(c, sanitize(line))
		}
		fmt.Fprintln(w, line)
	}
}

func (a *app) blueprintTarget() *cobra.Command {
	return &cobra.Command{
		Use:     "target",
		Short:   "Show the target blueprint and whether planning is enabled",
		Example: `  muster blueprint target`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			t, err := f.Target(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(t, func(w io.Writer) { a.printTarget(w, t) })
		}),
	}
}

func (a *app) printTarget(w io.Writer, t api.BlueprintTarget) {
	target := "none"
	if t.Number > 0 {
		target = fmt.Sprintf("%d (%s)", t.Number, sanitize(t.ID))
	}
	planning := a.colorize(green, "enabled")
	if !t.Planning {
		planning = a.colorize(red, "paused") + " " + a.relativeTime(t.SetAt) + " by " + sanitize(t.SetBy) + ": " + sanitize(t.Reason)
	}
	a.printFields(w, "target", target, "planning", planning)
}

func (a *app) blueprintSet() *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use:   "set BLUEPRINT",
		Short: "Roll the fleet back to an earlier blueprint",
		Long: `Roll the fleet back to an earlier blueprint. Placements added since then are
removed. Removed placements return to their previous nodes and versions.

This is for emergencies: all placements change at once, outside the disruption budget.
The command shows the impact on each module and asks first, and the override is audited.

Disable planning first, or the next plan would undo the rollback. To roll back one
module within the budget, use "muster rollout undo" or "muster module set-desired"
instead, which work while planning is enabled.

Agents reject generations older than their current one, so the rollback creates a
new blueprint with the old content and higher generations. Nodes that were added
since or are out of service are not changed, and deleted data is not restored.`,
		Example: `  muster blueprint disable --reason "web version 4 returns HTTP 500"
  muster blueprint diff target 38
  muster blueprint set 38 --reason "web version 4 returns HTTP 500"`,
		Annotations: trait.Set(trait.Destructive | trait.ImpactChecked | trait.Disruptive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			ref, err := findBlueprint(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			req := api.SetTargetRequest{Blueprint: ref, Reason: reason}
			change := pendingChange{action: "roll the fleet back to blueprint " + ref}
			change.request = func(ctx context.Context) error { return errorOf(f.SetTarget(ctx, req)) }
			agreed, err := a.confirm(c, change)
			if err != nil {
				return err
			}
			req.Confirm = agreed.modules
			e, err := f.SetTarget(c.Context(), req)
			if err != nil {
				return err
			}
			return a.printResult(e, func(w io.Writer) {
				fmt.Fprintf(w, "blueprint %d (%s) is now the target\n", e.Number, sanitize(e.ID))
				fmt.Fprintf(a.stderr, "see the changes: muster blueprint diff; resume planning: muster blueprint enable\n")
			})
		}),
	}
	requireReason(c, &reason)
	return c
}

func (a *app) blueprintEnable() *cobra.Command {
	return &cobra.Command{
		Use:     "enable",
		Short:   "Resume planning",
		Long:    `Resume planning from the current target toward the desired module versions.`,
		Example: `  muster blueprint enable`,
		RunE:    a.runSetPlanning(&api.PlanningChange{Planning: true}),
	}
}

func (a *app) blueprintDisable() *cobra.Command {
	change := &api.PlanningChange{}
	c := &cobra.Command{
		Use:   "disable",
		Short: "Pause planning",
		Long: `Pause planning and record the reason. The control plane keeps applying the current
target, and only "muster blueprint set" can replace it. Placements on a node that
fails are not replaced while planning is paused.`,
		Example: `  muster blueprint disable --reason "replacing the switch in rack 7"`,
		RunE:    a.runSetPlanning(change),
	}
	requireReason(c, &change.Reason)
	return c
}

func (a *app) runSetPlanning(change *api.PlanningChange) func(*cobra.Command, []string) error {
	return a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
		t, err := f.SetPlanning(c.Context(), *change)
		if err != nil {
			return err
		}
		return a.printResult(t, func(w io.Writer) { a.printTarget(w, t) })
	})
}

func (a *app) blueprintPrune() *cobra.Command {
	p := api.BlueprintPrune{}
	c := &cobra.Command{
		Use:   "prune",
		Short: "Delete old blueprints",
		Long: `Delete old blueprints. The target is always kept. Automatic pruning keeps about
1,000 of the target's ancestors.`,
		Example: `  muster blueprint prune              # keep the target and 100 ancestors
  muster blueprint prune --keep 10`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			change := pendingChange{action: "delete all blueprints except the target and " + api.Count(p.Keep, "ancestor")}
			change.request = func(ctx context.Context) error { return errorOf(f.PruneBlueprints(ctx, p)) }
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			done, err := f.PruneBlueprints(c.Context(), p)
			if err != nil {
				return err
			}
			return a.printResult(done, func(w io.Writer) {
				fmt.Fprintf(w, "%s deleted\n", api.Count(done.Deleted, "blueprint", "blueprints"))
			})
		}),
	}
	numberVar(c.Flags(), &p.Keep, "keep", 100, 0, maxSeq, "number of the target's ancestors to keep")
	return c
}

func completeBlueprints(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	recent, err := f.Blueprints(ctx, api.BlueprintFilter{Paging: api.Paging{Limit: 50}})
	words := []string{"target\tthe blueprint being applied"}
	for _, b := range recent.Items {
		words = append(words, strconv.FormatInt(b.Number, 10)+"\t"+sanitize(b.Reason))
	}
	return words, err
}
