package planning

import (
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

var (
	newestChainQuery = db.Define("blueprints/newest-chain", `
SELECT number, length(document) AS bytes
FROM blueprints
WHERE number >= (SELECT number FROM blueprints WHERE number > 0 AND whole ORDER BY number DESC LIMIT 1)
ORDER BY number`)
	blueprintSizesQuery = db.Define("blueprints/sizes", `
SELECT number, length(document) + length(report) AS bytes
FROM blueprints
WHERE number > 0
ORDER BY number DESC`)
	oldestKeptQuery      = db.Define("blueprints/oldest-kept", `SELECT number, whole FROM blueprints WHERE number >= $1 ORDER BY number LIMIT 1`)
	makeWholeQuery       = db.Define("blueprints/make-whole", `UPDATE blueprints SET whole = TRUE, document = $2 WHERE number = $1`)
	pruneBlueprintsQuery = db.Define("blueprints/prune", `DELETE FROM blueprints WHERE number < $1`)
)

// A storedSize is the size of a blueprint in the database.
type storedSize struct{ Number, Bytes int64 }

// encodeDocument encodes b as a delta to its parent, which is the current target, or else whole. b is
// encoded whole once the deltas since the last whole blueprint are as large as that blueprint. This
// bounds the work of loading any blueprint.
func encodeDocument(from db.Querier, parent, b *api.Blueprint) (document []byte, whole bool, err error) {
	chain, err := db.Select[storedSize](from, newestChainQuery)
	if err != nil {
		return nil, false, err
	}
	if parent == nil || len(chain) == 0 || isChainFull(chain) {
		document, err = store.EncodeCompressed(b)
		return document, true, err
	}
	document, err = store.EncodeCompressed(blueprint.NewDelta(parent, b))
	return document, false, err
}

// isChainFull reports whether the next blueprint must be stored whole, and not as a delta. The argument
// lists the newest whole blueprint and the deltas that follow it. Old blueprints are pruned in batches, so
// the first blueprint of each batch must be whole too.
func isChainFull(chain []storedSize) bool {
	var deltaBytes int64
	for _, delta := range chain[1:] {
		deltaBytes += delta.Bytes
	}
	nextNumber := chain[len(chain)-1].Number + 1
	beginsBatch := nextNumber%store.BlueprintBatch == 0
	return deltaBytes >= chain[0].Bytes || beginsBatch
}

// limitHistory deletes the oldest blueprints if the stored ones are too many or too large. The argument
// target is the number of the blueprint that has just become current. The limits are checked only once
// every store.BlueprintBatch blueprints.
func limitHistory(t *store.Tx, target int64) error {
	if target%store.BlueprintBatch != 0 {
		return nil
	}
	all, err := db.Select[storedSize](t, blueprintSizesQuery)
	if err != nil {
		return err
	}
	_, err = pruneBlueprints(t, firstKept(all))
	return err
}

// firstKept returns the number of the oldest blueprint to keep, given the sizes of all stored blueprints,
// newest first. The newest store.BlueprintBatch blueprints are kept whatever their size.
func firstKept(all []storedSize) int64 {
	target, total := all[0].Number, int64(0)
	for _, b := range all {
		total += b.Bytes
		if total > store.MaxBlueprintBytes && b.Number < target-store.BlueprintBatch {
			// b does not fit, so the whole batch that contains b is pruned.
			batchStart := b.Number - b.Number%store.BlueprintBatch
			return max(target-store.MaxBlueprints, batchStart+store.BlueprintBatch)
		}
	}
	return target - store.MaxBlueprints
}

// pruneBlueprints deletes the blueprints whose number is below keepFrom, and returns how many.
func pruneBlueprints(t *store.Tx, keepFrom int64) (int64, error) {
	var oldest int64
	var whole bool
	found, err := t.Get(oldestKeptQuery, []any{keepFrom}, &oldest, &whole)
	if err != nil {
		return 0, err
	}
	if !found {
		return 0, nil
	}
	// If the oldest blueprint that stays is a delta, it is stored whole before its base is deleted.
	if !whole {
		d, err := t.Store.FindBlueprint(t, strconv.FormatInt(oldest, 10))
		if err != nil {
			return 0, err
		}
		document, err := store.EncodeCompressed(&d.Blueprint)
		if err != nil {
			return 0, err
		}
		if err := t.UpdateOne(makeWholeQuery, oldest, document); err != nil {
			return 0, err
		}
	}
	return t.Exec(pruneBlueprintsQuery, keepFrom)
}
