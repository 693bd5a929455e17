package store

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// MaxIdempotencyKeys is the number of keys kept for each caller. A further key displaces the
// oldest, so that a busy caller is never refused.
const MaxIdempotencyKeys = 10_000

var (
	getIdempotencyKeyQuery = db.Define("idempotency/get", `
SELECT fingerprint, execution, response FROM idempotency_keys WHERE key_hash = $1 AND created_at > $2`)
	lastIdempotencyKeyQuery = db.Define("idempotency/last", `SELECT number FROM idempotency_keys WHERE caller = $1 ORDER BY number DESC LIMIT 1`)
	// The conflict is with an expired row that has not been purged.
	addIdempotencyKeyQuery = db.Define("idempotency/add", `
INSERT INTO idempotency_keys (key_hash, caller, number, fingerprint, execution, created_at) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (key_hash) DO UPDATE SET number = $3, fingerprint = $4, execution = $5, created_at = $6, response = NULL`)
	saveResponseQuery         = db.Define("idempotency/save", `UPDATE idempotency_keys SET response = $3 WHERE key_hash = $1 AND execution = $2`)
	evictIdempotencyKeysQuery = db.Define("idempotency/evict", `DELETE FROM idempotency_keys WHERE caller = $1 AND number <= $2`)
	purgeIdempotencyKeysQuery = db.Define("idempotency/purge", `DELETE FROM idempotency_keys WHERE created_at <= $1`)
)

// An IdempotencyKey is one execution of a request that has an idempotency key.
//
// The key itself is not stored. The response is encrypted under both it and the master key,
// so a copy of the database and the master key does not reveal the credentials in responses.
type IdempotencyKey struct {
	caller, execution string
	hash, fingerprint []byte
	responseKey       []byte
}

// NewIdempotencyKey returns a caller's key for the request with the given digest. execution
// must be unique; it distinguishes this request from its duplicates.
func (s *Store) NewIdempotencyKey(by api.Caller, key string, digest []byte, execution string) *IdempotencyKey {
	scoped := deriveKey(s.Vault.idempotencyKey, fmt.Sprintf("%q %q", by, key))
	return &IdempotencyKey{
		caller: by.String(), execution: execution,
		hash:        deriveKey(scoped, "lookup"),
		fingerprint: deriveKey(scoped, fmt.Sprintf("request %x", digest)), // keyed: the request may contain a password
		responseKey: deriveKey(scoped, "response"),
	}
}

type idempotencyContextKey struct{}

// Bind returns a context in which Store.Write records k in the caller's own transaction, and
// fails with CodeConflict if another execution has recorded it.
func (k *IdempotencyKey) Bind(ctx context.Context) context.Context {
	return context.WithValue(ctx, idempotencyContextKey{}, k)
}

// An IdempotencyKeyUse describes the request that made a change with a key.
type IdempotencyKeyUse struct {
	SameRequest, SameExecution bool

	response, responseKey []byte
}

func (k *IdempotencyKey) findUse(r db.Querier, now time.Time) (*IdempotencyKeyUse, error) {
	var fingerprint, response []byte
	var execution string
	found, err := r.Get(getIdempotencyKeyQuery, []any{k.hash, db.Micros(now.Add(-api.IdempotencyTTL))}, &fingerprint, &execution, &response)
	if err != nil || !found {
		return nil, err
	}
	return &IdempotencyKeyUse{ConstantTimeEqual(fingerprint, k.fingerprint), execution == k.execution, response, k.responseKey}, nil
}

// IdempotencyKeyUse returns the use of a key, or nil if it is unused or has expired.
func (s *Store) IdempotencyKeyUse(ctx context.Context, now time.Time, k *IdempotencyKey) (use *IdempotencyKeyUse, err error) {
	err = s.Read(ctx, "looking up an idempotency key", func(r *db.ReadTx) error {
		use, err = k.findUse(r, now)
		return err
	})
	return use, err
}

// writeOnce runs f and records the idempotency key that is bound to ctx, if any. Work that a
// request does on behalf of the system does not use the key.
func (t *Tx) writeOnce(ctx context.Context, f func(*Tx) error) error {
	k, _ := ctx.Value(idempotencyContextKey{}).(*IdempotencyKey)
	if k == nil || k.caller != t.Caller.String() {
		return f(t)
	}
	use, err := k.findUse(t, t.Now)
	if err != nil {
		return err
	}
	if use != nil && !use.SameExecution {
		return api.Problemf(api.CodeConflict, "another request with this idempotency key has made its change; nothing was changed: retry to get its response")
	}
	if err := f(t); err != nil || use != nil {
		return err
	}
	var last int64
	if _, err := t.Get(lastIdempotencyKeyQuery, []any{k.caller}, &last); err != nil {
		return err
	}
	if _, err := t.Exec(addIdempotencyKeyQuery, k.hash, k.caller, last+1, k.fingerprint, k.execution, db.Micros(t.Now)); err != nil || last < MaxIdempotencyKeys {
		return err
	}
	_, err = t.Exec(evictIdempotencyKeysQuery, k.caller, last+1-MaxIdempotencyKeys)
	return err
}

// SaveIdempotentResponse stores the JSON encoding of a response. It does nothing if this
// execution did not record the key, as in a dry run.
func (s *Store) SaveIdempotentResponse(ctx context.Context, now time.Time, k *IdempotencyKey, response any) error {
	vault, err := NewVault(k.responseKey)
	if err != nil {
		return err
	}
	sealed, err := s.sealJSONWith(vault, response, "response")
	if err != nil {
		return err
	}
	return s.Write(ctx, "saving a response", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(saveResponseQuery, k.hash, k.execution, sealed)
		return err
	})
}

// DecodeResponse decodes the saved response into v, and reports whether there is one.
func (u *IdempotencyKeyUse) DecodeResponse(v any) (bool, error) {
	if len(u.response) == 0 {
		return false, nil
	}
	vault, err := NewVault(u.responseKey)
	if err != nil {
		return false, err
	}
	text, err := vault.Open(u.response, "response")
	if err != nil {
		return false, fmt.Errorf("cannot decrypt the saved response: %w", err)
	}
	return true, json.Unmarshal(text, v)
}

// PurgeIdempotencyKeys deletes the expired keys and their responses.
func (s *Store) PurgeIdempotencyKeys(ctx context.Context, now time.Time) error {
	return s.Write(ctx, "purging idempotency keys", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(purgeIdempotencyKeysQuery, db.Micros(t.Now.Add(-api.IdempotencyTTL)))
		return err
	})
}
