package planning

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"sync"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

var (
	addBlueprintQuery = db.Define("blueprints/add", `
INSERT INTO blueprints (number, blueprint_id, parent_id, created_at, created_by, reason, changes, document, report) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)`)
	pruneBlueprintsQuery = db.Define("blueprints/prune", `DELETE FROM blueprints WHERE number < $1`)
	// Compare-and-swap: the parent blueprint must still be the target.
	setTargetQuery = db.Define("blueprints/set-target", `UPDATE blueprint_target SET number = $1, blueprint_id = $2, seq = $3 WHERE id = 1 AND number = $4 AND blueprint_id = $5`)
)

// ActionSetTarget is the audit action for a new target blueprint.
const ActionSetTarget = "set_target"

// maxBlueprints is the number of the target's ancestors that automatic pruning
// retains. Pruning runs once per 100 blueprints.
const maxBlueprints = 1000

// An encodedBlueprint is a blueprint and its report, ready to be stored. Encoding is
// slow for a large fleet, so the planner does it outside the transaction.
type encodedBlueprint struct {
	*api.Blueprint
	// Abandons names the modules whose data an operator has agreed to give up with this blueprint.
	Abandons         []string
	changes          int64
	document, report []byte
}

// encodeBlueprint encodes b and its report.
func encodeBlueprint(b *api.Blueprint, report api.PlanReport) (e encodedBlueprint, err error) {
	e = encodedBlueprint{Blueprint: b, changes: int64(len(report.Done))}
	if e.document, err = encodeCompressed(b); err != nil {
		return e, err
	}
	e.report, err = encodeCompressed(report)
	return e, err
}

// putTarget stores b as the successor of the target prev, whose blueprint is parent or nil. It is the
// only way to replace the target, and checks again that no data is given up and nothing exclusive
// starts twice, whoever produced b. seq is the sequence number of its audit entry.
func putTarget(t *store.Tx, prev api.BlueprintTarget, parent *api.Blueprint, b encodedBlueprint) (e api.BlueprintEntry, seq int64, err error) {
	if err := checkKeepsData(t, parent, b); err != nil {
		return e, 0, err
	}
	if err := checkStarts(t, parent, b.Blueprint); err != nil {
		return e, 0, err
	}
	e = api.BlueprintEntry{Number: prev.Number + 1, ID: b.ID, Parent: b.Parent, CreatedAt: b.CreatedAt, CreatedBy: t.Caller.String(), Reason: b.Reason, Changes: b.changes, Target: true}
	if _, err := t.Exec(addBlueprintQuery, e.Number, e.ID, e.Parent, db.Micros(e.CreatedAt), e.CreatedBy, e.Reason, e.Changes, b.document, b.report); err != nil {
		return e, 0, err
	}
	seq, err = t.Audit(ActionSetTarget, "blueprint/"+e.ID, db.Detail{"number": e.Number, "parent": e.Parent, "why": e.Reason, "changes": e.Changes})
	if err != nil {
		return e, 0, err
	}
	if err := t.UpdateOne(setTargetQuery, e.Number, e.ID, seq, prev.Number, prev.ID); err != nil {
		return e, 0, err
	}
	if e.Number%100 == 0 {
		if _, err := t.Exec(pruneBlueprintsQuery, e.Number-maxBlueprints); err != nil {
			return e, 0, err
		}
	}
	return e, seq, nil
}

// encodeCompressed encodes v as gzipped JSON. A blueprint with 10,000 placements shrinks to a tenth
// of its size.
func encodeCompressed(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	w := gzipWriters.Get().(*gzip.Writer)
	defer gzipWriters.Put(w)
	w.Reset(&out)
	if _, err := w.Write(text); err != nil {
		return nil, err
	}
	err = w.Close()
	return out.Bytes(), err
}

// gzipWriters reuses compressors, each of which allocates about a megabyte.
var gzipWriters = sync.Pool{New: func() any {
	w, _ := gzip.NewWriterLevel(nil, gzip.BestSpeed) // the level is valid
	return w
}}

// checkStarts returns an error if b, a child of parent, starts an exclusive placement while
// another copy may be running.
func checkStarts(t *store.Tx, parent, b *api.Blueprint) error {
	starts := blueprint.ExclusiveStarts(parent, b)
	if len(starts) == 0 {
		return nil
	}
	lost, err := t.Store.FindLostStates(t)
	if err != nil {
		return err
	}
	strays, versions := blueprint.FindStrays(parent, lost), make([]*module.Module, len(b.Modules))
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
