package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// A rotation of the master key has three steps: ProposeMasterKey, SwitchMasterKey and Reencrypt. It
// can resume after a crash in any of them. The database never holds the new key in a form that the old
// key could decrypt.

var (
	proposeKeyQuery       = db.Define("master/propose", `UPDATE master_key SET next_fingerprint = $1, next_missing_at = '' WHERE id = 1`)
	reportMissingKeyQuery = db.Define("master/object", `
UPDATE master_key SET next_missing_at = $2 WHERE id = 1 AND next_fingerprint = $1 AND next_missing_at = ''`)
	missingKeyReportQuery = db.Define("master/objection", `SELECT next_missing_at FROM master_key WHERE id = 1`)
	switchKeyQuery        = db.Define("master/switch", `
UPDATE master_key SET previous_fingerprint = fingerprint, fingerprint = next_fingerprint, next_fingerprint = '', replaced_keys = $1 WHERE id = 1`)
	finishRotationQuery = db.Define("master/finish", `
UPDATE master_key SET previous_fingerprint = '' WHERE id = 1 AND fingerprint = $1 AND previous_fingerprint <> ''`)
)

// ErrNoNewMasterKey means that there is no key to rotate to: each master key that this process has
// is the database's current key or an earlier one.
var ErrNoNewMasterKey = errors.New("there is no new master key")

// ErrReplicaLacksKey is wrapped by the error of a rotation that stopped because a replica reported
// that it lacks the new key.
var ErrReplicaLacksKey = errors.New("lacks the new master key")

// ProposeMasterKey proposes the newest of this process's master keys that the database has never used.
// Each replica then checks that it has the key; see RefreshKeyring. If an earlier rotation is
// unfinished, it proposes nothing and returns true.
func (s *Store) ProposeMasterKey(ctx context.Context, now time.Time, by api.Caller) (unfinished bool, err error) {
	s.Vault.reload()
	err = s.Write(ctx, "proposing a master key", now, by, func(t *Tx) error {
		row, ring, err := t.masterKeyState()
		unfinished = row.previous != ""
		if err != nil {
			return err
		}
		if unfinished {
			return nil
		}
		for _, k := range slices.Backward(s.Vault.held()) {
			if k.fingerprint != row.current && !slices.ContainsFunc(ring.replaced, func(r replacedKey) bool { return r.Fingerprint == k.fingerprint }) {
				_, err := t.Exec(proposeKeyQuery, k.fingerprint)
				return err
			}
		}
		// Write passes on only errors of type *api.Problem. So return one here, and convert it back to
		// ErrNoNewMasterKey below.
		return api.Problemf(api.CodeNotFound, "%v", ErrNoNewMasterKey)
	})
	if api.IsCode(err, api.CodeNotFound) {
		err = ErrNoNewMasterKey
	}
	return unfinished, err
}

func (t *Tx) masterKeyState() (masterKeyRow, *keyring, error) {
	row, err := findMasterKeyRow(t, getMasterKeyQuery)
	if err != nil {
		return row, nil, err
	}
	ring, err := t.Store.Vault.keyring(row)
	return row, ring, err
}

// SwitchMasterKey makes every replica write with the proposed key. If a replica has reported that it
// lacks the key, the proposal is withdrawn instead. The argument knownTo lists the nodes that may
// already have the new key. If one of them has left the fleet since it got the key, the new key is
// recorded as exposed, which means that it needs to be rotated in turn.
func (s *Store) SwitchMasterKey(ctx context.Context, now time.Time, by api.Caller, knownTo ...string) error {
	var missingAt string
	err := s.Write(ctx, "switching to a new master key", now, by, func(t *Tx) error {
		row, ring, err := t.masterKeyState()
		if err != nil {
			return err
		}
		if ring.next == nil || row.previous != "" {
			return api.Problemf(api.CodeConflict, "another rotation of the master key is running; wait for it to finish")
		}
		if _, err := t.Get(missingKeyReportQuery, nil, &missingAt); err != nil {
			return err
		}
		if missingAt != "" {
			_, err := t.Exec(proposeKeyQuery, "") // withdraw the proposal
			return err
		}
		// For each replaced master key, the database keeps derived keys for a while, to find values such
		// as approval codes that were hashed with them. Discard those that have expired. The fingerprints
		// stay, so that no master key is used twice.
		for i, k := range ring.replaced {
			if !t.Now.Before(k.Until) {
				ring.replaced[i].Lookup = LookupKeys{}
			}
		}
		text, err := json.Marshal(append(ring.replaced, replacedKey{row.current, ring.current.lookup, t.Now.Add(lookupGrace)}))
		if err != nil {
			return err
		}
		sealed, err := s.sealWith(ring.next, text, replacedKeysOwner)
		if err != nil {
			return err
		}
		if _, err := t.Exec(switchKeyQuery, sealed); err != nil {
			return err
		}
		for _, nodeID := range knownTo {
			if _, err := t.Exec(exposeKeyQuery, nodeID, row.next); err != nil {
				return err
			}
		}
		_, err = t.Audit("rotate_master_key", "store", db.Detail{"from": row.current, "to": row.next})
		return err
	})
	if err != nil {
		return err
	}
	if missingAt != "" {
		return fmt.Errorf("the replica %s %w; nothing was changed: "+
			"add the key to the master key file of every replica, then run this command again", missingAt, ErrReplicaLacksKey)
	}
	return nil
}

