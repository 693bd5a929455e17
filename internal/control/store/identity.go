package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

var listSharedIdentitiesQuery = db.Define("shared/list", `SELECT kind, value, vendor, comment, added_by, added_at FROM shared_identities ORDER BY kind, value`)

// FindSharedIdentities returns the stored identities that several machines may share.
func FindSharedIdentities(from db.Querier) ([]api.SharedIdentity, error) {
	var rows []api.SharedIdentity
	err := from.Each(listSharedIdentitiesQuery, nil, func(scan func(...any) error) error {
		var r api.SharedIdentity
		var at int64
		err := scan(&r.Kind, &r.Value, &r.Vendor, &r.Comment, &r.AddedBy, &at)
		added := db.FromMicros(at)
		r.AddedAt = &added
		rows = append(rows, r)
		return err
	})
	return rows, err
}

// SharedEvidence returns the UUIDs, serial numbers and MAC addresses that many machines
// share, which are not used to identify a machine.
func (t *Tx) SharedEvidence() (*inventory.Shared, error) {
	rows, err := FindSharedIdentities(t)
	return inventory.BuiltinShared().With(rows), err
}
