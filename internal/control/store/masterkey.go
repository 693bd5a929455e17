package store

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	addFingerprintQuery = db.Define("master/add", `INSERT INTO master_key (id, fingerprint) VALUES (1, $1) ON CONFLICT (id) DO NOTHING`)
	setFingerprintQuery = db.Define("master/set", `UPDATE master_key SET fingerprint = $1, next_fingerprint = '', previous_fingerprint = '' WHERE id = 1`)
)

// MasterKeyAdvice is the next step for an operator who lacks the database's master key.
const MasterKeyAdvice = "copy master.key from another musterd replica or from your secret storage; if it is lost, see musterd adopt-master-key --help"

// ErrWrongMasterKey is returned for a database that is encrypted with a different master key.
var ErrWrongMasterKey = errors.New("the database is encrypted with another master key; " + MasterKeyAdvice)

// MasterKeyFingerprint returns a fingerprint that identifies a master key without revealing it.
func MasterKeyFingerprint(master []byte) string {
	return hex.EncodeToString(deriveKey(master, "muster master key mark")[:16])
}

// openVault verifies the master key against the stored fingerprint, and stores the
// fingerprint on first use. With the wrong key, approval codes would not match and secrets
// would not decrypt.
func (s *Store) openVault(ctx context.Context, o Options) (err error) {
	row, err := s.readMasterKeyRow(ctx)
	if err != nil {
		return err
	}
	masters := [][]byte{o.MasterKey}
	if o.LoadMasterKeys != nil {
		if masters, err = o.LoadMasterKeys(row.current != ""); err != nil {
			return err
		}
	}
	if s.Vault, err = NewVault(masters...); err != nil {
		return err
	}
	if o.SkipMasterKeyCheck {
		return nil
	}
	if o.LoadMasterKeys != nil {
		s.Vault.load = func() ([][]byte, error) { return o.LoadMasterKeys(true) }
	}
	if row.current == "" {
		if err := s.Write(ctx, "saving the master key fingerprint", time.Time{}, api.SystemCaller, func(t *Tx) error {
			_, err := t.Exec(addFingerprintQuery, s.Vault.ring.Load().current.fingerprint)
			return err
		}); err != nil {
			return err
		}
		if row, err = s.readMasterKeyRow(ctx); err != nil {
			return err
		}
	}
	current := slices.IndexFunc(masters, func(m []byte) bool { return MasterKeyFingerprint(m) == row.current })
	if current < 0 {
		return ErrWrongMasterKey
	}
	if row.previous != "" && s.Vault.find(row.previous) == nil {
		return errors.New("a rotation of the master key is unfinished, and the previous key is missing; " +
			"put both keys in the master key file, and run musterd rotate-master-key again")
	}
	ring, err := s.Vault.keyring(row)
	if err != nil {
		return err
	}
	s.Vault.ring.Store(ring)
	if err := s.openSigner(ctx, masters[current]); err != nil {
		return err
	}
	return s.openQuorumKey(ctx)
}

// AdoptMasterKey switches the store to a new master key after the old one is lost. Unused approval
// codes and all encrypted data are lost with the old key. If the CA's private key is among the lost
// data, AdoptMasterKey calls createCA for a new version of the CA, stores it, and returns true. It opens
// and closes the store itself.
func AdoptMasterKey(ctx context.Context, o Options, now time.Time, by api.Caller, createCA func(version int64) (Authority, error)) (newCA bool, err error) {
	o.SkipMasterKeyCheck = true
	s, err := Open(ctx, o, nil) // no guard is needed, because no machine or module is changed
	if err != nil {
		return false, err
	}
	err = s.Write(ctx, "adopting a master key", now, by, func(t *Tx) (err error) {
		row, err := findMasterKeyRow(t, getMasterKeyQuery)
		if err != nil {
			return err
		}
		// Keep the database's current master key if it is among the supplied keys.
		key := cmp.Or(s.Vault.find(row.current), s.Vault.ring.Load().current)
		for _, q := range []*db.Query{addFingerprintQuery, setFingerprintQuery} {
			if _, err := t.Exec(q, key.fingerprint); err != nil {
				return err
			}
		}
		if newCA, err = t.replaceLostAuthority(createCA); err != nil {
			return err
		}
		_, err = t.Audit("adopt_master_key", "store", db.Detail{"new_ca": newCA})
		return err
	})
	if err != nil {
		err = fmt.Errorf("adopt the master key: %w", err)
	}
	return newCA, errors.Join(err, s.Close())
}
