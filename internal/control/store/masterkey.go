package store

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	getFingerprintQuery = db.Define("master/get", `SELECT fingerprint FROM master_key WHERE id = 1`)
	addFingerprintQuery = db.Define("master/add", `INSERT INTO master_key (id, fingerprint) VALUES (1, $1) ON CONFLICT (id) DO NOTHING`)
	setFingerprintQuery = db.Define("master/set", `UPDATE master_key SET fingerprint = $1 WHERE id = 1`)
)

// MasterKeyAdvice is the next step for an operator who lacks the database's master key.
const MasterKeyAdvice = "copy master.key from another replica or from your secret storage; if it is lost, see musterd adopt-master-key --help"

// ErrWrongMasterKey is returned for a database that is encrypted with a different master key.
var ErrWrongMasterKey = errors.New("the database is encrypted with another master key; " + MasterKeyAdvice)

// MasterKeyFingerprint returns a fingerprint that identifies a master key without revealing it.
func MasterKeyFingerprint(master []byte) string {
	return hex.EncodeToString(deriveKey(master, "muster master key mark")[:16])
}

// openVault verifies the master key against the stored fingerprint, and stores the
// fingerprint on first use. With the wrong key, claim codes would not match and secrets
// would not decrypt.
func (s *Store) openVault(ctx context.Context, o Options) (err error) {
	var known string
	load := func() error {
		return s.Read(ctx, "verifying the master key", func(r *db.ReadTx) error {
			_, err := r.Get(getFingerprintQuery, nil, &known)
			return err
		})
	}
	if err := load(); err != nil {
		return err
	}
	if o.LoadMasterKey != nil {
		if o.MasterKey, err = o.LoadMasterKey(known != ""); err != nil {
			return err
		}
	}
	if s.Vault, err = NewVault(o.MasterKey); err != nil || o.SkipMasterKeyCheck {
		return err
	}
	fingerprint := MasterKeyFingerprint(o.MasterKey)
	if known == "" {
		if err := s.Write(ctx, "saving the master key fingerprint", time.Time{}, api.SystemCaller, func(t *Tx) error {
			_, err := t.Exec(addFingerprintQuery, fingerprint)
			return err
		}); err != nil {
			return err
		}
		if err := load(); err != nil {
			return err
		}
	}
	if known != fingerprint {
		return ErrWrongMasterKey
	}
	return s.openSigner(ctx, o.MasterKey)
}

// AdoptMasterKey switches the store to a new master key after the old one is lost. Open
// claim codes and all encrypted data are lost with the old key. If that includes the CA's key,
// it adds a generation from createCA. It opens and closes the store itself.
func AdoptMasterKey(ctx context.Context, o Options, now time.Time, by api.Caller, createCA func(generation int64) (Authority, error)) (newCA bool, err error) {
	o.SkipMasterKeyCheck = true
	s, err := Open(ctx, o)
	if err != nil {
		return false, err
	}
	err = s.Write(ctx, "adopting a master key", now, by, func(t *Tx) (err error) {
		for _, q := range []*db.Query{addFingerprintQuery, setFingerprintQuery} {
			if _, err := t.Exec(q, MasterKeyFingerprint(o.MasterKey)); err != nil {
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
