package planner

import (
	"slices"
	"strings"

	"muster.internal/api"
)

// DescribeRollout returns the progress of rollout r in the target blueprint, and what
// the next plan says about it. If the blueprint no longer has r, there are no details.
func DescribeRollout(in Input, r api.Rollout) api.RolloutDetail {
	d := api.RolloutDetail{Rollout: r}
	if in.Parent == nil {
		return d
	}
	i := slices.IndexFunc(in.Parent.Rollouts, func(o api.Rollout) bool { return o.ID == r.ID })
	if i < 0 {
		return d
	}
	d.Rollout = in.Parent.Rollouts[i]
	if r.Kind != api.RolloutModule {
		return d
	}
	_, report := Plan(in)
	about := func(lines []api.PlanLine) []api.PlanLine {
		return slices.DeleteFunc(lines, func(l api.PlanLine) bool { return l.Module != r.Module })
	}
	d.Next, d.Waits, d.Refused = about(report.Done), about(report.Waits), about(report.Refused)
	slices.SortFunc(d.Placements, func(a, b api.RolloutPlacement) int { return strings.Compare(a.Name, b.Name) })
	return d
}
