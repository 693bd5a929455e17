package console

import (
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// previewImpact makes the dialog show the impact of the requests that send makes, if they can have one.
func (d *dialog) previewImpact(send func(context.Context) error) {
	impact := d.findImpact(send)
	if impact == nil {
		return
	}
	d.impact = impact
	if losses := d.impact.Losses(); losses != nil { // what is given up must be what was shown
		d.Revision += fmt.Sprint(losses)
	}
	for _, i := range d.impact.Modules { // the rest may change by itself
		if i.Ended > 0 {
			d.Revision += fmt.Sprint(i.Module, i.Ended, i.Nodes, i.Effect != nil && i.Effect.LastCopy)
		}
	}
}

// findImpact returns nil if the requests cannot disturb a workload.
func (d *dialog) findImpact(send func(context.Context) error) *api.ImpactPreview {
	var result api.DryRunResult
	requests, err := api.Record(d.request.ctx, send)
	if len(requests) > 0 {
		result, err = d.request.api.DryRun(d.request.ctx, api.DryRunRequest{Requests: requests})
	}
	if err != nil {
		return &api.ImpactPreview{Unchecked: []string{"the effect on placements: " + d.request.console.toProblem(err).Detail}}
	}
	if result.Impact != nil && len(result.Impact.Nodes) > 1 {
		d.Wide = true // for the names in the table
	}
	return result.Impact
}

// isRefusal reports whether err says that a request cannot be made as it is, whatever is confirmed.
func isRefusal(err error) bool {
	if api.IsCode(err, api.CodeConflict) {
		return api.ImpactsOf(err) == nil
	}
	return api.IsCode(err, api.CodeInvalid) || isNotFound(err)
}

// onlyChecks reports whether ctx is that of a dry run which looks for a refusal, and not for the impact.
func onlyChecks(ctx context.Context) bool { return api.IsDryRun(ctx) && api.Recording(ctx) == nil }

// showImpact adds the preview, together with the impacts that the operator has to accept.
func (d *dialog) showImpact() {
	if d.impact == nil && len(d.Impacts) == 0 {
		return
	}
	p := orZero(d.impact)
	p.Include(d.Impacts)
	d.Preview = append(d.Preview, impactComponents(p, d.Impacts)...)
}

// blockedNotice shows a few of the reasons why the operation will wait. One cause often blocks every node.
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