// Reencrypted counts the values that Reencrypt found under an old key.
type Reencrypted struct {
	Values int
	// Unreadable values were encrypted with a key that was lost, and stay as they are.
	Unreadable int
}

// Reencrypt encrypts every stored value with the current master key, in short transactions,
// and then records that the previous key is no longer needed.
func (s *Store) Reencrypt(ctx context.Context, now func() time.Time, by api.Caller) (done Reencrypted, err error) {
	if err := s.CheckMasterKey(ctx); err != nil {
		return done, err
	}
	key := s.Vault.ring.Load().current
	// A concurrent transaction can copy a value that still has the old encryption into a column that is
	// already done. So repeat until a pass finds nothing to re-encrypt.
	for again := true; again; {
		before := done.Values
		done.Unreadable = 0
		for _, c := range SealedColumns {
			if err := s.reencryptColumn(ctx, now, c, key, &done); err != nil {
				return done, fmt.Errorf("re-encrypt %s.%s: %w", c.Table, c.Column, err)
			}
		}
		again = done.Values > before
	}
	return done, s.Write(ctx, "finishing the rotation of the master key", now(), by, func(t *Tx) error {
		finished, err := t.Exec(finishRotationQuery, key.fingerprint)
		if err != nil {
			return err
		}
		if finished == 0 {
			return nil // no rotation to this key is unfinished
		}
		// Forget the departed nodes that knew only earlier keys, since those keys are no longer in use.
		if _, err := t.Exec(dropKeyHoldersQuery, key.fingerprint); err != nil {
			return err
		}
		_, err = t.Audit("reencrypt", "store", db.Detail{"key": key.fingerprint, "unreadable": done.Unreadable})
		return err
	})
}

// reencryptColumn re-encrypts the values of one column that are not yet encrypted with the given
// key, a page at a time. It adds their number to the counts in *done.
func (s *Store) reencryptColumn(ctx context.Context, now func() time.Time, c *SealedColumn, key *vaultKey, done *Reencrypted) error {
	for after := c.first; ; {
		page, err := s.readSealed(ctx, c, after)
		if err != nil {
			return err
		}
		if len(page) == 0 {
			return nil
		}
		after = page[len(page)-1].key
		var stale []sealedValue
		for _, v := range page {
			if _, err := key.open(v.sealed, v.owner); err == nil {
				continue
			}
			if v.plain, err = s.Vault.Open(v.sealed, v.owner); err != nil {
				done.Unreadable++
				continue
			}
			stale = append(stale, v)
		}
		if len(stale) == 0 {
			continue
		}
		if err := s.Write(ctx, "re-encrypting values", now(), api.SystemCaller, func(t *Tx) error { return t.reseal(c, key, stale) }); err != nil {
			return err
		}
		done.Values += len(stale)
	}
}

// reseal encrypts each value with the given key and stores it, unless its row has changed since it was
// read. It fails if that key is no longer the current master key.
func (t *Tx) reseal(c *SealedColumn, key *vaultKey, all []sealedValue) error {
	t.LastSeenOnly = true // the plaintext stays the same, so this does not count as a change in ChangeCount
	ring, err := t.keyring()
	if err != nil {
		return err
	}
	if ring.current != key {
		return api.Problemf(api.CodeConflict, "the master key was changed again; run the command again")
	}
	for _, v := range all {
		sealed, err := t.Seal(v.plain, v.owner)
		if err != nil {
			return err
		}
		if _, err := t.Exec(c.replace, append(slices.Clone(v.key), v.sealed, sealed)...); err != nil {
			return err
		}
	}
	return nil
}
