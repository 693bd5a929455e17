package auth

import (
	"context"
	"regexp"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	keyByIDQuery = db.Define("keys/get", `
SELECT `+keyColumns+`, secret_hash
FROM api_keys
WHERE id = $1`)

	keyList = db.DefineList(&db.List{Name: "keys/list", Key: []db.Key{db.IntKey("created_at"), db.TextKey("id")},
		Select: `SELECT ` + keyColumns + ` FROM api_keys`})

	dropKeyQuery   = db.Define("keys/drop", `DELETE FROM api_keys WHERE id = $1`)
	joinKeysQuery  = db.Define("keys/join", `SELECT id FROM api_keys WHERE scope <> 'agent' AND scope = 'join' AND created_by = $1 ORDER BY created_at, id`)
	nodeOfKeyQuery = db.Define("keys/node", `SELECT node_id FROM registrations WHERE server_uuid = $1 AND key_id = $2`)
	nodeKeyQuery   = db.Define("keys/of-node", `
SELECT k.server_uuid, r.node_id, k.expires_at
FROM api_keys k JOIN registrations r ON r.server_uuid = k.server_uuid AND r.key_id = k.id
WHERE k.id = $1 AND k.scope = 'agent'`)
	rotateKeyQuery = db.Define("keys/rotate", `
UPDATE api_keys SET old_hash = secret_hash, secret_hash = $2, rotated_at = $3, old_until = $4
WHERE id = $1`)
	oldSecretQuery      = db.Define("keys/old", `SELECT old_hash, old_until FROM api_keys WHERE id = $1`)
	revokedKeyNodeQuery = db.Define("revoked-keys/node", `SELECT secret_hash, expunged, node_id FROM revoked_keys WHERE id = $1`)
	InsertKeyQuery      = db.Define("keys/add", `
INSERT INTO api_keys (id, scope, secret_hash, comment, server_uuid, created_at, created_by, expires_at)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)
	getRevokedKeyQuery = db.Define("revoked-keys/get", `SELECT secret_hash, server_uuid, expunged, restart FROM revoked_keys WHERE id = $1`)
	// A factory reset also expunges the node, but leaves its machine without a tombstone.
	expungedNodeQuery = db.Define("nodes/expunged-machine", `
SELECT n.server_uuid FROM nodes n JOIN tombstones t ON t.server_uuid = n.server_uuid
WHERE n.node_id = $1 AND n.policy = 'expunged'`)
)

// CreateKey creates an API key for a program. Agent keys are created only by approving
// a machine.
func (op Operations) CreateKey(ctx context.Context, n api.CreateKeyRequest) (api.CreatedKey, error) {
	if n.Scope == api.ScopeAgent {
		return api.CreatedKey{}, api.Invalid("scope", "agent keys are created by approving a machine and cannot be created manually")
	}
	if n.Scope == api.ScopeBooter || n.Scope == api.ScopeURenroll {
		return api.CreatedKey{}, api.Invalid("scope", "a booter gets its keys when it joins; issue a token with muster boot booter token")
	}
	if err := api.OneOf("scope", n.Scope, api.GrantableScopes()); err != nil {
		return api.CreatedKey{}, err
	}
	if n.ExpiresIn < 0 {
		return api.CreatedKey{}, api.Invalid("expires_in_seconds", "a key's lifetime must not be negative")
	}
	if n.ExpiresIn > int(api.MaxKeyTTL/time.Second) {
		return api.CreatedKey{}, api.Invalid("expires_in_seconds",
			"a key's lifetime is at most a hundred years (%d s); omit it for a key that never expires", int(api.MaxKeyTTL/time.Second))
	}
	if len(n.Comment) > api.MaxCommentBytes || !api.Printable(n.Comment) {
		return api.CreatedKey{}, api.Invalid("comment", "a comment must be one line of at most %d bytes", api.MaxCommentBytes)
	}
	var k api.CreatedKey
	err := op.Write(ctx, "creating a key", op.Now(), op.by, func(t *store.Tx) (err error) {
		k, err = AddKey(t, n)
		return err
	})
	return k, err
}

// AddKey creates and audits a key for the transaction's caller. It does not validate n.
func AddKey(t *store.Tx, n api.CreateKeyRequest) (k api.CreatedKey, err error) {
	if err := CheckSession(t); err != nil {
		return k, err
	}
	id, err := t.Store.NewID()
	if err != nil {
		return k, err
	}
	k.APIKey = api.APIKey{ID: id, Scope: n.Scope, Comment: n.Comment, CreatedAt: t.Store.CredentialTime(t.Now), CreatedBy: t.Caller.String()}
	if n.ExpiresIn > 0 {
		at := k.CreatedAt.Add(time.Duration(n.ExpiresIn) * time.Second)
		k.ExpiresAt = &at
	}
	if k.Secret, err = MintKey(t, k.APIKey); err != nil {
		return k, err
	}
	_, err = t.Audit("create_key", "key/"+id, db.Detail{"scope": n.Scope, "comment": n.Comment, "expires_at": k.ExpiresAt})
	return k, err
}

// SpendKey revokes the single-use key that authenticated the caller. It fails if another request
// has already used or revoked the key.
func SpendKey(t *store.Tx) error {
	n, err := t.Exec(dropKeyQuery, t.Caller.KeyID)
	if err != nil {
		return err
	}
	if n != 1 {
		return Unauthenticated()
	}
	_, err = t.Audit("revoke_key", "key/"+t.Caller.KeyID, db.Detail{"scope": t.Caller.Scope})
	return err
}

// revokeBooterTokens revokes the unused tokens for joining a booter that an operator has issued. It is
// for an operator who has lost the right to issue such tokens.
func revokeBooterTokens(t *store.Tx, operator string) error {
	ids, err := db.Select[string](t, joinKeysQuery, api.Caller{Operator: operator}.String())
	if err != nil {
		return err
	}
	for _, id := range ids {
		if err := DropKey(t, id, api.ScopeJoin); err != nil {
			return err
		}
	}
	return nil
}

// DropKey revokes a key that belongs to no machine, and audits the revocation.
func DropKey(t *store.Tx, id string, scope api.Scope) error {
	if _, err := t.Exec(dropKeyQuery, id); err != nil {
		return err
	}
	_, err := t.Audit("revoke_key", "key/"+id, db.Detail{"scope": scope})
	return err
}

// Keys returns one page of keys, without secrets.
func (s *Service) Keys(ctx context.Context, f api.KeyFilter) (api.Page[api.APIKey], error) {
	q := keyList.Page(f.Paging)
	db.EqualOneOf(q, "scope", "scope", f.Scope, api.Scopes)
	// If the filter names a scope other than agent, "scope <> 'agent'" is redundant, but it lets the
	// database use the partial index that leaves out agent keys.
	wantsOtherScope := f.Scope != "" && f.Scope != api.ScopeAgent
	q.WhereIf(f.ExcludeAgents || wantsOtherScope, "scope <> 'agent'")
	q.Search(f.Search, "id", "comment", "server_uuid")
	return db.QueryPage(ctx, s.DB, "listing keys", q, db.Row[api.APIKey])
}

// RevokeKey revokes a key immediately, and succeeds if the key does not exist. An agent
// key cannot be revoked directly; disable the machine's registration instead. Revoking either of a
// booter's two keys removes the booter.
func (op Operations) RevokeKey(ctx context.Context, id string) error {
	if !KeyIDPattern.MatchString(id) {
		// The caller probably passed the whole key. Reporting success would hide that it is still valid.
		return api.Invalid("id", "a key ID is the 12 letters and digits between mus_ and the next underscore; see muster auth key ls")
	}
	return op.Write(ctx, "revoking a key", op.Now(), op.by, func(t *store.Tx) error {
		k, found, err := findKey(t, id)
		if err != nil {
			return err
		}
		if !found {
			return nil
		}
		if k.Scope == api.ScopeAgent {
			return api.Problemf(api.CodeConflict, "key %s is bound to machine %s; disable its registration instead, which revokes the key", id, k.ServerUUID)
		}
		booter, err := store.FindBooterOfKey(t, id)
		if err != nil {
			return err
		}
		if booter != nil {
			return op.cfg.EndBooter(t, booter)
		}
		return DropKey(t, id, k.Scope)
	})
}

func findKey(r db.Querier, id string) (api.APIKey, bool, error) {
	k, found, err := db.Get[keyRow](r, keyByIDQuery, id)
	return k.APIKey, found, err
}

const keyColumns = `id, scope, comment, server_uuid, created_at, created_by, expires_at, last_used, rotated_at, old_until`

// A keyRow is a stored API key.
type keyRow struct {
	api.APIKey
	SecretHash []byte
}

// VerifySecret returns the caller identified by an API key or operator token, and when the secret
// expires, or nil if it never does. All failures return the same error, except for a key that was
// revoked when its machine was expunged.
func (s *Service) VerifySecret(ctx context.Context, now time.Time, secret, source string) (c api.Caller, until *time.Time, err error) {
	if id, ok := store.ParseSecretID(api.KeyPrefix, secret); ok {
		return s.authenticateKey(ctx, now, id, store.HashSecret(secret), source)
	}
	if id, ok := store.ParseSecretID(api.TokenPrefix, secret); ok {
		return s.authenticateToken(ctx, now, id, secret, source)
	}
	return api.Caller{}, nil, Unauthenticated()
}

// AuthenticateExpunged returns the caller identified by the revoked key of an expunged
// machine. Such a machine may still confirm that its workloads have stopped. The result's NodeID is
// set only if the key was the last one that the machine had.
func (s *Service) AuthenticateExpunged(ctx context.Context, secret, source string) (api.Caller, error) {
	id, ok := store.ParseSecretID(api.KeyPrefix, secret)
	if !ok {
		return api.Caller{}, Unauthenticated()
	}
	c := api.Caller{Source: source}
	err := s.Read(ctx, "authenticating", func(r *db.ReadTx) (err error) {
		c.NodeID, err = findExpungedKeyNode(r, id, store.HashSecret(secret))
		return err
	})
	return c, err
}

// AuthenticateNode returns the caller identified by a node certificate, which names the
// node and the agent key that it was issued for. Revoking the key invalidates the
// certificate.
func (s *Service) AuthenticateNode(ctx context.Context, now time.Time, nodeID, keyID, source string) (api.Caller, error) {
	c := api.Caller{KeyID: keyID, Scope: api.ScopeAgent, Source: source}
	var expiresAt *time.Time
	found, err := db.Load(ctx, s.Read, "authenticating", func(r *db.ReadTx) (bool, error) {
		return r.Get(nodeKeyQuery, []any{keyID}, &c.ServerUUID, &c.NodeID, &expiresAt)
	})
	if err != nil {
		return api.Caller{}, err
	}
	if !found {
		// This needs no common snapshot, because the transaction that deletes a key also records the reason.
		return api.Caller{}, s.Read(ctx, "authenticating", func(r *db.ReadTx) error { return unknownCertificateError(r, nodeID, keyID) })
	}
	isOfNode := c.NodeID != "" && c.NodeID == nodeID
	if !isOfNode || s.hasExpired(now, expiresAt) {
		return api.Caller{}, Unauthenticated()
	}
	s.Seen.RecordKeyUse(keyID, now)
	return c, nil
}

// hasExpired reports whether a key that is valid until the given time, or forever if that is nil, has expired.
func (s *Service) hasExpired(now time.Time, until *time.Time) bool {
	return until != nil && !s.CredentialTime(now).Before(*until)
}

// NodeForKey returns the ID of the node that an agent key belongs to, or "".
func (s *Service) NodeForKey(ctx context.Context, c api.Caller) (nodeID string, err error) {
	if c.Scope != api.ScopeAgent || c.ServerUUID == "" {
		return "", nil
	}
	err = s.Read(ctx, "finding a key's node", func(r *db.ReadTx) error {
		_, err := r.Get(nodeOfKeyQuery, []any{c.ServerUUID, c.KeyID}, &nodeID)
		return err
	})
	return nodeID, err
}

// authenticateKey returns the caller for a key ID, and when the presented secret expires, or nil if
// it never does. givenHash is the hash of that secret.
func (s *Service) authenticateKey(ctx context.Context, now time.Time, id string, givenHash []byte, source string) (c api.Caller, until *time.Time, err error) {
	err = s.Snapshot(ctx, "authenticating", func(r *db.ReadTx) error {
		k, found, err := db.Get[keyRow](r, keyByIDQuery, id)
		if err != nil {
			return err
		}
		if !found {
			// The ID may be that of a revoked key, or of an agent's replacement key, which is stored
			// separately until its first use. A replacement key yields a caller with Expired set, who
			// may only obtain a new certificate.
			pending, isPending, err := store.FindPendingKey(r, id)
			if err != nil {
				return err
			}
			if isPending && store.ConstantTimeEqual(pending.Hash, givenHash) {
				c = api.Caller{KeyID: id, Scope: api.ScopeAgent, ServerUUID: pending.UUID, Source: source, Expired: true}
				return nil
			}
			return unknownKeyError(r, id, givenHash)
		}

		if until, err = secretExpiry(r, k.APIKey, k.SecretHash, givenHash); err != nil {
			return err
		}
		if s.hasExpired(now, until) {
			return Unauthenticated()
		}
		c = api.Caller{KeyID: k.ID, Scope: k.Scope, ServerUUID: k.ServerUUID, Source: source}
		if k.Scope != api.ScopeBooter && k.Scope != api.ScopeURenroll {
			return nil
		}

		// A booter's key is valid only while its booter exists.
		booter, err := store.FindBooterOfKey(r, id)
		if err != nil {
			return err
		}
		if booter == nil {
			return Unauthenticated()
		}
		c.Booter = booter.Name
		return nil
	})
	if err != nil {
		return api.Caller{}, nil, err
	}
	s.Seen.RecordKeyUse(c.KeyID, now)
	return c, until, nil
}

// RotateKey gives a key a new secret. The previous secret stays valid for the requested
// overlap, which may be zero. Any older secret is revoked.
func (op Operations) RotateKey(ctx context.Context, id string, q api.KeyRotation) (api.CreatedKey, error) {
	var k api.CreatedKey
	overlap := time.Duration(q.Overlap) * time.Second
	if q.Overlap < 0 || q.Overlap > int(api.MaxKeyOverlap/time.Second) { // compare seconds, because the Duration may overflow
		return k, api.Invalid("overlap_seconds", "the old secret's overlap must last from 0 to %d seconds", int(api.MaxKeyOverlap/time.Second))
	}
	err := op.Write(ctx, "rotating a key", op.Now(), op.by, func(t *store.Tx) error {
		if err := CheckSession(t); err != nil {
			return err
		}
		old, found, err := findKey(t, id)
		if err != nil {
			return err
		}
		now := op.CredentialTime(t.Now)
		switch {
		case !found:
			return api.Problemf(api.CodeNotFound, "there is no key %.64q: it was revoked or never existed", id)
		case old.Scope == api.ScopeAgent:
			return api.Problemf(api.CodeConflict, "key %s is bound to machine %s, and only that machine may hold its secret; "+
				"to replace the key, disable its registration and register it again", id, old.ServerUUID)
		case old.ExpiresAt != nil && !now.Before(*old.ExpiresAt):
			return api.Problemf(api.CodeConflict, "key %s has expired; create a new one", id)
		}
		secret, hash, err := op.NewSecret(api.KeyPrefix, id)
		if err != nil {
			return err
		}
		old.RotatedAt, old.OldUntil = &now, nil
		if overlap > 0 {
			at := now.Add(overlap)
			old.OldUntil = &at
		}
		if err := t.UpdateOne(rotateKeyQuery, id, hash, now, old.OldUntil); err != nil {
			return err
		}
		k = api.CreatedKey{APIKey: old, Secret: secret}
		_, err = t.Audit("rotate_key", "key/"+id, db.Detail{"scope": old.Scope, "old_secret_until": old.OldUntil})
		return err
	})
	return k, err
}

// secretExpiry returns when the secret with givenHash expires, or nil if it never does. The key's
// current secret expires with the key. The secret from before the last rotation expires with the
// key or at the time that the rotation set for it, whichever is first. Any other secret is rejected.
func secretExpiry(from db.Querier, k api.APIKey, currentHash, givenHash []byte) (*time.Time, error) {
	if store.ConstantTimeEqual(currentHash, givenHash) {
		return k.ExpiresAt, nil
	}
	var oldHash []byte
	var oldUntil *time.Time
	if _, err := from.Get(oldSecretQuery, []any{k.ID}, &oldHash, &oldUntil); err != nil {
		return nil, err
	}
	if oldUntil == nil || !store.ConstantTimeEqual(oldHash, givenHash) {
		return nil, Unauthenticated()
	}
	if k.ExpiresAt != nil && k.ExpiresAt.Before(*oldUntil) {
		return k.ExpiresAt, nil
	}
	return oldUntil, nil
}

// findExpungedKeyNode authenticates the revoked key of an expunged machine. The machine may still
// use the key to confirm that its workloads have stopped. The result is the node for which it may
// do so, or "" if there is none.
func findExpungedKeyNode(from db.Querier, id string, givenHash []byte) (nodeID string, err error) {
	var hash []byte
	var expunged bool
	found, err := from.Get(revokedKeyNodeQuery, []any{id}, &hash, &expunged, &nodeID)
	if err != nil {
		return "", err
	}
	if !found || !expunged || !store.ConstantTimeEqual(hash, givenHash) {
		return "", Unauthenticated()
	}
	return nodeID, nil
}

// KeyIDPattern matches the ID of an API key.
var KeyIDPattern = regexp.MustCompile(`^[a-z2-7]{12}$`)

// MintKey generates a key's secret and stores its hash. The returned secret is the only
// copy.
func MintKey(t *store.Tx, k api.APIKey) (secret string, err error) {
	secret, hash, err := t.Store.NewSecret(api.KeyPrefix, k.ID)
	if err != nil {
		return "", err
	}
	_, err = t.Exec(InsertKeyQuery, k.ID, string(k.Scope), hash, k.Comment, k.ServerUUID, k.CreatedAt, k.CreatedBy, k.ExpiresAt)
	return secret, err
}

// Unauthenticated returns the error for any invalid credential.
func Unauthenticated() error {
	return api.Problemf(api.CodeUnauthenticated, "this key or token is unknown, has expired, or was revoked")
}

// unknownKeyError returns the error for a key that does not exist. Only a caller who proves that it
// once held the key is told why the key was revoked: the agent of an expunged machine is told to
// stop retrying, and the agent of a reset machine is told to restart the machine. givenHash is the
// hash of the presented secret, or nil if the caller showed a certificate that was issued for the key.
func unknownKeyError(r db.Querier, id string, givenHash []byte) error {
	var hash []byte
	var uuid string
	var expunged, restart bool
	found, err := r.Get(getRevokedKeyQuery, []any{id}, &hash, &uuid, &expunged, &restart)
	if err != nil {
		return err
	}
	isProven := found && (givenHash == nil || store.ConstantTimeEqual(hash, givenHash))
	switch {
	case !isProven:
		return Unauthenticated()
	case expunged:
		return expungedError(uuid)
	case restart:
		p := api.Problemf(api.CodeUnauthenticated, "machine %s was reset, so this key is revoked, and the machine is to restart into enrollment", uuid)
		p.Type = api.TypeRestart
		return p
	}
	return Unauthenticated()
}

// unknownCertificateError is unknownKeyError for a node's certificate. A restore loses the keys that were issued
// after the backup, but the certificate still proves which node calls, so that an expunged one can be told to stop.
func unknownCertificateError(r db.Querier, nodeID, keyID string) error {
	var uuid string
	isExpunged, err := r.Get(expungedNodeQuery, []any{nodeID}, &uuid)
	if err != nil {
		return err
	}
	if isExpunged {
		return expungedError(uuid)
	}
	return unknownKeyError(r, keyID, nil)
}

// expungedError returns the error that tells the agent of the machine with the given UUID to stop its workloads.
func expungedError(uuid string) error {
	p := api.Problemf(api.CodeGone, "machine %s was expunged from the fleet, and this key is permanently revoked; "+
		"after an operator readmits the machine, register it again without the key", uuid)
	p.Type = api.TypeExpunged
	return p
}
