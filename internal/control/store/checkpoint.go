package store

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/proto/checkpoint"
)

var (
	getInstallationKeyQuery = db.Define("installation-keys/get", `SELECT sealed FROM installation_keys WHERE name = $1`)
	setInstallationKeyQuery = db.Define("installation-keys/set", `
INSERT INTO installation_keys (name, sealed) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET sealed = excluded.sealed`)
)

const checkpointKeyName = "checkpoints"

func installationKeyOwner(name string) string { return "installation key " + name }

// openSigner loads the key that signs checkpoints of the audit log, and creates it on first use. The
// signing key is stored, so that it survives a rotation of the master key. It is derived from the
// master key instead of being random, so that a database restored from a backup that lacks the signing
// key arrives at the same key, and can verify the checkpoints that were signed after the backup.
func (s *Store) openSigner(ctx context.Context, master []byte) error {
	var sealed []byte
	if err := s.Read(ctx, "reading the checkpoint key", func(r *db.ReadTx) error {
		_, err := r.Get(getInstallationKeyQuery, []any{checkpointKeyName}, &sealed)
		return err
	}); err != nil {
		return err
	}
	owner := installationKeyOwner(checkpointKeyName)
	seed, err := s.Vault.Open(sealed, owner)
	if err != nil { // no key is stored yet, or the stored key was encrypted with a lost master key
		seed = deriveKey(master, "muster checkpoints")
		if err := s.Write(ctx, "saving the checkpoint key", time.Time{}, api.SystemCaller, func(t *Tx) error {
			sealed, err := t.sealKey(seed, owner)
			if err != nil {
				return err
			}
			_, err = t.Exec(setInstallationKeyQuery, checkpointKeyName, sealed)
			return err
		}); err != nil {
			return err
		}
	}
	if s.Signer, err = checkpoint.NewSigner(seed); err != nil {
		return err
	}
	s.TrustSeals(s.Signer.Verifier)
	return nil
}
