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

// The limits of the blueprint history.
const (
	// BlueprintBatch is how many blueprints are pruned at once, and how many are always kept. The
	// first of each batch is stored whole, so that it needs none of the pruned ones.
	BlueprintBatch    = 100
	MaxBlueprints     = 1000
	MaxBlueprintBytes = 256 << 20
)

// A storedSize is the size of a blueprint in the database.
type storedSize struct{ Number, Bytes int64 }

// encodeDocument encodes b, a child of the target parent, as a delta or whole. It is whole once the
// deltas since the last whole one have outgrown that, which bounds the work of loading any blueprint.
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

// isChainFull reports whether a whole blueprint must follow chain, which is a whole one and its deltas.
func isChainFull(chain []storedSize) bool {
	room := chain[0].Bytes
	for _, delta := range chain[1:] {
		room -= delta.Bytes
	}
	return room <= 0 || (chain[len(chain)-1].Number+1)%BlueprintBatch == 0
}

// limitHistory prunes the batches of blueprints that exceed the limits. target is the number of the new target.
func limitHistory(t *store.Tx, target int64) error {
	if target%BlueprintBatch != 0 {
		return nil
	}
	all, err := db.Select[storedSize](t, blueprintSizesQuery)
	if err == nil {
		_, err = pruneBlueprints(t, firstKept(all))
	}
	return err
}

// firstKept returns the number of the oldest blueprint to keep. all begins with the target.
func firstKept(all []storedSize) int64 {
	target, total := all[0].Number, int64(0)
	for _, b := range all {
		if total += b.Bytes; total > MaxBlueprintBytes && b.Number < target-BlueprintBatch {
			return max(target-MaxBlueprints, b.Number-b.Number%BlueprintBatch+BlueprintBatch) // its whole batch goes
		}
	}
	return target - MaxBlueprints
}

// pruneBlueprints deletes the blueprints whose number is below keepFrom, and returns how many.
func pruneBlueprints(t *store.Tx, keepFrom int64) (int64, error) {
	var oldest int64
	var whole bool
	found, err := t.Get(oldestKeptQuery, []any{keepFrom}, &oldest, &whole)
	if err != nil || !found {
		return 0, err
	}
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
