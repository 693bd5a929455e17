package console

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// previewImpact makes the dialog show how workloads would be affected by the API requests that the
// function send makes. It shows nothing if the requests cannot disturb a workload.
func (d *dialog) previewImpact(send func(context.Context) error) {
	impact := d.findImpact(send)
	if impact == nil {
		return
	}
	d.impact = impact

	// The form is accepted only if d.Revision is the same as when the dialog was shown. Adding the
	// losses and the placements that would end ensures that the operator gives up only what was shown.
	// The rest of the preview is left out, because it may change by itself.
	if losses := d.impact.Losses(); losses != nil {
		d.Revision += fmt.Sprint(losses)
	}
	if leftovers := d.impact.Leftovers(); leftovers != nil {
		d.Revision += fmt.Sprint(leftovers)
	}
	for _, i := range d.impact.Modules {
		if i.Ended > 0 {
			d.Revision += fmt.Sprint(i.Module, i.Ended, i.Nodes, i.Effect != nil && i.Effect.LastCopy)
		}
	}
}

// findImpact calls the function send and records its API requests without executing them. It then
// asks the API for their combined impact in one dry run. It returns nil if the requests cannot disturb
// a workload. If the dry run fails, it returns a preview that says the impact could not be checked.
func (d *dialog) findImpact(send func(context.Context) error) *api.ImpactPreview {
	var result api.DryRunResult
	requests, err := api.Record(d.request.ctx, send)
	if len(requests) > 0 {
		result, err = d.request.api.DryRun(d.request.ctx, api.DryRunRequest{Requests: requests})
	}
	if err != nil {
		reason := d.request.console.toProblem(err).Detail
		return &api.ImpactPreview{Unchecked: []string{"the effect on placements: " + reason}}
	}
	if result.Impact != nil && len(result.Impact.Nodes) > 1 {
		d.Wide = true // the table of the impact needs room for the nodes' names
	}
	return result.Impact
}

// isRefusal reports whether err refuses a request outright. A conflict that lists impacts does not,
// because the operator can accept the impacts.
func isRefusal(err error) bool {
	if api.IsCode(err, api.CodeConflict) {
		return api.ImpactsOf(err) == nil
	}
	return api.IsCode(err, api.CodeInvalid) || isNotFound(err)
}

// onlyChecks reports whether ctx belongs to a dry run that only checks whether the API would refuse a
// request. The other kind of dry run records requests for the impact preview.
func onlyChecks(ctx context.Context) bool { return api.IsDryRun(ctx) && api.Recording(ctx) == nil }

// showImpact adds a card to the dialog that describes the effect on workloads: what previewImpact
// found, together with d.Impacts, which the operator has to accept.
func (d *dialog) showImpact() {
	if d.impact == nil && len(d.Impacts) == 0 {
		return
	}
	p := orZero(d.impact)
	p.Include(d.Impacts)
	d.Preview = append(d.Preview, impactComponents(p, d.Impacts)...)
}

// blockedNotice shows why the operation will wait. It lists only the first few reasons, because a
// single cause often yields a reason for every node.
func blockedNotice(reasons []string) notice {
	const maxShown = 3
	n := notice{Tone: display.Warning, Title: "This will be blocked"}
	for _, reason := range reasons[:min(len(reasons), maxShown)] {
		n.Items = append(n.Items, withoutShortIDs(reason))
	}
	if len(reasons) > maxShown {
		n.Items = append(n.Items, fmt.Sprintf("… and %d more", len(reasons)-maxShown))
	}
	return n
}

// impactComponents lays out a preview. It omits the warnings about the modules in toAccept, because
// the dialog already shows those next to their checkboxes.
func impactComponents(p api.ImpactPreview, toAccept []api.Impact) (all []component) {
	// blockedNotice shows the blockers, so they are left out of the description.
	blocked := p.Blocked
	p.Blocked = nil
	description := explain.DescribeImpact(p, toAccept...)
	if len(description.Rows) > 0 {
		t := newTable(empty{}, description.Header...)
		for _, r := range description.Rows {
			cells := make([]value, len(r))
			for i := range r {
				cells[i] = text(r[i])
			}
			t.add("", cells...)
		}
		all = append(all, t)
	}
	if len(description.Warnings) > 0 {
		all = append(all, notice{Tone: display.Danger, Title: "Check this first", Items: description.Warnings})
	}
	if len(blocked) > 0 {
		all = append(all, blockedNotice(blocked))
	}
	if len(description.Notes) > 0 {
		all = append(all, notice{Tone: display.Neutral, Items: description.Notes})
	}
	return []component{newCard("Impact", all...)}
}
