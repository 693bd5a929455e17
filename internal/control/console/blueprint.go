package console

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/display"
)

// maxDiffLines limits a diff, which can have several lines for every node.
const maxDiffLines = 500

func blueprintHref(number int64) string { return fmt.Sprint("/plans/blueprints/", number) }

func blueprintLink(number int64) value {
	return link(fmt.Sprint("Blueprint ", number), blueprintHref(number))
}

func isEmptyDiff(d api.BlueprintDiff) bool { return len(d.Modules)+len(d.Rollouts)+len(d.Nodes) == 0 }

func blueprintDiff(d api.BlueprintDiff) component {
	if isEmptyDiff(d) {
		return paragraph("The modules, rollouts, placements and node states are the same.")
	}
	lines := diff(strings.Split(strings.TrimSuffix(withoutShortIDs(blueprint.Text(d)), "\n"), "\n"))
	if n := len(lines) - maxDiffLines; n > 0 {
		lines = append(lines[:maxDiffLines], "… and "+api.Count(n, "more line"))
	}
	return lines
}

var targetBadge = value{Text: "Target", Badge: display.Good}

func blueprintsPage(r *request) (*page, error) {
	p, target, err := plansSection(r)
	if err != nil {
		return p, err
	}
	p.Menu = []button{r.button("blueprint-prune")}
	blueprints, err := r.api.Blueprints(r.ctx, api.BlueprintFilter{Paging: r.paging()})
	if err != nil {
		return p, err
	}
	t := newTable(empty{Title: "No blueprints yet", Text: "A blueprint is one revision of the fleet's desired state. The first is created when you add a module."},
		"Blueprint", "Reason", "Changes", "Created", "By")
	for _, b := range blueprints.Items {
		name := blueprintLink(b.Number)
		if b.Target {
			name.Detail = "Target"
		}
		t.add(b.ID, name, text(sentenceCase(b.Reason)), number(b.Changes), at(b.CreatedAt), text(actorName(b.CreatedBy))).withMenu(
			linkButton("Compare with target", withQuery(blueprintHref(target.Number), "from", fmt.Sprint(b.Number))), restoreButton(r, b, target))
	}
	return p.add(newCard("", t.paginate(r, blueprints.Next))), nil
}

func restoreButton(r *request, b api.BlueprintEntry, target api.BlueprintTarget) button {
	return r.button("blueprint-set", "number", fmt.Sprint(b.Number)).disabledFor(restoreBlocker(b, target))
}

// restoreBlocker returns why the fleet cannot be rolled back to b, or "" if it may.
func restoreBlocker(b api.BlueprintEntry, target api.BlueprintTarget) string {
	switch {
	case b.Target:
		return "This blueprint is the target."
	case target.Planning:
		return "Pause planning first, or the next plan would undo the rollback."
	}
	return ""
}

// blueprintTab returns the function for one tab of a blueprint's page.
func blueprintTab(build func(r *request, p *page, b api.BlueprintDetail) error) pageFunc {
	return func(r *request) (*page, error) {
		b, err := r.api.Blueprint(r.ctx, r.PathValue("ref"))
		if err != nil {
			return nil, err
		}
		target, err := r.api.Target(r.ctx)
		if err != nil {
			return nil, err
		}
		base := href("/plans/blueprints", r.PathValue("ref"))
		p := &page{Parent: link("Blueprints", "/plans/blueprints"), Title: blueprintLink(b.Number).Text, Static: true,
			Subtitle: joinNonEmpty("Created "+relativeTime(b.CreatedAt, r.now)+" by "+actorName(b.CreatedBy), b.Reason),
			Buttons:  []button{restoreButton(r, b.BlueprintEntry, target)}, Tabs: r.tabs("Changes", base, "Nodes", base+"/nodes")}
		if b.Target {
			p.Status = []value{targetBadge}
		}
		return p, build(r, p, b)
	}
}

func blueprintChangesTab(r *request, p *page, b api.BlueprintDetail) error {
	from := r.query("from")
	p.add(r.filters(field{Name: "from", Label: "Compare with", Placeholder: "Compare with a blueprint number, or target"}))
	if items := reportItems(b.Report, "Changes"); from == "" && len(items) > 0 {
		p.add(newCard("The planner's report", items))
	}
	d, err := r.api.BlueprintDiff(r.ctx, from, b.ID)
	if err != nil {
		return err
	}
	title := "Changes from the previous blueprint"
	if from != "" {
		title = "Changes from blueprint " + from
	}
	p.add(newCard(title, blueprintDiff(d)))
	return nil
}

