package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var LiveNodesQuery = db.Define("impact/nodes", `SELECT `+NodeColumns+` FROM nodes WHERE state <> 'decommissioned' ORDER BY node_id`)

// FindLiveNodes returns the nodes that are not decommissioned, sorted by ID.
func FindLiveNodes(from db.Querier) ([]api.Node, error) {
	return db.Collect(from, LiveNodesQuery, nil, ScanNode)
}
