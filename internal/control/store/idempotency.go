package store

import (
	"context"
	"encoding/json"
	"fmt"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	getIdempotencyKeyQuery = db.Define("idempotency/get", `
SELECT fingerprint, execution, response FROM idempotency_keys WHERE key_hash = $1 AND created_at > $2`)
	lastIdempotencyKeyQuery = db.Define("idempotency/last", `SELECT number FROM idempotency_keys WHERE caller = $1 ORDER BY number DESC LIMIT 1`)
	// An existing row with the same key has expired but is not purged yet, so it is overwritten.
	addIdempotencyKeyQuery = db.Define("idempotency/add", `
INSERT INTO idempotency_keys (key_hash, caller, number, fingerprint, execution, created_at) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (key_hash) DO UPDATE SET number = $3, fingerprint = $4, execution = $5, created_at = $6, response = NULL`)
	saveResponseQuery         = db.Define("idempotency/save", `UPDATE idempotency_keys SET response = $3 WHERE key_hash = $1 AND execution = $2`)
	evictIdempotencyKeysQuery = db.Define("idempotency/evict", `DELETE FROM idempotency_keys WHERE caller = $1 AND number <= $2`)
	purgeIdempotencyKeysQuery = db.Define("idempotency/purge", `DELETE FROM idempotency_keys WHERE created_at <= $1`)
)

// An IdempotencyKey is one execution of a request that has an idempotency key.
//
// The key itself is not stored. The response is encrypted twice, with the idempotency key and with the
// master key. Someone who has the database and the master key therefore still cannot read the
// credentials in responses.
type IdempotencyKey struct {
	caller, execution string
	scope             string // the caller and the key
	digest            []byte
	recorded          atomic.Pointer[idempotencyHashes] // nil until Store.Write records the key
}

// idempotencyHashes are derived from an idempotency key and one master key.
type idempotencyHashes struct{ lookup, fingerprint, responseKey []byte }

// responseOwnerFormat formats the owner argument of Tx.Seal, which ties the outer of a saved response's two
// encryption layers to the response's row. The outer layer uses only the master key, so that a rotation of
// the master key can re-encrypt it without the idempotency key.
const responseOwnerFormat = "response %x"

// NewIdempotencyKey returns a caller's key for the request with the given digest. The
// argument execution must be a unique ID, which distinguishes this request from its duplicates.
func (s *Store) NewIdempotencyKey(by api.Caller, key string, digest []byte, execution string) *IdempotencyKey {
	return &IdempotencyKey{caller: by.String(), execution: execution, scope: fmt.Sprintf("%q %q", by, key), digest: digest}
}

func (k *IdempotencyKey) hashes(keys LookupKeys) *idempotencyHashes {
	scoped := deriveKey(keys.Idempotency, k.scope)
	return &idempotencyHashes{
		lookup: deriveKey(scoped, "lookup"),
		// The fingerprint is a keyed hash, because the request may contain a password.
		fingerprint: deriveKey(scoped, fmt.Sprintf("request %x", k.digest)),
		responseKey: deriveKey(scoped, "response"),
	}
}

type idempotencyContextKey struct{}

// Bind returns a context in which Store.Write records k in the caller's own transaction, and
// fails with CodeConflict if another execution has recorded it.
func (k *IdempotencyKey) Bind(ctx context.Context) context.Context {
	return context.WithValue(ctx, idempotencyContextKey{}, k)
}

// An IdempotencyKeyUse describes the request that has already made a change under an idempotency key.
type IdempotencyKeyUse struct {
	// SameRequest is set if that request had the same digest as the current one. SameExecution is set
	// if it is the current request itself, and not a duplicate.
	SameRequest, SameExecution bool

	response, responseKey []byte
}

// findUse returns the unexpired record of a request that used k, or nil. It tries the lookup keys of
// each master key in turn, because the master key may have been rotated since that request.
func (s *Store) findUse(r db.Querier, now time.Time, k *IdempotencyKey, keys []LookupKeys) (*IdempotencyKeyUse, error) {
	for _, key := range keys {
		var fingerprint, response []byte
		var execution string
		h := k.hashes(key)
		found, err := r.Get(getIdempotencyKeyQuery, []any{h.lookup, now.Add(-api.IdempotencyTTL)}, &fingerprint, &execution, &response)
		if err != nil {
			return nil, err
		}
		if !found {
			continue
		}
		if response, err = s.Vault.Open(response, fmt.Sprintf(responseOwnerFormat, h.lookup)); err != nil {
			response = nil // no response has been saved yet
		}
		return &IdempotencyKeyUse{ConstantTimeEqual(fingerprint, h.fingerprint), execution == k.execution, response, h.responseKey}, nil
	}
	return nil, nil
}

