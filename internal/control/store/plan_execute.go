package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var getDeliveryFailureQuery = db.Define("delivery-failures/get", `SELECT node_id, generation, attempts, retry_at, error FROM delivery_failures WHERE node_id = $1`)

func ScanDeliveryFailure(scan func(...any) error) (e api.DeliveryFailure, err error) {
	var retryAt int64
	err = scan(&e.NodeID, &e.Generation, &e.Attempts, &retryAt, &e.Error)
	e.RetryAt = db.FromMicros(retryAt)
	return e, err
}

// FindDeliveryFailure returns a node's delivery failure, or nil if there is none.
func FindDeliveryFailure(from db.Querier, nodeID string) (found *api.DeliveryFailure, err error) {
	err = from.Each(getDeliveryFailureQuery, []any{nodeID}, func(scan func(...any) error) error {
		e, err := ScanDeliveryFailure(scan)
		found = &e
		return err
	})
	return found, err
}
