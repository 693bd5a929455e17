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
	// lockMasterKeyQuery locks the row, so that a rotation waits for the transactions that use the old
	// key. A transaction whose snapshot is from before a rotation fails on the lock.
	lockMasterKeyQuery = db.Define("master/lock", masterKeyRowSQL+db.ForShare)
)

// A masterKeyRow says which master keys the database uses.
type masterKeyRow struct {
	// These are fingerprints of master keys. The field current identifies the key in use, next a key
	// that a rotation has proposed, and previous an old key with which some values are still
	// encrypted. The last two may be empty.
	current, next, previous string
	replaced                []byte // a []replacedKey in JSON, encrypted with the current key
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

// A replacedKey is what is kept of a master key after a rotation: the hashing keys that were
// derived from it. Values such as approval codes are stored as keyed hashes, and those from before the
// rotation can be found only with these keys. A replacedKey cannot decrypt any stored value.
type replacedKey struct {
	Fingerprint string     `json:"fingerprint"`
	Lookup      LookupKeys `json:"lookup"`
	Until       time.Time  `json:"until"` // when everything that Lookup can find has expired
}

// lookupGrace is how long the lookup keys of a replaced master key stay in use. It exceeds the
// lifetimes of approval codes, logins in progress and idempotency keys.
const lookupGrace = api.IdempotencyTTL + time.Hour

const replacedKeysOwner = "replaced master keys"

// A keyring is a masterKeyRow with the keys that it names.
type keyring struct {
	current  *vaultKey
	next     *vaultKey // nil unless a key is proposed and this process has it
	replaced []replacedKey
}

// keyring finds the master keys whose fingerprints are in the given row. It fails if stored values need a key that this
// process does not have.
func (v *Vault) keyring(row masterKeyRow) (*keyring, error) {
	for _, fingerprint := range []string{row.current, row.previous} {
		if fingerprint != "" && v.find(fingerprint) == nil {
			p := api.Problemf(api.CodeUnavailable, "this replica lacks the master key %.8s, which the database uses since a rotation; "+
				"copy the master key file from the musterd replica where the rotation ran", fingerprint)
			p.RetryAfter = 2
			return nil, p
		}
	}
	// If the database was emptied or replaced while this process ran, it has no row. The key that was
	// current until now then stays current.
	ring := &keyring{current: cmp.Or(v.find(row.current), v.ring.Load().current), next: v.find(row.next)}
	if text, err := ring.current.open(row.replaced, replacedKeysOwner); err == nil {
		return ring, json.Unmarshal(text, &ring.replaced)
	}
	return ring, nil
}

// lookupKeys returns the keys under which a value may have been hashed, the current ones first.
// They include the keys derived from a master key that a rotation has proposed, because another
// replica may already be using it.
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

// LookupKeys is like Tx.LookupKeys, but does not read the database. It reflects the last
// RefreshKeyring, or the last transaction that used a master key.
func (v *Vault) LookupKeys(now time.Time) []LookupKeys { return v.ring.Load().lookupKeys(now) }

// LookupKeys returns the keys with which a stored hash, such as that of an approval code, may have
// been computed. There are several around a rotation of the master key. New hashes use the first.
func (t *Tx) LookupKeys() ([]LookupKeys, error) {
	ring, err := t.keyring()
	if err != nil {
		return nil, err
	}
	return ring.lookupKeys(t.Now), nil
}

// keyring returns the master keys that the database uses, and locks their row so that they cannot
// change before t ends. Even a replica that was paused during a rotation therefore never writes with
// the old key.
func (t *Tx) keyring() (*keyring, error) {
	if t.ring != nil {
		return t.ring, nil
	}
	row, err := findMasterKeyRow(t, lockMasterKeyQuery)
	if err != nil {
		return nil, err
	}
	if t.ring, err = t.Store.Vault.keyring(row); err != nil {
		return nil, err
	}
	t.Store.Vault.ring.Store(t.ring)
	return t.ring, nil
}

// Seal encrypts a secret with the master key. The argument owner names the row that will hold the
// result, and must be given again to decrypt it, so a value that is moved to another row is
// unreadable. The column that stores the result must be in SealedColumns.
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

// sealKey is like Seal, for one of the installation's own keys, such as the CA's. It takes its nonce
// from crypto/rand instead of Options.Rand, because a simulation draws its IDs from
// Options.Rand, and creating such a key must not change them.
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

// checkUnreadableIsLost returns an error if a value has failed to decrypt, and this process lacks a
// master key that the database uses. Callers treat a value that does not decrypt as lost and replace
// it, which would be wrong if another replica can still read it.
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

// loadKeyring reads which master keys the database uses, and makes them the vault's keyring. It fails
// if this process lacks a key that is in use.
func (s *Store) loadKeyring(ctx context.Context) (masterKeyRow, error) {
	row, err := s.readMasterKeyRow(ctx)
	if err != nil {
		return row, err
	}
	ring, err := s.Vault.keyring(row)
	if err != nil {
		return row, err
	}
	s.Vault.ring.Store(ring)
	return row, nil
}

// RefreshKeyring reloads which master keys the database uses, so that this process follows a rotation.
// If a rotation proposes a key that this process lacks, it returns an error, and records in the
// database that the named replica lacks the key. That record stops the rotation.
func (s *Store) RefreshKeyring(ctx context.Context, now time.Time, replica string) error {
	row, err := s.loadKeyring(ctx)
	if err != nil {
		return err
	}
	if row.next == "" || s.Vault.find(row.next) != nil {
		return nil
	}
	if err := s.Write(ctx, "reporting a missing master key", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(reportMissingKeyQuery, row.next, replica)
		return err
	}); err != nil {
		return err
	}
	return fmt.Errorf("a rotation proposes the master key %.8s, which this replica lacks; add it to the master key file", row.next)
}
