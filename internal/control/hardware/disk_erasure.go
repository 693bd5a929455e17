package hardware

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var disksInErasureQuery = db.DefineLookup("erasures/of-disks", `
SELECT identity, erasure_id FROM erasures
WHERE identity IN %s AND deadline IS NOT NULL`)

// ErasureAttemptQuery selects the number that the next erasure of a disk on a node would have. The first is 1.
var ErasureAttemptQuery = db.Define("erasures/attempt", `SELECT COUNT(*) + 1 FROM erasures WHERE identity = $1 AND node_id = $2`)

// erasedAfterUseQuery counts a disk's completed erasures since its adoption. An erasure from before the
// adoption says nothing about what the disk holds now.
var erasedAfterUseQuery = db.Define("erasures/after-use", `
SELECT COUNT(*) FROM erasures
WHERE identity = $1 AND state = 'erased' AND created_at > (SELECT created_at FROM disks WHERE disk_id = $2)`)

// findErasedAfterUse reports, for each failing disk that was once in service, whether it has been
// erased since it was adopted. The result is keyed by the disk's PreviousDiskID.
func findErasedAfterUse(r *db.ReadTx, disks []api.UnadoptedDisk) (map[string]bool, error) {
	erased := map[string]bool{}
	for _, u := range disks {
		if u.PreviousDiskID == "" || !u.Health.Failing() {
			continue
		}
		var count int64
		if _, err := r.Get(erasedAfterUseQuery, []any{u.Disk.PreciseIdentity(), u.PreviousDiskID}, &count); err != nil {
			return nil, err
		}
		erased[u.PreviousDiskID] = count > 0
	}
	return erased, nil
}

// DescribeErasures finds which of the given disks have an unfinished erasure on any node. It maps the
// PreciseIdentity of each such disk to a message that says why the disk cannot be used.
func DescribeErasures(from store.BatchQuerier, disks ...api.Disk) (map[string]string, error) {
	reasons := map[string]string{}
	err := from.EachBatch(disksInErasureQuery, db.ColumnOf(disks, api.Disk.PreciseIdentity), func(scan db.Scan) error {
		var identity, id string
		err := scan(&identity, &id)
		reasons[identity] = "it is being erased; see muster disk erasure show " + id
		return err
	})
	return reasons, err
}

// wasEverApprovedForErasure reports whether a disk has an erasure on this node, in any state.
func wasEverApprovedForErasure(t *store.Tx, nodeID string, d api.Disk) (bool, error) {
	var attempt int64
	_, err := t.Get(ErasureAttemptQuery, []any{d.PreciseIdentity(), nodeID}, &attempt)
	return attempt > 1, err
}