func blueprintNodesTab(r *request, p *page, b api.BlueprintDetail) error {
	t := newTable(empty{Title: "This blueprint has no nodes"}, "Node", "State", "Generation", "Placements")
	for _, n := range pageOf(r, t, b.Blueprint.Nodes) {
		var placements []string
		for _, pl := range n.Placements {
			label := fmt.Sprintf("%s v%d", pl.Name, pl.Version)
			if pl.State != api.PlacementPlaced {
				label += " (" + string(pl.State) + ")"
			}
			placements = append(placements, label)
		}
		if n.Hostname == "" {
			m, _ := r.api.MachineView(r.ctx, n.ID) // without a name, the link shows the ID
			n.Hostname = m.Name
		}
		t.add(n.ID, nodeLink(n.ID, n.Hostname), badge(n.State), number(n.Generation), chips(placements...))
	}
	p.add(newCard("", t))
	return nil
}

var blueprintActions = []*action{{
	ID: "blueprint-set", Label: "Roll back to this blueprint", Operation: api.OpSetTarget, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		b, err := r.api.Blueprint(r.ctx, r.query("number"))
		if err != nil {
			return err
		}
		target, err := r.api.Target(r.ctx)
		if err != nil {
			return err
		}
		changes, err := r.api.BlueprintDiff(r.ctx, target.ID, b.ID)
		if err != nil {
			return err
		}
		d.Title, d.Subject, d.Submit, d.Wide = "Roll the fleet back to", fmt.Sprint("blueprint ", b.Number), "Roll back", true
		d.Text = "For emergencies. All placements change at once, outside the disruption budget, and deleted data is not restored. To roll back one module safely, undo its rollout instead."
		d.Preview = []component{newCard(fmt.Sprint("Differences from the target, blueprint ", target.Number), blueprintDiff(changes))}
		d.Revision, d.Blocked = target.ID, restoreBlocker(b.BlueprintEntry, target)
		reason := d.auditReason(true)
		d.Command = command("admin", "blueprint", "set", fmt.Sprint(b.Number), reason.option())
		d.Run = func(ctx context.Context) error {
			created, err := r.api.SetTarget(ctx, api.SetTargetRequest{Blueprint: b.ID, Reason: reason.value(ctx), Confirm: d.confirmedModules(ctx)})
			d.Done, d.Location = fmt.Sprintf("Blueprint %d is the target. Planning is still paused.", created.Number), blueprintHref(created.Number)
			return err
		}
		return nil
	},
}, {
	ID: "planning-pause", Label: "Pause planning", Operation: api.OpSetPlanning,
	Build: func(r *request, d *dialog) error {
		d.Text = "The control plane keeps applying the current target. Rollouts do not advance, and placements on a node that fails are not replaced."
		reason := d.auditReason(true)
		d.Command, d.Done = command("admin", "blueprint", "disable", reason.option()), "Paused planning"
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.SetPlanning(ctx, api.PlanningChange{Reason: reason.value(ctx)}))
		}
		return nil
	},
}, {
	ID: "planning-resume", Label: "Resume planning", Operation: api.OpSetPlanning,
	Build: func(r *request, d *dialog) error {
		plan, err := r.api.Plan(r.ctx, api.WhatIf{})
		if err != nil {
			return err
		}
		plan.Stopped, plan.Last = "", nil
		d.Text, d.Preview = "The planner continues from the current target toward the desired module versions.", planSteps(plan)
		d.Command, d.Done = command("admin", "blueprint", "enable"), "Resumed planning"
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.SetPlanning(ctx, api.PlanningChange{Planning: true}))
		}
		return nil
	},
}, {
	ID: "blueprint-prune", Label: "Delete old blueprints", Operation: api.OpPruneBlueprints, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		d.Text = "You can no longer compare with or roll back to a deleted blueprint. Automatic pruning keeps about 1,000."
		keep := d.optionalNumber(field{Name: "keep", Label: "Blueprints to keep besides the target", Value: "100", Required: true})
		keep = cmp.Or(keep, new(100))
		d.Command = command("admin", "blueprint", "prune", numberOption("keep", keep))
		d.Run = func(ctx context.Context) error {
			pruned, err := r.api.PruneBlueprints(ctx, api.BlueprintPrune{Keep: int64(*keep)})
			d.Done = "Deleted " + api.Count(pruned.Deleted, "blueprint")
			return err
		}
		return nil
	},
}}
