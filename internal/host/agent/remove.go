package agent

import (
	"errors"
	"fmt"

	"muster.internal/api/resource"
)

// Remove deletes, stops, restores or leaves an owned resource, depending on its kind
// and on how the agent came to own it, and returns the result. Unless the result is a
// failure, the caller deletes the ledger entry and nothing checks the resource again,
// so Remove verifies each deletion.
func Remove(o resource.Owned, m Resources, dryRun bool) resource.Line {
	line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeChanged}
	how := o.Removal()
	if o.Conflict || o.Ref == agentService { // the agent never changed this resource
		how = resource.RemovalForget
	}
	if how == resource.RemovalForget {
		line.Outcome, line.Action = resource.OutcomeOK, "forgotten"
		return line
	}
	current, err := m.Read(o.Ref)
	switch {
	case err != nil:
		line.Outcome, line.Reason = resource.OutcomeFailed, fmt.Sprintf("cannot read its state: %v", err)
		return line
	case current == nil && how != resource.RemovalRestore:
		line.Outcome, line.Action, line.Reason = resource.OutcomeOK, "forgotten", "already removed"
		if how == resource.RemovalRejoin {
			line.Reason = "the pool uses it"
		}
		if how == resource.RemovalRemove && !dryRun { // clean up after an interrupted creation
			if err := m.Remove(o.Ref); err != nil {
				line.Outcome, line.Action, line.Reason = resource.OutcomeFailed, "", err.Error()
			}
		}
		return line
	case o.Pending && how != resource.RemovalRestore && !wasCreatedAs(o.Ref, current, o.Applied) && o.Ref.Kind() != resource.KindService:
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", "it is not the resource that the agent was about to create"
		return line
	case how == resource.RemovalUnmount && current[resource.FieldID] != o.Applied[resource.FieldID] && current[resource.FieldID] != resource.Gone:
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", "another file system is now mounted there"
		return line
	case current != nil && o.Applied[resource.FieldType] != current[resource.FieldType]:
		line.Outcome, line.Action = resource.OutcomeKept, "forgotten"
		line.Reason = fmt.Sprintf("the agent created a %s there, but it is now a %s", o.Applied[resource.FieldType], current[resource.FieldType])
		return line
	}
	if line.Action = removalActions[how]; dryRun {
		return line
	}
	switch how {
	case resource.RemovalRemove, resource.RemovalUnmount, resource.RemovalRejoin:
		err = m.Remove(o.Ref)
	case resource.RemovalStop:
		err = m.Stop(o.Ref)
	case resource.RemovalRestore:
		err = m.Restore(o)
	}
	switch {
	case errors.Is(err, ErrNotEmpty):
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", err.Error()
	case err == nil && how == resource.RemovalRemove:
		if current, err = m.Read(o.Ref); err == nil && current != nil {
			err = errors.New("still exists after removal; will retry")
		}
	case err == nil && how == resource.RemovalUnmount:
		id := current[resource.FieldID]
		if current, err = m.Read(o.Ref); err == nil && current != nil && current[resource.FieldID] == id {
			err = errors.New("still mounted after unmounting; will retry")
		}
	}
	if err != nil && line.Outcome == resource.OutcomeChanged {
		line.Outcome, line.Action, line.Reason = resource.OutcomeFailed, "", err.Error()
	}
	return line
}

var removalActions = map[resource.Removal]string{resource.RemovalUnmount: "unmounted", resource.RemovalRejoin: "taken back", resource.RemovalRemove: "removed", resource.RemovalStop: "stopped", resource.RemovalRestore: "restored"}
