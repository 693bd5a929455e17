package netboot

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	bindBooterKeyQuery = db.Define("booter-keys/bind", `
INSERT INTO booter_keys (booter, scope, key_id) VALUES ($1, $2, $3)
ON CONFLICT (booter, scope) DO UPDATE SET key_id = excluded.key_id`)
	countBooterNamesQuery = db.Define("booter-keys/count", `SELECT count(*) FROM booter_keys WHERE key_id = $1`)
	dropBooterKeysQuery   = db.Define("booter-keys/drop", `DELETE FROM booter_keys WHERE booter = $1`)
	sessionBooterQuery    = db.Define("booter-keys/session", `SELECT session_booter, session FROM registrations WHERE server_uuid IN ($1, $2)`)
	booterKeyQuery        = db.Define("booter-keys/get", `
SELECT b.key_id FROM booter_keys b JOIN api_keys k ON k.id = b.key_id
WHERE b.booter = $1 AND b.scope = $2 AND (k.expires_at IS NULL OR k.expires_at > $3)`)
)

// maxBootersPerKey limits the names that one key can take. Booters may share a key.
const maxBootersPerKey = 256

// AuthorizeBooter returns a CodeForbidden problem if another key acts as the named booter. A
// name belongs to the first key of each scope that uses it, until that key ends or the booter
// is removed.
func (s *Service) AuthorizeBooter(ctx context.Context, now time.Time, by api.Caller, name string) error {
	if name == "" || by.KeyID == "" {
		return nil
	}
	var bound bool
	check := func(from db.Querier) error {
		owner, err := FindBooterKey(from, name, by.Scope, now)
		if bound = owner != ""; err != nil || !bound || owner == by.KeyID {
			return err
		}
		return api.Problemf(api.CodeForbidden, "key %s cannot act as booter %s, which uses key %s; give each booter its own name or, if the key was replaced, run muster auth key revoke %[3]s", by.KeyID, name, owner)
	}
	if err := s.Read(ctx, "reading a booter's key", func(r *db.ReadTx) error { return check(r) }); err != nil || bound {
		return err
	}
	return s.Write(ctx, "binding a booter to its key", now, by, func(t *store.Tx) error {
		t.LastSeenOnly = true
		if err := check(t); err != nil || bound {
			return err
		}
		var names int
		if _, err := t.Get(countBooterNamesQuery, []any{by.KeyID}, &names); err != nil {
			return err
		}
		if names >= maxBootersPerKey {
			return api.Problemf(api.CodeForbidden, "key %s cannot act as booter %s: %d booters already use it; create another key", by.KeyID, name, names)
		}
		_, err := t.Exec(bindBooterKeyQuery, name, string(by.Scope), by.KeyID)
		return err
	})
}

// AuthorizeMachineBooter is like AuthorizeBooter, for the booter through which a machine last
// announced itself. If session is not empty, it checks only a machine that has that session.
func (s *Service) AuthorizeMachineBooter(ctx context.Context, now time.Time, by api.Caller, uuid, session string) error {
	var name, current string
	err := s.Read(ctx, "finding a machine's booter", func(r *db.ReadTx) error {
		_, err := r.Get(sessionBooterQuery, []any{uuid, api.SwapUUID(uuid)}, &name, &current)
		return err
	})
	if err != nil || session != "" && session != current {
		return err
	}
	return s.AuthorizeBooter(ctx, now, by, name)
}

// CheckBooter refuses an invalid name of a booter.
func CheckBooter(name string) error {
	if !api.ValidStamp(name) {
		return api.Invalid("booter", "must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	return nil
}

// FindBooterKey returns the ID of the key that owns a booter's name in a scope, or "".
func FindBooterKey(from db.Querier, name string, scope api.Scope, now time.Time) (keyID string, err error) {
	_, err = from.Get(booterKeyQuery, []any{name, string(scope), db.Micros(now)}, &keyID)
	return keyID, err
}
