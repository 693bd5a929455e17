package store

import (
	"regexp"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	InsertKeyQuery = db.Define("keys/add", `
INSERT INTO api_keys (id, scope, secret_hash, comment, server_uuid, created_at, created_by, expires_at)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)
	DeleteAgentKeyQuery = db.Define("keys/drop-agent", `DELETE FROM api_keys WHERE server_uuid = $1 AND server_uuid <> ''`)
)

var KeyIDPattern = regexp.MustCompile(`^[a-z2-7]{12}$`)

// MintKey generates a key's secret and stores its hash. The returned secret is the only
// copy.
func (t *Tx) MintKey(k api.APIKey) (secret string, err error) {
	secret, hash, err := t.Store.NewSecret(KeyPrefix, k.ID)
	if err != nil {
		return "", err
	}
	_, err = t.Exec(InsertKeyQuery, k.ID, string(k.Scope), hash, k.Comment, k.ServerUUID, db.Micros(k.CreatedAt), k.CreatedBy, db.NullableMicros(k.ExpiresAt))
	return secret, err
}

// Unauthenticated returns the error for any invalid credential.
func Unauthenticated() error {
	return api.Problemf(api.CodeUnauthenticated, "this key or token is unknown, has expired, or was revoked")
}
