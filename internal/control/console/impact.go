package console

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// previewImpact makes the dialog show the impact of w. It leaves a refusal to the request itself.
func (d *dialog) previewImpact(w api.WhatIf) {
	d.impact = new(d.findImpact(w))
	if losses := d.impact.Losses(); losses != nil { // what is given up must be what was shown
		d.Revision += fmt.Sprint(losses)
	}
	for _, i := range d.impact.Modules { // the rest may change by itself
		if i.Ended > 0 {
			d.Revision += fmt.Sprint(i.Module, i.Ended, i.Nodes, i.Effect != nil && i.Effect.LastCopy)
		}
	}
}

func (d *dialog) findImpact(w api.WhatIf) api.ImpactPreview {
	plan, err := d.request.api.Plan(d.request.ctx, w)
	if err != nil {
		return api.ImpactPreview{Unchecked: []string{"the effect on placements: " + d.request.console.toProblem(err).Detail}}
	}
	return plan.Impact
}

// previewNodes is previewImpact for an event on the nodes of machines. It does nothing if none has a node.
func (d *dialog) previewNodes(w api.WhatIf, machines ...api.MachineDetail) {
	for _, m := range machines {
		if isLiveNode(m.MachineView) {
			w.Nodes = append(w.Nodes, m.NodeID)
		}
	}
	if len(w.Nodes) > 0 {
		d.Wide = d.Wide || len(w.Nodes) > 1 // for the names in the table
		d.previewImpact(w)
	}
}

// previewUnserved is previewImpact for decommissioning boot records. It does nothing if none has a node.
func (d *dialog) previewUnserved(records []api.BootRecord) {
	w := api.WhatIf{Event: api.WhatIfUnserve}
	for _, b := range records {
		if b.ServerUUID == "" {
			continue
		}
		nodes, err := d.request.api.Nodes(d.request.ctx, api.NodeFilter{Name: b.ServerUUID, Live: true})
		if err != nil {
			d.impact = &api.ImpactPreview{Unchecked: []string{"whether the nodes can boot again: " + d.request.console.toProblem(err).Detail}}
			return
		}
		for _, n := range nodes.Items {
			w.Nodes, w.MACs = append(w.Nodes, n.ID), append(w.MACs, b.MAC)
		}
	}
	if len(w.Nodes) > 0 {
		d.previewImpact(w)
	}
}

// showImpact adds the preview, together with the impacts that the operator has to accept.
func (d *dialog) showImpact() {
	if d.impact == nil && len(d.Impacts) == 0 {
		return
	}
	p := orZero(d.impact)
	p.Include(d.Impacts)
	p.IncludePatch(d.findImpact)
	d.Preview = append(d.Preview, impactComponents(p, d.Impacts)...)
}

// blockedNotice shows a few of the steps that cannot proceed. One cause often blocks every node.
func blockedNotice(reasons []string) notice {
	const maxShown = 3
	n := notice{Tone: display.Warning, Title: api.Count(len(reasons), "step") + " would be blocked"}
	for _, reason := range reasons[:min(len(reasons), maxShown)] {
		n.Items = append(n.Items, withoutShortIDs(reason))
	}
	if len(reasons) > maxShown {
		n.Items = append(n.Items, fmt.Sprintf("… and %d more", len(reasons)-maxShown))
	}
	return n
}

// impactComponents lays out a preview, without the warnings that the dialog asks about.
func impactComponents(p api.ImpactPreview, asked []api.Impact) (all []component) {
	blocked := p.Blocked
	p.Blocked = nil
	words := explain.DescribeImpact(p)
	if len(words.Rows) > 0 {
		t := newTable(empty{}, words.Header...)
		for _, r := range words.Rows {
			cells := make([]value, len(r))
			for i := range r {
				cells[i] = text(r[i])
			}
			t.add("", cells...)
		}
		all = append(all, t)
	}
	warnings := slices.DeleteFunc(words.Warnings, func(w string) bool {
		return slices.ContainsFunc(p.Modules, func(i api.Impact) bool {
			return i.String() == w && slices.ContainsFunc(asked, func(o api.Impact) bool { return o.Module == i.Module })
		})
	})
	if len(warnings) > 0 {
		all = append(all, notice{Tone: display.Danger, Title: "Check this first", Items: warnings})
	}
	if len(blocked) > 0 {
		all = append(all, blockedNotice(blocked))
	}
	if len(words.Notes) > 0 {
		all = append(all, notice{Tone: display.Neutral, Items: words.Notes})
	}
	return []component{newCard("Impact", all...)}
}
