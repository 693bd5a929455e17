package store

import (
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var AllBootersQuery = db.Define("booters/list", `SELECT document, last_seen FROM booters ORDER BY name`)

// FindBooters returns the latest status of every booter, sorted by name.
func FindBooters(from db.Querier) ([]api.BooterStatus, error) {
	all := []api.BooterStatus{}
	err := from.Each(AllBootersQuery, nil, func(scan func(...any) error) error {
		var document string
		var seen int64
		var b api.BooterStatus
		if err := scan(&document, &seen); err != nil {
			return err
		}
		if err := json.Unmarshal([]byte(document), &b); err != nil {
			return fmt.Errorf("decoding booter status: %w", err)
		}
		at := db.FromMicros(seen)
		b.LastSeen = &at
		all = append(all, b)
		return nil
	})
	return all, err
}
