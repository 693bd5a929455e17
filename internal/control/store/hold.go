package store

import (
	"time"

	"muster.internal/internal/control/db"
)

var acceptedGenerationQuery = db.Define("node-holds/accepted", `SELECT generation FROM node_holds WHERE node_id = $1 AND accepted`)

// A node with a pending command gets the baseline -1, which holds it whatever its generation.
// An existing row keeps its lower baseline.
var holdAllNodesQuery = db.Define("node-holds/add-all", `
INSERT INTO node_holds (node_id, baseline, generation, restored, accepted)
SELECT n.node_id, CASE WHEN EXISTS (SELECT 1 FROM node_commands c WHERE c.node_id = n.node_id) THEN -1
 ELSE COALESCE((SELECT max(generation) FROM declarations d WHERE d.node_id = n.node_id AND d.declared_at <= $1), 0) END, -1, TRUE, FALSE
FROM nodes n WHERE n.state <> 'decommissioned'
ON CONFLICT (node_id) DO UPDATE SET restored = TRUE, accepted = FALSE,
 baseline = CASE WHEN excluded.baseline < node_holds.baseline THEN excluded.baseline ELSE node_holds.baseline END`)

// HoldAllNodes records each node's generation as of a time. A node whose agent turns out to
// have a higher one has a declaration that the database lost.
func (t *Tx) HoldAllNodes(asOf time.Time) error {
	_, err := t.Exec(holdAllNodesQuery, db.Micros(asOf))
	return err
}
