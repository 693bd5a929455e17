package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	getSecretQuery = db.Define("secrets/get", `SELECT version, set_at, set_by, sealed FROM secrets WHERE name = $1`)

	addSecretUseQuery   = db.Define("secret-uses/add", `INSERT INTO secret_uses (node_id, name) VALUES ($1, $2)`)
	dropSecretUsesQuery = db.Define("secret-uses/drop", `DELETE FROM secret_uses WHERE node_id = $1`)
)

// FindSecret returns a secret and its encrypted value. The version is 0 if it does not
// exist.
func FindSecret(from db.Querier, name string) (x api.Secret, sealed []byte, err error) {
	var at int64
	_, err = from.Get(getSecretQuery, []any{name}, &x.Version, &at, &x.SetBy, &sealed)
	x.Name, x.SetAt = name, db.FromMicros(at)
	return x, sealed, err
}

// CheckSecretsExist rejects references to secrets that do not exist, so that a typo is
// reported to its author instead of failing across the fleet.
func CheckSecretsExist(from db.Querier, names []string) error {
	for _, name := range names {
		if x, _, err := FindSecret(from, name); err != nil {
			return err
		} else if x.Version == 0 {
			return api.Invalid("resources", "a template refers to secret %s, which does not exist; run muster secret set %[1]s", name)
		}
	}
	return nil
}

// saveSecretUses records the secrets that a node's latest declaration refers to.
func (t *Tx) saveSecretUses(nodeID string, names []string) error {
	_, err := t.Exec(dropSecretUsesQuery, nodeID)
	for _, name := range names {
		if err == nil {
			_, err = t.Exec(addSecretUseQuery, nodeID, name)
		}
	}
	return err
}
