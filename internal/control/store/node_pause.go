package store

import (
	"encoding/json"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	getPauseQuery = db.Define("nodes/pause", `SELECT pause FROM nodes WHERE node_id = $1`)
	setPauseQuery = db.Define("nodes/set-pause", `UPDATE nodes SET pause = $2, paused_until = $3 WHERE node_id = $1`)
)

// A Pause is the record of the pause of a node's configuration. It keeps its version after it has ended.
type Pause struct {
	api.ConfigPause
	Version api.PauseVersion `json:"version"`
}

// IsActive reports whether the pause has begun, and has been neither ended nor expired.
func (p Pause) IsActive() bool { return !p.Until.IsZero() }

// FindPause returns the record of a node's pause. It is zero if the node was never paused.
func FindPause(from db.Querier, nodeID string) (p Pause, err error) {
	_, err = from.Get(getPauseQuery, []any{nodeID}, db.JSON(&p))
	return p, err
}

// PutPause stores the record of a node's pause. The caller audits the change.
func (t *Tx) PutPause(nodeID string, p Pause) error {
	text, err := json.Marshal(p)
	if err != nil {
		return err
	}
	var until *time.Time
	if p.IsActive() {
		until = &p.Until
	}
	return t.UpdateOne(setPauseQuery, nodeID, string(text), until)
}
