package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var getExecution = db.Define("executions/get", `SELECT node_id, generation, tries, again_at, error FROM executions WHERE node_id = $1`)

func ScanDeliveryFailure(scan func(...any) error) (e api.DeliveryFailure, err error) {
	var again int64
	err = scan(&e.NodeID, &e.Generation, &e.Attempts, &again, &e.Error)
	e.RetryAt = db.FromMicros(again)
	return e, err
}

// FindDeliveryFailure returns a node's delivery failure, or nil if there is none.
func FindDeliveryFailure(from db.Querier, nodeID string) (found *api.DeliveryFailure, err error) {
	err = from.Each(getExecution, []any{nodeID}, func(scan func(...any) error) error {
		e, err := ScanDeliveryFailure(scan)
		found = &e
		return err
	})
	return found, err
}
