package console

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// maxPlanLines limits each kind of line in a plan, which can have one for every node.
const maxPlanLines = 12

// planSentences returns the text of the first lines, and the number of the others.
func planSentences(lines []api.PlanLine) (sentences []string) {
	for i, l := range lines {
		if i == maxPlanLines {
			return append(sentences, fmt.Sprintf("… and %d more", len(lines)-i))
		}
		sentences = append(sentences, withoutShortIDs(l.Text))
	}
	return sentences
}

// reportItems lists the lines of a report, with those that need an operator first. done is
// the title of its changes.
func reportItems(report api.PlanReport, done string) (items itemList) {
	for _, kind := range []struct {
		tone  display.Severity
		title string
		lines []api.PlanLine
	}{{display.Danger, "Needs an operator", report.Refused}, {display.Warning, "Waiting", report.Waits}, {display.Busy, done, report.Done}, {display.Neutral, "Notes", report.Notes}} {
		if len(kind.lines) > 0 {
			items = append(items, item{Tone: kind.tone, Title: text(kind.title), Lines: planSentences(kind.lines)})
		}
	}
	return items
}

// explanationItems lists what blocks an object, what happens next, how it reached its
// state, and what an operator can do.
func explanationItems(e api.Explanation) itemList {
	items := reportItems(api.PlanReport{Refused: e.Refused, Waits: e.Waits, Done: e.Next, Notes: e.Notes}, "Next")
	status := item{Title: text("Status")}
	for _, line := range e.Status {
		status.Lines = append(status.Lines, withoutShortIDs(line))
	}
	items = append(items, status)
	if c := e.LastChange; c != nil {
		title := textf("Last changed in blueprint %d", c.Number)
		items = append(items, item{Title: title.withDetail(joinNonEmpty("By "+actorName(c.By), c.Reason)), Lines: planSentences(c.Lines)})
	}
	for _, a := range e.SuggestedActions {
		items = append(items, item{Text: sentence(a.Effect), Command: a.Command})
	}
	return items
}

// addPlanningNotice warns on p if planning is paused.
func addPlanningNotice(r *request, p *page) error {
	t, err := r.api.Target(r.ctx)
	if err == nil && !t.Planning {
		p.add(notice{Tone: display.Warning, Title: "Planning is paused: " + t.Reason, Command: command("admin", "blueprint", "enable"),
			Text: fmt.Sprintf("Paused by %s, %s. Rollouts do not advance, and failed placements are not replaced.", actorName(t.SetBy), relativeTime(orZero(t.SetAt), r.now))})
	}
	return err
}

func planPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("plan-what-if"))
	p.Static = true
	if err := addPlanningNotice(r, p); err != nil {
		return p, err
	}
	target, err := r.api.Target(r.ctx)
	if err != nil {
		return p, err
	}
	plan, err := r.api.Plan(r.ctx, api.WhatIf{})
	if err != nil {
		return p, err
	}
	if plan.Last != nil && target.Planning {
		// The preview cannot see every cause, such as a blueprint that could not be stored.
		plan.Report.Refused = append(plan.Report.Refused, explain.LinesExcept(plan.Last.Report.Refused, plan.Report.Refused)...)
	}
	if len(plan.DeliveryFailures) > 0 {
		t := newTable(empty{}, "Node", "Generation", "Error", "Attempts", "Next attempt")
		for _, f := range pageOf(r, t, plan.DeliveryFailures) {
			m, _ := r.api.MachineView(r.ctx, f.NodeID) // without a name, the link shows the ID
			t.add(f.NodeID, nodeLink(f.NodeID, m.Name), number(f.Generation), text(f.Error), number(f.Attempts), at(f.RetryAt))
		}
		p.add(newCard("Declarations that could not be delivered", t))
	}
	return p.add(planSteps(plan)...), nil
}

// maxDiffLines limits a diff, which can have several lines for every node.
const maxDiffLines = 500

func isEmptyDiff(d api.BlueprintDiff) bool { return len(d.Modules)+len(d.Rollouts)+len(d.Nodes) == 0 }

func blueprintDiff(d api.BlueprintDiff) diff {
	lines := diff(strings.Split(strings.TrimSuffix(withoutShortIDs(blueprint.Text(d)), "\n"), "\n"))
	if n := len(lines) - maxDiffLines; n > 0 {
		lines = append(lines[:maxDiffLines], "… and "+api.Count(n, "more line"))
	}
	return lines
}

// planSteps shows each step of a plan in full.
func planSteps(p api.PlanPreview) (cards []component) {
	items := reportItems(p.Report, "Planned changes")
	if len(p.Report.Done)+len(p.Report.Waits)+len(p.Report.Refused) == 0 && isEmptyDiff(p.Diff) {
		return []component{newCard("", append(itemList{{Tone: display.Good, Title: text("Nothing to change"), Text: "The planner has no work to do and is waiting for nothing."}}, items...))}
	}
	stepCard := func(title, note string, items itemList, d api.BlueprintDiff) card {
		c := card{Title: title, Note: note, Body: []component{items}}
		if !isEmptyDiff(d) {
			c.Body = append(c.Body, blueprintDiff(d))
		}
		return c
	}
	cards = append(cards, stepCard("Next step", "", items, p.Diff))
	previous := p.Report
	for i, s := range p.LaterSteps {
		items := reportItems(api.PlanReport{Done: s.Report.Done, Refused: explain.LinesExcept(s.Report.Refused, previous.Refused)}, "Planned changes")
		cards, previous = append(cards, stepCard(fmt.Sprint("Step ", i+2), "If the previous step succeeds", items, s.Diff)), s.Report
	}
	if p.Final == nil {
		return append(cards, paragraph("More steps follow."))
	}
	if items := reportItems(api.PlanReport{Refused: p.Final.Refused, Waits: p.Final.Waits, Notes: explain.LinesExcept(p.Final.Notes, p.Report.Notes)}, ""); len(items) > 0 && len(p.LaterSteps) > 0 {
		cards = append(cards, newCard("Afterwards", items))
	}
	return cards
}

