package store

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const masterKeyRowSQL = `SELECT fingerprint, next_fingerprint, previous_fingerprint, replaced_keys FROM master_key WHERE id = 1`

var (
	getMasterKeyQuery = db.Define("master/get", masterKeyRowSQL)
	// The lock makes a rotation wait for the transactions that use the old key, and fails
	// those that began before it.
	lockMasterKeyQuery = db.Define("master/lock", masterKeyRowSQL+db.ForShare)
)

// A masterKeyRow says which master keys the database uses.
type masterKeyRow struct {
	current, next, previous string // fingerprints; see the migration
	replaced                []byte
}

func findMasterKeyRow(from db.Querier, q *db.Query) (row masterKeyRow, err error) {
	_, err = from.Get(q, nil, &row.current, &row.next, &row.previous, &row.replaced)
	return row, err
}

func (s *Store) readMasterKeyRow(ctx context.Context) (masterKeyRow, error) {
	return db.Load(ctx, s.Read, "verifying the master key", func(r *db.ReadTx) (masterKeyRow, error) {
		return findMasterKeyRow(r, getMasterKeyQuery)
	})
}

// A replacedKey is what remains of a master key after a rotation. It decrypts no stored value.
type replacedKey struct {
	Fingerprint string     `json:"fingerprint"`
	Lookup      LookupKeys `json:"lookup"`
	Until       time.Time  `json:"until"` // when everything that Lookup can find has expired
}

// lookupGrace outlasts approval codes, logins in progress and idempotency keys.
const lookupGrace = api.IdempotencyTTL + time.Hour

const replacedKeysOwner = "replaced master keys"

// A keyring is a masterKeyRow with the keys that it names.
type keyring struct {
	current  *vaultKey
	next     *vaultKey // nil unless a key is proposed and this process has it
	replaced []replacedKey
}

// keyring finds the keys that row names. It fails if stored values need a key that this
// process does not have.
func (v *Vault) keyring(row masterKeyRow) (*keyring, error) {
	for _, fingerprint := range []string{row.current, row.previous} {
		if fingerprint != "" && v.find(fingerprint) == nil {
			p := api.Problemf(api.CodeUnavailable, "this replica lacks the master key %.8s, which the database uses since a rotation; copy the master key file from the musterd replica where the rotation ran", fingerprint)
			p.RetryAfter = 2
			return nil, p
		}
	}
	// A database that was emptied or replaced under this process has no row.
	ring := &keyring{current: cmp.Or(v.find(row.current), v.ring.Load().current), next: v.find(row.next)}
	if text, err := ring.current.open(row.replaced, replacedKeysOwner); err == nil {
		return ring, json.Unmarshal(text, &ring.replaced)
	}
	return ring, nil
}

// lookupKeys returns the keys under which a value may have been hashed, the current ones first.
// They include a proposed key, which another replica may already be using.
func (r *keyring) lookupKeys(now time.Time) []LookupKeys {
	all := []LookupKeys{r.current.lookup}
	if r.next != nil {
		all = append(all, r.next.lookup)
	}
	for _, k := range slices.Backward(r.replaced) {
		if now.Before(k.Until) {
			all = append(all, k.Lookup)
		}
	}
	return all
}

// LookupKeys is like Tx.LookupKeys, as of the last RefreshKeys or transaction that used a key.
func (v *Vault) LookupKeys(now time.Time) []LookupKeys { return v.ring.Load().lookupKeys(now) }

// LookupKeys returns the keys under which a value may have been hashed. New values use the first.
func (t *Tx) LookupKeys() ([]LookupKeys, error) {
	ring, err := t.keyring()
	if err != nil {
		return nil, err
	}
	return ring.lookupKeys(t.Now), nil
}

// keyring returns the database's keys, which cannot change before t ends. Even a replica that
// was paused during a rotation therefore never writes with the old key.
func (t *Tx) keyring() (*keyring, error) {
	if t.ring != nil {
		return t.ring, nil
	}
	row, err := findMasterKeyRow(t, lockMasterKeyQuery)
	if err != nil {
		return nil, err
	}
	if t.ring, err = t.Store.Vault.keyring(row); err == nil {
		t.Store.Vault.ring.Store(t.ring)
	}
	return t.ring, err
}

// Seal encrypts a secret with the master key and binds it to owner, so that it cannot be
// decrypted if moved to another row. The column that stores it must be in SealedColumns.
func (t *Tx) Seal(secret []byte, owner string) ([]byte, error) {
	ring, err := t.keyring()
	if err != nil {
		return nil, err
	}
	return t.Store.sealWith(ring.current, secret, owner)
}

// SealJSON is like Seal for the JSON encoding of v.
func (t *Tx) SealJSON(v any, owner string) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	return t.Seal(text, owner)
}

// sealKey is like Seal for a key of the installation. It does not draw from Options.Rand, so
// that creating one does not change the IDs of a simulation.
func (t *Tx) sealKey(key []byte, owner string) ([]byte, error) {
	ring, err := t.keyring()
	if err != nil {
		return nil, err
	}
	nonce := make([]byte, ring.current.aead.NonceSize())
	rand.Read(nonce)
	return ring.current.seal(nonce, key, owner), nil
}

func (s *Store) sealWith(k *vaultKey, secret []byte, owner string) ([]byte, error) {
	nonce, err := s.RandomBytes(k.aead.NonceSize())
	if err != nil {
		return nil, err
	}
	return k.seal(nonce, secret, owner), nil
}

// checkUnreadableIsLost fails t if this process lacks a master key. Callers treat a value that
// does not decrypt as lost and replace it, which is right only if no replica can read it.
func (t *Tx) checkUnreadableIsLost() error {
	if !t.Store.Vault.sawUnreadable.Load() {
		return nil
	}
	_, err := t.keyring()
	return err
}

// CheckMasterKey returns an error if this process lacks a master key that the database uses.
func (s *Store) CheckMasterKey(ctx context.Context) error {
	_, err := s.loadKeyring(ctx)
	return err
}

func (s *Store) loadKeyring(ctx context.Context) (masterKeyRow, error) {
	row, err := s.readMasterKeyRow(ctx)
	if err != nil {
		return row, err
	}
	ring, err := s.Vault.keyring(row)
	if err == nil {
		s.Vault.ring.Store(ring)
	}
	return row, err
}

// RefreshKeyring follows a rotation of the master key. If a key is proposed that this process
// lacks, it records the name replica, which stops the rotation.
func (s *Store) RefreshKeyring(ctx context.Context, now time.Time, replica string) error {
	row, err := s.loadKeyring(ctx)
	if err != nil || row.next == "" || s.Vault.find(row.next) != nil {
		return err
	}
	if err := s.Write(ctx, "reporting a missing master key", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(objectToKeyQuery, row.next, replica)
		return err
	}); err != nil {
		return err
	}
	return fmt.Errorf("a rotation proposes the master key %.8s, which this replica lacks; add it to the master key file", row.next)
}
