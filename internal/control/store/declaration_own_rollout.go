package store

import (
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

var setOwnRolloutQuery = db.Define("own-declarations/set-rollout", `UPDATE own_declarations SET rollout = $2, verified = $3 WHERE node_id = $1`)

// beginOwnRollout stores the rollout that is to verify d, if that changes the resources of the row prev. The
// planner takes the rollout into the blueprint later, but what is healthy must be noted before the agent gets d.
func (t *Tx) beginOwnRollout(prev OwnDeclarationRow, d resource.Declaration) error {
	newest, err := t.Store.OpenOwn(prev)
	if err == nil && !prev.Reverted && blueprint.SameOwnResources(newest, d) {
		return nil
	}
	r := api.Rollout{Kind: api.RolloutOwn, State: api.RolloutProgressing, StartedAt: t.Now, ProgressAt: t.Now, Total: 1}
	if r.ID, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
		return err
	}
	// What an unverified change has broken must work again before the next one counts as verified.
	r.Own = api.OwnChange{NodeID: prev.nodeID, Node: NodeTitle(t, prev.nodeID), Watched: prev.rollout.Own.Watched}
	r.Own.Progress.Recovering = prev.Rollout != ""
	var health []api.PlacementHealth
	if _, err := t.Get(MirrorQuery, []any{prev.nodeID, HealthMirror}, new(int64), new([]byte), db.JSON(&health)); err != nil {
		return err
	}
	for _, h := range health {
		if h.Healthy && !slices.Contains(r.Own.Watched, h.ID) {
			r.Own.Watched = append(r.Own.Watched, h.ID)
		}
	}
	document, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return t.UpdateOne(setOwnRolloutQuery, prev.nodeID, string(document), prev.verified)
}

// OpenVerifiedOwn decrypts the last version of a node's own declaration that was verified.
func (s *Store) OpenVerifiedOwn(o OwnDeclarationRow) (resource.Declaration, error) {
	return s.openOwn(o.nodeID, o.verified)
}

// VerifyOwnDeclaration records that the rollout r has completed, unless a newer change has followed it.
func (t *Tx) VerifyOwnDeclaration(r api.Rollout) error {
	own, err := FindOwnDeclaration(t, r.Own.NodeID)
	if err == nil && own.Rollout == r.ID {
		err = t.UpdateOne(setOwnRolloutQuery, own.nodeID, nil, nil)
	}
	return err
}
