package store

import (
	"crypto/sha256"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

var setProfileQuery = db.Define("mirrors/set-profile", `UPDATE node_mirrors SET digest = $2, document = $3 WHERE node_id = $1 AND kind = 'profile'`)

// dropOverlayKey removes the WireGuard key from the stored profile of a node that is approved
// again. The key may be a thief's, and would otherwise be a peer until the agent reports another.
func (t *Tx) dropOverlayKey(nodeID string) error {
	var document []byte
	if found, err := t.Get(MirrorQuery, []any{nodeID, ProfileMirror}, new(int64), new([]byte), &document); err != nil || !found {
		return err
	}
	var p api.Profile
	var system inventory.Profile
	if json.Unmarshal(document, &p) != nil || json.Unmarshal(p.Profile, &system) != nil || system.OverlayKey == "" {
		return nil // the planner sees no key either
	}
	system.OverlayKey, system.OverlayProof = "", ""
	p.Profile, _ = json.Marshal(system) // both were just decoded
	document, _ = json.Marshal(p)
	sum := sha256.Sum256(document)
	_, err := t.Exec(setProfileQuery, nodeID, sum[:], string(document))
	return err
}
