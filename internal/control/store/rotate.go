package store

import (
	"context"
	"time"

	"muster.internal/api"
)

var (
	rotateKey = define("keys/rotate", `
UPDATE api_keys SET old_hash = secret_hash, secret_hash = $2, rotated_at = $3, old_until = $4
WHERE id = $1`)
	oldSecret = define("keys/old", `SELECT old_hash, old_until FROM api_keys WHERE id = $1`)
)

// RotateKey gives a key a new secret. The previous secret stays valid for the requested
// overlap, which may be zero. Any older secret is revoked.
func (s *Store) RotateKey(ctx context.Context, now time.Time, by api.Caller, id string, q api.KeyRotation) (api.CreatedKey, error) {
	var k api.CreatedKey
	overlap := time.Duration(q.Overlap) * time.Second
	if q.Overlap < 0 || q.Overlap > int(api.MaxKeyOverlap/time.Second) { // compare seconds, because the Duration may overflow
		return k, api.Invalid("overlap_seconds", "an overlap must last from 0 to %d seconds", int(api.MaxKeyOverlap/time.Second))
	}
	err := s.write(ctx, "rotating a key", now, by, func(t *tx) error {
		old, found, err := findKey(t, id)
		if err != nil {
			return err
		}
		switch {
		case !found:
			return api.Problemf(api.CodeNotFound, "there is no key %.64q: it was revoked or never existed", id)
		case old.Scope == api.ScopeAgent:
			return api.Problemf(api.CodeConflict, "key %s is bound to machine %s, and only that machine may hold its secret; to replace the key, disable its registration and register it again", id, old.ServerUUID)
		case old.ExpiresAt != nil && !t.now.Before(*old.ExpiresAt):
			return api.Problemf(api.CodeConflict, "key %s has expired; create a new one", id)
		}
		secret, hash, err := s.newSecret(keyPrefix, id)
		if err != nil {
			return err
		}
		old.RotatedAt, old.OldUntil = &t.now, nil
		if overlap > 0 {
			at := t.now.Add(overlap)
			old.OldUntil = &at
		}
		if err := t.change(rotateKey, id, hash, micro(t.now), microPtr(old.OldUntil)); err != nil {
			return err
		}
		k = api.CreatedKey{APIKey: old, Secret: secret}
		_, err = t.record("rotate_key", "key/"+id, detail{"scope": old.Scope, "old_secret_until": old.OldUntil})
		return err
	})
	return k, err
}

// secretEnds returns when a presented secret expires: the current secret with its key,
// the previous one at the end of the overlap. Any other secret is rejected.
func secretEnds(from source, k api.APIKey, now, given []byte) (*time.Time, error) {
	if equal(now, given) {
		return k.ExpiresAt, nil
	}
	var old []byte
	var until *int64
	if _, err := from.get(oldSecret, []any{k.ID}, &old, &until); err != nil {
		return nil, err
	}
	at := fromMicroPtr(until)
	if at == nil || !equal(old, given) {
		return nil, unauthenticated()
	}
	if k.ExpiresAt != nil && k.ExpiresAt.Before(*at) {
		return k.ExpiresAt, nil
	}
	return at, nil
}
