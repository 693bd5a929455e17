package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	RootPasswordQuery       = db.Define("root-passwords/get", `SELECT sealed, set_at, set_by, last_nonce, fetched_at FROM root_passwords WHERE server_uuid = $1`)
	DeleteRootPasswordQuery = db.Define("root-passwords/drop", `DELETE FROM root_passwords WHERE server_uuid = $1`)
)

// FindRootPassword returns when and by whom a machine's root password was set, or nil
// if it has none.
func FindRootPassword(from db.Querier, uuid string) (*api.RootPasswordSet, error) {
	var sealed, nonce []byte
	var at int64
	var fetched *int64
	p := new(api.RootPasswordSet)
	found, err := from.Get(RootPasswordQuery, []any{uuid}, &sealed, &at, &p.SetBy, &nonce, &fetched)
	if err != nil || !found {
		return nil, err
	}
	p.SetAt, p.FetchedAt = db.FromMicros(at), db.FromNullableMicros(fetched)
	return p, nil
}
