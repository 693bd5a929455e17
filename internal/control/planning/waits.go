package planning

import (
	"time"

	"muster.internal/api"
)

// waitTimes holds when each wait and note of the last plan was first seen. It is lost on a restart,
// which only delays the item in the fleet status.
type waitTimes map[api.PlanLine]time.Time

// stamp sets Since in the lines of r, and returns their times.
func (before waitTimes) stamp(r *api.PlanReport, now time.Time) waitTimes {
	times := make(waitTimes, len(r.Waits)+len(r.Notes))
	set := func(l *api.PlanLine, text string) {
		key := api.PlanLine{Node: l.Node, Disk: l.Disk, Module: l.Module, Placement: l.Placement, Text: text}
		if l.Since = before[key]; l.Since.IsZero() {
			l.Since = now
		}
		times[key] = l.Since
	}
	for i := range r.Waits {
		set(&r.Waits[i], "") // a wait goes on although its reason changes
	}
	for i := range r.Notes {
		set(&r.Notes[i], r.Notes[i].Text)
	}
	return times
}
