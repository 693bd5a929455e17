package store

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const quorumKeyName = "quorums"

// The update applies only if no other replica has stored a key since this one looked.
var replaceInstallationKeyQuery = db.Define("installation-keys/replace", `
INSERT INTO installation_keys (name, sealed) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET sealed = excluded.sealed WHERE installation_keys.sealed = $3`)

// openQuorumKey loads the key that signs the epochs of trust quorums. It is created long before it
// is needed, so that a backup from before the first quorum can still verify its certificates.
func (s *Store) openQuorumKey(ctx context.Context) error {
	owner := installationKeyOwner(quorumKeyName)
	for {
		sealed := []byte{}
		if err := s.Read(ctx, "reading the quorum key", func(r *db.ReadTx) error {
			_, err := r.Get(getInstallationKeyQuery, []any{quorumKeyName}, &sealed)
			return err
		}); err != nil {
			return err
		}
		if seed, err := s.Vault.Open(sealed, owner); err == nil {
			s.QuorumKey = ed25519.NewKeyFromSeed(seed)
			return nil
		}
		// There is none yet, or it was lost with its master key.
		if err := s.Write(ctx, "saving the quorum key", time.Time{}, api.SystemCaller, func(t *Tx) error {
			seed := make([]byte, ed25519.SeedSize)
			rand.Read(seed)
			next, err := t.sealKey(seed, owner)
			if err != nil {
				return err
			}
			_, err = t.Exec(replaceInstallationKeyQuery, quorumKeyName, next, sealed)
			return err
		}); err != nil {
			return err
		}
	}
}