// A whatIfKind is a hypothetical change. Its verb is the value of "muster rollout plan --what-if".
type whatIfKind struct {
	verb, label string
	event       api.Event
	// ask adds the field that names the object. It returns the command's argument, and a
	// function that looks the object up.
	ask func(d *dialog) (arg string, resolve func() (api.WhatIf, error))
}

var whatIfKinds = []whatIfKind{
	{"drain", "Drain a node for maintenance", lifecycle.Quiesce, askForNode},
	{"cordon", "Stop placing new work on a node", lifecycle.NoProvision, askForNode},
	{"uncordon", "Return a node to service", lifecycle.Resume, askForNode},
	{"remove", "Evacuate and remove a node", lifecycle.GracefulRemove, askForNode},
	{"expunge", "Expunge a node and lose its placements", lifecycle.Expunge, askForNode},
	{"remove-disk", "Evacuate and remove a disk", lifecycle.GracefulRemove, askForDisk},
	{"expunge-disk", "Expunge a disk and lose its data", lifecycle.Expunge, askForDisk},
	{"add-module", "Add a module version", "", func(d *dialog) (string, func() (api.WhatIf, error)) {
		m := d.moduleField("")
		return "FILE", func() (api.WhatIf, error) { return api.WhatIf{AddModules: []module.Module{orZero(m)}}, nil }
	}},
	{"remove-module", "Remove a module", "", func(d *dialog) (string, func() (api.WhatIf, error)) {
		name := d.text(field{Name: "module", Label: "Module", Required: true})
		return orPlaceholder(name, "NAME"), func() (api.WhatIf, error) { return api.WhatIf{RemoveModules: []string{name}}, nil }
	}},
}

func askForNode(d *dialog) (string, func() (api.WhatIf, error)) {
	ref := d.text(field{Name: "node", Label: "Node", Required: true, Placeholder: "Name, serial number or ID"})
	return orPlaceholder(ref, "NODE"), func() (api.WhatIf, error) {
		id, err := findNodeID(d.request, ref)
		return api.WhatIf{Nodes: []string{id}}, err
	}
}

func askForDisk(d *dialog) (string, func() (api.WhatIf, error)) {
	ref := d.text(field{Name: "disk", Label: "Disk", Required: true, Placeholder: "Serial number, WWN or ID"})
	return orPlaceholder(ref, "DISK"), func() (api.WhatIf, error) {
		disks, err := api.All(d.request.ctx, d.request.api.Disks, api.DiskFilter{Search: ref, State: api.DiskInService})
		disks = slices.DeleteFunc(disks, func(k api.NodeDisk) bool { return k.ID != ref && k.Disk.Serial != ref && k.Disk.WWN != ref })
		switch {
		case err != nil:
			return api.WhatIf{}, err
		case len(disks) == 0:
			return api.WhatIf{}, api.Invalid("disk", "no disk in service has this serial number, WWN or ID")
		case len(disks) > 1:
			return api.WhatIf{}, api.Invalid("disk", "this matches %d disks; enter an ID", len(disks))
		}
		return api.WhatIf{Disks: []string{disks[0].ID}}, nil
	}
}

var planActions = []*action{{
	ID: "plan-what-if", Label: "What if…", Operation: api.OpPlan,
	Build: func(r *request, d *dialog) error {
		d.Title, d.Submit, d.Wide, d.Text = "What if", "Show plan", true, "Preview how the planner would react to a change. Nothing is changed."
		f := field{Name: "change", Label: "Change"}
		for _, k := range whatIfKinds {
			f.Options = append(f.Options, choice{k.verb, k.label})
		}
		verb := d.choose(f)
		kind := whatIfKinds[max(0, slices.IndexFunc(whatIfKinds, func(k whatIfKind) bool { return k.verb == verb }))]
		arg, resolve := kind.ask(d)
		d.Command = command("rollout", "plan", option("what-if", kind.verb), arg)
		d.Run = func(ctx context.Context) error {
			w, err := resolve()
			if w.Event = kind.event; err != nil {
				return err
			}
			plan, err := r.api.Plan(ctx, w)
			if err != nil {
				return err
			}
			if len(w.AddModules) > 0 {
				arg = w.AddModules[0].Name
			}
			d.Title, d.Subject = kind.label+":", arg
			d.Result = []component{paragraph("This is a preview. Nothing was changed.")}
			d.Result = append(d.Result, impactComponents(plan.Impact, nil)...)
			d.Result = append(d.Result, planSteps(plan)...)
			return nil
		}
		return nil
	},
}}
