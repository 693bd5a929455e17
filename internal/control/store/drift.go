package store

import (
	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

// Both queries are answered from indexes, because the reports themselves are large.
var (
	reportingNodesQuery = db.Define("reports/nodes", `SELECT node_id FROM node_reports WHERE slot = 'newest'`)
	driftQuery          = db.Define("reports/drift", `SELECT node_id, drift FROM node_reports WHERE drift <> ''`)
)

// FindDrift returns the drift of every node whose agent has reported, by node ID.
func FindDrift(from db.Querier) (map[string]*api.Drift, error) {
	ids, err := db.Select[string](from, reportingNodesQuery)
	if err != nil {
		return nil, err
	}
	none := &api.Drift{Resources: []resource.Ref{}}
	all := make(map[string]*api.Drift, len(ids))
	for _, id := range ids {
		all[id] = none
	}
	return all, from.Each(driftQuery, nil, func(scan db.Scan) error {
		var id string
		drift := new(api.Drift)
		err := scan(&id, db.JSON(&drift.Resources))
		all[id] = drift
		return err
	})
}
