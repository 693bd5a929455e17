package planning

import (
	"crypto/rand"
	"encoding/hex"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/store"
)

var fleetSecretsQuery = db.Define("fleet/secrets", `SELECT name, version FROM secrets`)

// findNewestSecrets returns the newest version of each secret.
func findNewestSecrets(from db.Querier) (map[string]int64, error) {
	all, err := store.FindSecretVersions(from, fleetSecretsQuery)
	newest := make(map[string]int64, len(all))
	for v := range all {
		newest[v.Name] = v.Version
	}
	return newest, err
}

// checkSecretVersionsExist returns a conflict if blueprint b uses a version of a secret that its
// parent did not use, and that no longer exists. This happens if the secret was replaced, and the old
// version deleted, while b was being planned.
func checkSecretVersionsExist(from db.Querier, parent, b *api.Blueprint) error {
	pinned := store.PinnedSecrets(b)
	if len(pinned) == 0 {
		return nil
	}
	before := store.PinnedSecrets(parent)
	for v := range pinned {
		if before[v] {
			continue
		}
		sealed, err := secrets.FindSecretVersion(from, v)
		if err != nil {
			return err
		}
		if sealed == nil {
			p := api.Problemf(api.CodeConflict, "version %d of secret %s was deleted while blueprint %s was being planned; "+
				"it was discarded and nothing was changed; plan again", v.Version, v.Name, b.ID)
			p.State = b.Parent
			return p
		}
	}
	return nil
}

// generateSecrets gives a random value to each of the named secrets that does not exist.
func generateSecrets(t *store.Tx, names []string) error {
	for _, name := range names {
		secret, _, err := store.FindSecret(t, name)
		if err != nil {
			return err
		}
		if secret.Version != 0 {
			continue // the secret exists
		}
		var value [32]byte
		rand.Read(value[:]) // never fails
		if err := secrets.PutSecret(t, &secret, hex.EncodeToString(value[:])); err != nil {
			return err
		}
	}
	return nil
}
