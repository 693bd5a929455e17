package agent

import (
	"fmt"

	"muster.internal/api/resource"
)

// Confirm decides whether an agent that has lost its ledger (its record of the resources that it manages)
// may restore the entry o from the control plane's copy of that ledger. It returns the entry to restore,
// or the reason not to. The resource's current state must match what the entry records; otherwise the
// resource may belong to someone else by now. The exception is a resource that the agent created, unless it is a
// service or a package: its entry is restored although it differs. If it is not recognizably the agent's work,
// the entry becomes pending, so that the next apply takes the resource back only if it matches its declaration.
//
// When the agent takes over an existing file, it backs up the original. hasBackup tells whether that
// backup still exists. Without it, the agent goes on managing the file, but cannot restore the original.
func Confirm(o resource.Owned, current resource.State, hasBackup bool) (resource.Owned, error) {
	expected := o.Applied
	if o.Conflict { // the agent took over an existing resource, but has not changed it yet
		expected = withoutRunDetails(o.Found)
	}
	if expected[resource.FieldRestart] == neverRestart && current[resource.FieldRunning] == resource.No {
		// A container without a restart policy is down after every reboot, so being down does not show
		// that someone else has changed it.
		expected = withoutFields(expected, resource.FieldRunning)
		o.Halted = true
	}
	if current[resource.FieldFailure] != "" {
		// A crash is not someone else's change. The agent must keep the workload, to restart or replace it.
		expected = withoutFields(expected, resource.FieldRunning)
	}
	if o.Halted || o.Stopped {
		// The entry describes the workload as it was before the agent stopped it, so ignore the
		// differences that stopping causes.
		expected = allowingStop(expected, current)
	}
	intent := o
	intent.Pending = true
	switch {
	case o.Ref.Kind() == resource.KindAction:
		return o, fmt.Errorf("the effect of an action cannot be verified")
	case current == nil && expected[resource.FieldType] != resource.TypeAbsent:
		return o, fmt.Errorf("it no longer exists")
	case len(expected) == 0:
		return o, fmt.Errorf("the control plane's copy of the ledger does not record its applied state")
	case o.Origin == resource.OriginCreated && isUnproven(intent) && !current.Satisfies(expected):
		// Its creation may have been interrupted, or the agent may have changed it after it last uploaded its ledger.
		o.Pending = o.Pending || isForeign(intent, current)
		return o, nil
	case !current.Satisfies(expected):
		return o, fmt.Errorf("it has changed since the agent applied it: %s", formatDifferences(resource.Differences(current, expected)))
	}
	if o.Original != "" && !hasBackup {
		o.Original = ""
		o.OriginalLost = !o.Conflict
		if o.Conflict {
			// The resource is still the original, so it can be adopted and backed up again.
			o.Origin = resource.OriginFound
		}
	}
	o.Pending = false
	return o, nil
}

// Recover restores entries that are missing from the agent's ledger of owned resources, using the
// control plane's copy (the mirror). It accepts the entries that Confirm does.
// hasBackup reports whether the backup that an entry's Original field names still exists. Recover
// returns the number of resources that it recognized, and a line with the reason for each rejected entry.
func Recover(
	mirror []resource.Owned, m Resources, ledger Ledger, hasBackup func(original string) bool,
) (restored int, rejected []resource.Line, err error) {
	for _, o := range mirror {
		if _, known := ledger.Get(o.Ref); known {
			continue
		}
		var current resource.State
		var reason error
		if o.Ref.Kind() != resource.KindAction {
			current, reason = m.Read(o.Ref)
		}
		if reason == nil {
			o, reason = Confirm(o, current, o.Original != "" && hasBackup(o.Original))
		} else if o.Exclusive {
			// The workload must not run twice in the fleet, and its state cannot be read. Restore its entry
			// anyway, because without one it would count as stopped although it may be running. If the
			// agent created the workload, mark the entry as pending, so that a later apply verifies it.
			reason = nil
			o.Pending = o.Origin == resource.OriginCreated
			// The workload may have started since the control plane got its copy of the ledger.
			o.NotCreated, o.Stopped, o.GivenUp = false, false, false
		}
		if reason != nil {
			line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: reason.Error()}
			if o.Original != "" && !o.Conflict && !hasBackup(o.Original) {
				line.AddReason("its original is lost too")
			}
			rejected = append(rejected, line)
			continue
		}
		if err := ledger.Write(o); err != nil {
			return restored, rejected, err
		}
		if !isForeign(o, current) {
			restored++
		}
	}
	return restored, rejected, ledger.Sync()
}
