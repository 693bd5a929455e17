package store

import (
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	AllBootersQuery = db.Define("booters/list", `SELECT document, last_seen FROM booters ORDER BY name`)
	getPolicyQuery  = db.Define("policy/get", `SELECT document, seq FROM boot_policy WHERE id = 1`)
)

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

// BootPolicySubject returns the subject of the boot policy's audit entries.
func BootPolicySubject() string { return "boot-policy" }

// FindBootPolicy returns the boot policy, or the default if none was set.
func FindBootPolicy(from db.Querier) (api.BootPolicy, error) {
	p := api.DefaultBootPolicy()
	var document string
	var seq int64
	found, err := from.Get(getPolicyQuery, nil, &document, &seq)
	if err != nil || !found {
		return p, err
	}
	p = api.BootPolicy{}
	if err := json.Unmarshal([]byte(document), &p); err != nil {
		return p, fmt.Errorf("boot policy: %w", err)
	}
	p.Seq = seq
	return p, nil
}
