package planning

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

var (
	addBlueprintQuery = db.Define("blueprints/add", `
INSERT INTO blueprints (number, blueprint_id, parent_id, created_at, created_by, reason, changes, whole, document, report)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)`)
	// Compare-and-swap: the parent blueprint must still be the target.
	setTargetQuery = db.Define("blueprints/set-target", `
UPDATE blueprint_target SET number = $1, blueprint_id = $2, seq = $3
WHERE id = 1 AND number = $4 AND blueprint_id = $5`)
)

// ActionSetTarget is the audit action for a new target blueprint.
const ActionSetTarget = "set_target"

// An encodedBlueprint is a blueprint and its report, ready to be stored. Encoding is
// slow for a large fleet, so the planner does it outside the transaction.
type encodedBlueprint struct {
	*api.Blueprint
	// Abandons names the modules whose data an operator has agreed to give up with this blueprint.
	Abandons         []string
	changes          int64 // the number of changes in the report
	whole            bool  // document holds the whole blueprint, and not a delta to its parent
	document, report []byte
}

// encodeBlueprint encodes b and its report. parent is the blueprint that is currently in effect (the
// target), or nil if there is none.
func encodeBlueprint(from db.Querier, parent, b *api.Blueprint, report api.PlanReport) (e encodedBlueprint, err error) {
	e = encodedBlueprint{Blueprint: b, changes: int64(len(report.Done))}
	if e.document, e.whole, err = encodeDocument(from, parent, b); err != nil {
		return e, err
	}
	e.report, err = store.EncodeCompressed(report)
	return e, err
}

// putTarget stores b and makes it the target, the blueprint that the fleet is to follow. prev identifies
// the current target, and parent is that blueprint itself, or nil if there is none yet. The result seq is
// the sequence number of the audit entry that records the new target.
//
// Every new target passes through putTarget, whether the planner or other code has produced it. So this
// is the place to check that b gives up no data without an operator's consent, and starts no second copy
// of a placement that must not run twice.
func putTarget(
	t *store.Tx, prev api.BlueprintTarget, parent *api.Blueprint, b encodedBlueprint,
) (e api.BlueprintEntry, seq int64, err error) {
	if err := checkKeepsData(t, parent, b); err != nil {
		return e, 0, err
	}
	if err := checkStarts(t, parent, b.Blueprint); err != nil {
		return e, 0, err
	}
	e = api.BlueprintEntry{
		Number:    prev.Number + 1,
		ID:        b.ID,
		Parent:    b.Parent,
		CreatedAt: b.CreatedAt,
		CreatedBy: t.Caller.String(),
		Reason:    b.Reason,
		Changes:   b.changes,
		Target:    true,
	}
	_, err = t.Exec(addBlueprintQuery,
		e.Number, e.ID, e.Parent, e.CreatedAt, e.CreatedBy, e.Reason, e.Changes, b.whole, b.document, b.report)
	if err != nil {
		return e, 0, err
	}
	seq, err = t.Audit(ActionSetTarget, "blueprint/"+e.ID,
		db.Detail{"number": e.Number, "parent": e.Parent, "why": e.Reason, "changes": e.Changes})
	if err != nil {
		return e, 0, err
	}
	if err := t.UpdateOne(setTargetQuery, e.Number, e.ID, seq, prev.Number, prev.ID); err != nil {
		return e, 0, err
	}
	return e, seq, limitHistory(t, e.Number)
}

// checkStarts returns an error if b, a child of parent, starts a placement that must not run twice
// while another copy of that placement may be running.
func checkStarts(t *store.Tx, parent, b *api.Blueprint) error {
	starts := blueprint.ExclusiveStarts(parent, b)
	if len(starts) == 0 {
		return nil
	}
	lost, err := t.Store.FindLostStates(t)
	if err != nil {
		return err
	}
	// Strays are placements that nodes may be running although the restored database has no record of them.
	strays := blueprint.FindStrays(parent, lost)
	versions := make([]*module.Module, len(b.Modules))
	for i := range b.Modules {
		versions[i] = &b.Modules[i]
	}
	for _, s := range starts {
		if s.Beside != "" {
			return api.Problemf(api.CodeInternal, "blueprint %s was discarded: it starts %s, which must not run twice, while %s may be running",
				b.ID, s.Placement.Name, s.Beside)
		}
		if id := strays.Blocker(s.Node, s.Placement, versions...); id != "" {
			return api.Problemf(api.CodeConflict, "cannot start %s: it must not run twice, and since the database was restored, "+
				"node %s may be running it; see muster admin recovery show", s.Placement.Name, store.NodeTitle(t, id))
		}
	}
	return nil
}
