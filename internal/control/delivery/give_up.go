package delivery

import (
	"context"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

// An operator can tell an agent to give up a resource that it cannot remove or stop. That decision is
// delivered as a command and not in the declaration, so that it also reaches a retiring agent. It lasts only
// while the agent reports the resource as stuck, and so never applies to a later resource of the same name.

var (
	givenUpQuery    = db.Define("node-commands/given-up", `SELECT instruction FROM node_commands WHERE node_id = $1 AND kind = 'give_up'`)
	setGivenUpQuery = db.Define("node-commands/set-given-up", `
UPDATE node_commands SET instruction = $2, delivered_at = NULL WHERE node_id = $1 AND kind = 'give_up'`)
)

// giveUp tells a node's agent to stop waiting for a resource that it cannot remove or stop.
func (op Operations) giveUp(ctx context.Context, nodeID string, r api.ConflictResolution) error {
	reported, err := op.LoadOwned(ctx, nodeID) // the resources that the agent says it manages
	if err != nil {
		return err
	}
	isShared := slices.ContainsFunc(reported.Owned, func(o resource.Owned) bool { return o.Ref == r.Ref && !o.Exclusive })
	mayBeReplaced := r.Ref.RunsProgram() && !isShared
	if mayBeReplaced {
		// The workload may be one that must not run twice. Giving it up lets its replacement start on
		// another node, so the caller needs the same permission as for declaring a whole node dead.
		if err := op.by.Require(api.ActExpunge, "confirm that "+string(r.Ref)+" does not run"); err != nil {
			return err
		}
	}
	return op.Write(ctx, "giving up a resource", op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckNodeActive(); err != nil {
			return err
		}
		newest, err := planning.FindReportOutline(t, nodeID)
		if err != nil {
			return err
		}
		if !canGiveUp(newest.Report, r.Ref) {
			return api.Problemf(api.CodeConflict, "cannot give up %s on node %s: its agent does not report that it cannot remove or stop it; "+
				"see muster machine config report %s", r.Ref, m.Node.Title(), nodeID)
		}
		if mayBeReplaced && !r.Stopped {
			return api.Problemf(api.CodeConflict, "%s on node %s must not run twice, and its replacement starts once it is given up; "+
				`make sure that it does not run, and then set "stopped"`, r.Ref, m.Node.Title())
		}
		refs, err := findGivenUp(t, nodeID)
		if err != nil {
			return err
		}
		if slices.Contains(refs, r.Ref) {
			return nil
		}
		if len(refs) == 0 {
			if err := t.QueueCommand(nodeID, api.CommandGiveUp, m.Node.Policy); err != nil {
				return err
			}
		}
		if err := putGivenUp(t, nodeID, append(refs, r.Ref)); err != nil {
			return err
		}
		detail := db.Detail{"resource": truncateName(string(r.Ref)), "counts_as_stopped": mayBeReplaced}
		_, err = t.Audit("resource_given_up", store.NodeSubject(nodeID), detail)
		return err
	})
}

func canGiveUp(r resource.Report, ref resource.Ref) bool {
	return slices.ContainsFunc(r.Lines, func(l resource.Line) bool { return l.Ref == ref && l.CanGiveUp })
}

// findGivenUp returns the resources that a node's pending api.CommandGiveUp tells its agent to give up.
func findGivenUp(from db.Querier, nodeID string) (refs []resource.Ref, err error) {
	var list string
	found, err := from.Get(givenUpQuery, []any{nodeID}, &list)
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, nil
	}
	err = json.Unmarshal([]byte(list), &refs)
	return refs, err
}

// putGivenUp sets the resources of a node's pending api.CommandGiveUp. If refs is empty, it deletes the command.
func putGivenUp(t *store.Tx, nodeID string, refs []resource.Ref) error {
	if len(refs) == 0 {
		_, err := t.Exec(store.DeleteCommandQuery, nodeID, string(api.CommandGiveUp))
		return err
	}
	list, err := json.Marshal(refs)
	if err != nil {
		return err
	}
	return t.UpdateOne(setGivenUpQuery, nodeID, string(list))
}

// completeGiveUp removes from the calling node's api.CommandGiveUp the resources that report r no longer
// shows as stuck.
func completeGiveUp(t *store.Tx, r resource.Report) error {
	refs, err := findGivenUp(t, t.Caller.NodeID)
	if err != nil {
		return err
	}
	pending := slices.DeleteFunc(slices.Clone(refs), func(ref resource.Ref) bool { return !canGiveUp(r, ref) })
	if len(pending) == len(refs) {
		return nil
	}
	return putGivenUp(t, t.Caller.NodeID, pending)
}