// IdempotencyKeyUse returns the use of a key, or nil if it is unused or has expired.
func (s *Store) IdempotencyKeyUse(ctx context.Context, now time.Time, k *IdempotencyKey) (*IdempotencyKeyUse, error) {
	return db.Load(ctx, s.Read, "looking up an idempotency key", func(r *db.ReadTx) (*IdempotencyKeyUse, error) {
		return s.findUse(r, now, k, s.Vault.LookupKeys(now))
	})
}

// writeOnce runs f and records the idempotency key that is bound to ctx, if any. It fails without running f
// if a duplicate of the request has recorded the key. The key is ignored in a transaction whose caller is
// not the key's, such as one that the request runs as api.SystemCaller.
func (t *Tx) writeOnce(ctx context.Context, f func(*Tx) error) error {
	k, _ := ctx.Value(idempotencyContextKey{}).(*IdempotencyKey)
	if k == nil || k.caller != t.Caller.String() {
		return f(t)
	}
	keys, err := t.LookupKeys()
	if err != nil {
		return err
	}
	use, err := t.Store.findUse(t, t.Now, k, keys)
	if err != nil {
		return err
	}
	if use != nil && !use.SameExecution {
		return api.Problemf(api.CodeConflict, "another request with this idempotency key has made its change; nothing was changed: retry to get its response")
	}
	if err := f(t); err != nil {
		return err
	}
	if use != nil {
		return nil // an earlier transaction of this execution has recorded the key
	}
	var last int64
	if _, err := t.Get(lastIdempotencyKeyQuery, []any{k.caller}, &last); err != nil {
		return err
	}
	h := k.hashes(keys[0])
	k.recorded.Store(h)
	if _, err := t.Exec(addIdempotencyKeyQuery, h.lookup, k.caller, last+1, h.fingerprint, k.execution, t.Now); err != nil {
		return err
	}
	// Each caller's keys are numbered consecutively. Keep only its newest MaxIdempotencyKeys.
	if last < MaxIdempotencyKeys {
		return nil
	}
	_, err = t.Exec(evictIdempotencyKeysQuery, k.caller, last+1-MaxIdempotencyKeys)
	return err
}

// SaveIdempotentResponse stores the JSON encoding of a response. It does nothing if this
// execution did not record the key, as in a dry run.
func (s *Store) SaveIdempotentResponse(ctx context.Context, now time.Time, k *IdempotencyKey, response any) error {
	h := k.recorded.Load()
	if h == nil {
		return nil
	}
	key, err := newVaultKey(h.responseKey)
	if err != nil {
		return err
	}
	text, err := json.Marshal(response)
	if err != nil {
		return err
	}
	inner, err := s.sealWith(key, text, "response")
	if err != nil {
		return err
	}
	return s.Write(ctx, "saving a response", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true // this write is only bookkeeping, and has no audit entry
		sealed, err := t.Seal(inner, fmt.Sprintf(responseOwnerFormat, h.lookup))
		if err != nil {
			return err
		}
		_, err = t.Exec(saveResponseQuery, h.lookup, k.execution, sealed)
		return err
	})
}

// DecodeResponse decodes the saved response into v, and reports whether there is one.
func (u *IdempotencyKeyUse) DecodeResponse(v any) (bool, error) {
	if len(u.response) == 0 {
		return false, nil
	}
	key, err := newVaultKey(u.responseKey)
	if err != nil {
		return false, err
	}
	text, err := key.open(u.response, "response")
	if err != nil {
		return false, fmt.Errorf("cannot decrypt the saved response: %w", err)
	}
	return true, json.Unmarshal(text, v)
}

// PurgeIdempotencyKeys deletes the expired keys and their responses.
func (s *Store) PurgeIdempotencyKeys(ctx context.Context, now time.Time) error {
	return s.Write(ctx, "purging idempotency keys", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true // this write is only bookkeeping, and has no audit entry
		_, err := t.Exec(purgeIdempotencyKeysQuery, t.Now.Add(-api.IdempotencyTTL))
		return err
	})
}
