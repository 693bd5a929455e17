package agent

import (
	"fmt"

	"muster.internal/api/resource"
)

// Confirm decides whether an agent that has lost its ledger of owned resources may
// restore entry o from the control plane's copy (the mirror). It may only if the
// current state matches what the entry records; otherwise the resource may belong to
// someone else by now. kept reports whether the backup of an adopted file still exists.
// Without the backup the agent goes on managing it, but cannot restore it.
func Confirm(o resource.Owned, current resource.State, kept bool) (resource.Owned, error) {
	left := o.Applied
	if o.Conflict { // adopted but never changed
		left = withoutRunDetails(o.Found)
	}
	if left[resource.FieldRestart] == neverRestart && current[resource.FieldRunning] == resource.No { // it stops with its machine
		left, o.Halted = withoutFields(left, resource.FieldRunning), true
	}
	if o.Halted || o.Stopped { // the entry records how it ran before
		left = allowingStop(left, current)
	}
	switch {
	case o.Ref.Kind() == resource.KindAction:
		return o, fmt.Errorf("the effect of an action cannot be verified")
	case current == nil && left[resource.FieldType] != resource.TypeAbsent:
		return o, fmt.Errorf("it no longer exists")
	case len(left) == 0:
		return o, fmt.Errorf("the control plane's copy of the ledger does not record its applied state")
	case isUnproven(o) && !current.Satisfies(left) && !isForeign(o, current): // the next apply finishes it
		return o, nil
	case !current.Satisfies(left):
		return o, fmt.Errorf("it has changed since the agent applied it: %s", formatDifferences(resource.Differences(current, left)))
	}
	if o.Original != "" && !kept {
		if o.Original, o.OriginalLost = "", !o.Conflict; o.Conflict { // it is unchanged, and can be adopted again
			o.Origin = resource.OriginFound
		}
	}
	o.Pending = false
	return o, nil
}

// Recover restores entries that are missing from the agent's ledger of owned resources,
// using the control plane's copy (the mirror). It accepts only entries that match the
// machine's current state. It returns the number restored, and a line with the reason
// for each entry that was rejected.
func Recover(mirror []resource.Owned, m Resources, ledger Ledger, kept func(original string) bool) (taken int, left []resource.Line, err error) {
	for _, o := range mirror {
		if _, known := ledger.Get(o.Ref); known {
			continue
		}
		var current resource.State
		reason := error(nil)
		if o.Ref.Kind() != resource.KindAction {
			current, reason = m.Read(o.Ref)
		}
		if reason == nil {
			o, reason = Confirm(o, current, o.Original != "" && kept(o.Original))
		} else if o.Exclusive {
			// Without an entry it would count as stopped. As an intent, it is checked once it can be read.
			o.Pending, reason = o.Origin == resource.OriginCreated, nil
			o.NotCreated, o.Stopped, o.GivenUp = false, false, false // it may have started since the mirror was sent
		}
		if reason != nil {
			line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: reason.Error()}
			if o.Original != "" && !o.Conflict && !kept(o.Original) {
				line.AddReason("its original is lost too")
			}
			left = append(left, line)
			continue
		}
		if err := ledger.Write(o); err != nil {
			return taken, left, err
		}
		taken++
	}
	return taken, left, ledger.Sync()
}
