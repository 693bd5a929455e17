package agent

import (
	"fmt"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/clock"
)

// Drift is a change to a managed resource that was made outside muster. The agent always corrects it. Drift
// that recurs points to another program or an intruder, and is reported until it has stopped.

// driftMemory is how long after a correction further drift of the same resource counts as recurring.
const driftMemory = 24 * time.Hour

// mayAwaitStart reports whether a boot explains why r differs, so that nobody need have changed it. Only
// the agent starts a guest. Other workloads start by themselves, but may do so later than the agent.
func (a *applier) mayAwaitStart(r *resource.Resource, current, want resource.State) bool {
	if r.VM != nil {
		return true
	}
	isOnlyStopped := r.KeepsRunning() && current.Satisfies(withoutFields(want, resource.FieldRunning))
	return isOnlyStopped && a.Trigger == triggerStart
}

// recordDrift counts a correction of drift in the resource's ledger entry o, and explains it in the report line.
func (a *applier) recordDrift(o *resource.Owned, line *resource.Line) {
	line.Drift = true
	line.Reason = "changed outside muster since it was last applied"
	if a.Trigger == TriggerPause {
		return // an operator made the change during the pause that has just ended
	}
	if !a.remembersDrift(o) {
		o.RevertCount = 0
	}
	o.RevertCount++
	o.RevertedAt = new(a.machine.Now())
	markRecurring(o, line)
}

// recallDrift keeps recurring drift in the report line of a resource that is as declared now. Otherwise the
// next apply would hide that the resource keeps changing. An apply that an operator has requested starts
// the count in the ledger entry o over.
func (a *applier) recallDrift(o *resource.Owned, line *resource.Line) {
	if a.Trigger == resource.TriggerRequested {
		o.RevertCount, o.RevertedAt = 0, nil
	}
	if a.remembersDrift(o) {
		markRecurring(o, line)
	}
}

func (a *applier) remembersDrift(o *resource.Owned) bool {
	return o.RevertedAt != nil && clock.Since(*o.RevertedAt, a.machine.Now()) <= driftMemory
}

// markRecurring marks the report line if the ledger entry o has counted more than one correction.
func markRecurring(o *resource.Owned, line *resource.Line) {
	if o.RevertCount > 1 {
		line.RecurringDrift = true
		line.AddReason(fmt.Sprintf("something keeps changing it, and the agent has corrected that %d times", o.RevertCount))
	}
}
