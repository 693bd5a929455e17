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

// ErrWrongMasterKey is returned for a database that was created with a different master key.
var ErrWrongMasterKey = errors.New("this store belongs to another master key; copy master.key from the control plane that created it or from your secret storage; if it is lost, run musterd adopt-master-key to continue without it")

// MasterKeyFingerprint returns a fingerprint that identifies a master key without revealing it.
func MasterKeyFingerprint(master []byte) string {
	return hex.EncodeToString(deriveKey(master, "muster master key mark")[:16])
}

// verifyMasterKey verifies the master key against the stored fingerprint, and stores the
// fingerprint on first use. With the wrong key, claim codes would not match and secrets
// would not decrypt.
func (s *Store) verifyMasterKey(ctx context.Context, fingerprint string) error {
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
	return nil
}

// AdoptMasterKey switches the store to a new master key after the old one is lost. Open
// claim codes and all encrypted data are lost with the old key. It opens and closes the
// store itself.
func AdoptMasterKey(ctx context.Context, o Options, now time.Time, by api.Caller) error {
	o.SkipMasterKeyCheck = true
	s, err := Open(ctx, o)
	if err != nil {
		return err
	}
	err = s.Write(ctx, "adopting a master key", now, by, func(t *Tx) error {
		for _, q := range []*db.Query{addFingerprintQuery, setFingerprintQuery} {
			if _, err := t.Exec(q, MasterKeyFingerprint(o.MasterKey)); err != nil {
				return err
			}
		}
		_, err := t.Audit("adopt_master_key", "store", nil)
		return err
	})
	if err != nil {
		err = fmt.Errorf("adopt the master key: %w", err)
	}
	return errors.Join(err, s.Close())
}
