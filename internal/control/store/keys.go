package store

import (
	"context"
	"regexp"
	"time"

	"muster.internal/api"
)

var (
	addKey = define("keys/add", `
INSERT INTO api_keys (id, scope, secret_hash, comment, server_uuid, created_at, created_by, expires_at)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)

	keyByID = define("keys/get", `
SELECT id, scope, comment, server_uuid, created_at, created_by, expires_at, last_used, rotated_at, old_until, secret_hash
FROM api_keys WHERE id = $1`)

	keysAll = define("keys/list", `
SELECT id, scope, comment, server_uuid, created_at, created_by, expires_at, last_used, rotated_at, old_until, secret_hash
FROM api_keys ORDER BY created_at, id`)

	dropKey      = define("keys/drop", `DELETE FROM api_keys WHERE id = $1`)
	dropAgentKey = define("keys/drop-agent", `DELETE FROM api_keys WHERE server_uuid = $1 AND server_uuid <> ''`)
	nodeOfKey    = define("keys/node", `SELECT node_id FROM registrations WHERE server_uuid = $1 AND key_id = $2`)
	keyUsed      = define("keys/used", `UPDATE api_keys SET last_used = $2 WHERE id = $1`)
)

// keyAtMost is the maximum key lifetime. A much larger value would overflow and give
// the key the wrong expiry.
const keyAtMost = 100 * 365 * 24 * time.Hour

// CreateKey creates an API key for a program. Agent keys are created only by approving
// a machine.
func (s *Store) CreateKey(ctx context.Context, now time.Time, by api.Caller, n api.CreateKeyRequest) (api.CreatedKey, error) {
	if n.Scope == api.ScopeAgent {
		return api.CreatedKey{}, api.Invalid("scope", "agent keys are created by approving a machine and cannot be created manually")
	}
	if err := api.OneOf("scope", n.Scope, api.GrantableScopes()); err != nil {
		return api.CreatedKey{}, err
	}
	if n.ExpiresIn < 0 {
		return api.CreatedKey{}, api.Invalid("expires_in_seconds", "a key's lifetime must not be negative")
	}
	if n.ExpiresIn > int(keyAtMost/time.Second) {
		return api.CreatedKey{}, api.Invalid("expires_in_seconds", "a key's lifetime is at most a hundred years (%d s); omit it for a key that never expires", int(keyAtMost/time.Second))
	}
	if len(n.Comment) > 200 || !api.Printable(n.Comment) {
		return api.CreatedKey{}, api.Invalid("comment", "a comment must be one line of at most 200 bytes")
	}
	var k api.CreatedKey
	err := s.write(ctx, "creating a key", now, by, func(t *tx) error {
		id, err := s.newID()
		if err != nil {
			return err
		}
		k = api.CreatedKey{APIKey: api.APIKey{ID: id, Scope: n.Scope, Comment: n.Comment, CreatedAt: t.now, CreatedBy: by.String()}}
		if n.ExpiresIn > 0 {
			at := t.now.Add(time.Duration(n.ExpiresIn) * time.Second)
			k.ExpiresAt = &at
		}
		if k.Secret, err = t.mintKey(k.APIKey); err != nil {
			return err
		}
		_, err = t.record("create_key", "key/"+id, detail{"scope": n.Scope, "comment": n.Comment, "expires_at": k.ExpiresAt})
		return err
	})
	return k, err
}

var keyID = regexp.MustCompile(`^[a-z2-7]{12}$`)

// mintKey generates a key's secret and stores its hash. The returned secret is the only
// copy.
func (t *tx) mintKey(k api.APIKey) (secret string, err error) {
	secret, hash, err := t.s.newSecret(keyPrefix, k.ID)
	if err != nil {
		return "", err
	}
	_, err = t.exec(addKey, k.ID, string(k.Scope), hash, k.Comment, k.ServerUUID, micro(k.CreatedAt), k.CreatedBy, microPtr(k.ExpiresAt))
	return secret, err
}

// Keys returns every key, oldest first, without secrets.
func (s *Store) Keys(ctx context.Context) ([]api.APIKey, error) {
	ks := []api.APIKey{}
	err := s.read(ctx, "listing keys", func(r *reading) error {
		ks = ks[:0]
		return r.each(keysAll, nil, func(scan func(...any) error) error {
			k, _, err := scanKey(scan)
			ks = append(ks, k)
			return err
		})
	})
	return ks, err
}

func scanKey(scan func(...any) error) (k api.APIKey, hash []byte, err error) {
	var created int64
	var expires, used, rotated, until *int64
	err = scan(&k.ID, &k.Scope, &k.Comment, &k.ServerUUID, &created, &k.CreatedBy, &expires, &used, &rotated, &until, &hash)
	k.CreatedAt, k.ExpiresAt, k.LastUsed = fromMicro(created), fromMicroPtr(expires), fromMicroPtr(used)
	k.RotatedAt, k.OldUntil = fromMicroPtr(rotated), fromMicroPtr(until)
	return k, hash, err
}

// RevokeKey revokes a key immediately, and succeeds if the key does not exist. An agent
// key cannot be revoked directly; disable the machine's registration instead.
func (s *Store) RevokeKey(ctx context.Context, now time.Time, by api.Caller, id string) error {
	if !keyID.MatchString(id) { // probably a whole key: reporting success would leave it valid
		return api.Invalid("id", "a key ID is the 12 letters and digits between mus_ and the next underscore; see muster key ls")
	}
	return s.write(ctx, "revoking a key", now, by, func(t *tx) error {
		k, found, err := findKey(t, id)
		if err != nil || !found {
			return err
		}
		if k.Scope == api.ScopeAgent {
			return api.Problemf(api.CodeConflict, "key %s is bound to machine %s; disable its registration instead, which revokes the key", id, k.ServerUUID)
		}
		if _, err := t.exec(dropKey, id); err != nil {
			return err
		}
		_, err = t.record("revoke_key", "key/"+id, detail{"scope": k.Scope})
		return err
	})
}

func findKey(r source, id string) (api.APIKey, bool, error) {
	k, _, found, err := findKeyHash(r, id)
	return k, found, err
}

func findKeyHash(r source, id string) (k api.APIKey, hash []byte, found bool, err error) {
	err = r.each(keyByID, []any{id}, func(scan func(...any) error) error {
		found = true
		k, hash, err = scanKey(scan)
		return err
	})
	return k, hash, found, err
}

// Authenticate returns the caller identified by an API key or operator token. All
// failures return the same error, except for a key that was revoked when its machine
// was expunged.
func (s *Store) Authenticate(ctx context.Context, now time.Time, secret, source string) (api.Caller, error) {
	c, _, err := s.AuthenticateUntil(ctx, now, secret, source)
	return c, err
}

// AuthenticateUntil is like Authenticate, and also returns when the secret expires, or
// nil if it never does.
func (s *Store) AuthenticateUntil(ctx context.Context, now time.Time, secret, source string) (c api.Caller, until *time.Time, err error) {
	if id, ok := splitSecret(keyPrefix, secret); ok {
		return s.authenticateKey(ctx, now, id, hashed(secret), source)
	}
	if id, ok := splitSecret(tokenPrefix, secret); ok {
		return s.authenticateToken(ctx, now, id, secret, source)
	}
	return api.Caller{}, nil, unauthenticated()
}

func unauthenticated() error {
	return api.Problemf(api.CodeUnauthenticated, "this key or token is unknown, has expired, or was revoked")
}

// AuthenticateNode returns the caller identified by a node certificate, which names the
// node and the agent key that it was issued for. Revoking the key invalidates the
// certificate.
func (s *Store) AuthenticateNode(ctx context.Context, now time.Time, nodeID, keyID, source string) (api.Caller, error) {
	c, _, err := s.authenticateKey(ctx, now, keyID, nil, source)
	if err != nil {
		return c, err
	}
	is, err := s.NodeOf(ctx, c)
	if err == nil && (is == "" || is != nodeID) {
		err = unauthenticated()
	}
	if err != nil {
		return api.Caller{}, err
	}
	c.NodeID = nodeID
	return c, nil
}

// NodeOf returns the ID of the node that an agent key belongs to, or "".
func (s *Store) NodeOf(ctx context.Context, c api.Caller) (nodeID string, err error) {
	if c.Scope != api.ScopeAgent || c.ServerUUID == "" {
		return "", nil
	}
	err = s.read(ctx, "finding a key's node", func(r *reading) error {
		_, err := r.get(nodeOfKey, []any{c.ServerUUID, c.KeyID}, &nodeID)
		return err
	})
	return nodeID, err
}

// authenticateKey returns the caller for a key ID. A nil hash means that the caller was
// already authenticated by other means.
func (s *Store) authenticateKey(ctx context.Context, now time.Time, id string, given []byte, source string) (c api.Caller, until *time.Time, err error) {
	err = s.read(ctx, "authenticating", func(r *reading) error {
		k, hash, found, err := findKeyHash(r, id)
		if err != nil {
			return err
		}
		if !found {
			n, found, err := findNext(r, id)
			if err == nil && found && given != nil && equal(n.hash, given) {
				c = api.Caller{KeyID: id, Scope: api.ScopeAgent, ServerUUID: n.uuid, Source: source, Expired: true}
				return nil
			}
			if err != nil {
				return err
			}
			return expunged(r, id, given)
		}
		if until = k.ExpiresAt; given != nil {
			until, err = secretEnds(r, k, hash, given)
		}
		if err != nil {
			return err
		}
		if until != nil && !now.Before(*until) {
			return unauthenticated()
		}
		c = api.Caller{KeyID: k.ID, Scope: k.Scope, ServerUUID: k.ServerUUID, Source: source}
		return nil
	})
	if err != nil {
		return api.Caller{}, nil, err
	}
	s.seen.key(c.KeyID, now)
	return c, until, nil
}
