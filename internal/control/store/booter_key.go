package store

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var booterKeyQuery = db.Define("booter-keys/get", `
SELECT b.key_id FROM booter_keys b JOIN api_keys k ON k.id = b.key_id
WHERE b.booter = $1 AND b.scope = $2 AND (k.expires_at IS NULL OR k.expires_at > $3)`)

// FindBooterKey returns the ID of the key that owns a booter's name in a scope, or "".
func FindBooterKey(from db.Querier, name string, scope api.Scope, now time.Time) (keyID string, err error) {
	_, err = from.Get(booterKeyQuery, []any{name, string(scope), db.Micros(now)}, &keyID)
	return keyID, err
}

// AuthorizeSession returns a CodeForbidden problem if a machine that awaits or runs its setup is
// connected to a booter with another key than the caller's. A machine that moves to another
// booter is accepted there once the first has reported the end of its connection, or is silent.
func (t *Tx) AuthorizeSession(m *Machine) error {
	r := m.Registration
	if r.SessionID == "" || m.StoredState != api.AwaitingSetup && m.StoredState != api.SettingUp {
		return nil
	}
	owner, err := FindBooterKey(t, r.Bus.Booter, t.Caller.Scope, t.Now)
	if err != nil || owner == "" || owner == t.Caller.KeyID {
		return err
	}
	return api.Problemf(api.CodeForbidden, "key %s cannot report a connection of machine %s: it is connected to booter %s, which uses key %s; if the machine has moved, it is accepted once that connection has ended",
		t.Caller.KeyID, m.UUID, r.Bus.Booter, owner)
}
