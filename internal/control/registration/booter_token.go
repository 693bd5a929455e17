package registration

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var tokenNetworksQuery = db.Define("keys/networks", `SELECT networks FROM api_keys WHERE id = $1`)

// IssueBooterToken returns a token with which a new booter can join and serve the given networks. The
// token encodes an API key of scope join, so it is listed, revoked and pruned like any other key.
func (op Operations) IssueBooterToken(ctx context.Context, n api.BooterNetworks) (api.BooterToken, error) {
	token, err := op.blankToken(ctx)
	if err != nil {
		return api.BooterToken{}, err
	}
	var k api.CreatedKey
	var networks []string
	err = op.Write(ctx, "issuing a booter's token", op.Now(), op.by, func(t *store.Tx) (err error) {
		if networks, err = chooseNetworks(t, n.Networks, nil); err != nil {
			return err
		}
		k, err = auth.AddKey(t, api.CreateKeyRequest{
			Scope: api.ScopeJoin, Comment: "token for a new booter", ExpiresIn: int(api.BooterTokenTTL / time.Second),
		})
		if err != nil {
			return err
		}
		return t.SaveTokenNetworks(k.ID, networks)
	})
	if err != nil {
		return api.BooterToken{}, err
	}
	token.ID = k.ID
	// The token stores the key's ID and random bytes separately, so take the key's text apart.
	randomPart := strings.TrimPrefix(k.Secret, api.KeyPrefix+k.ID+"_")
	if token.Secret, err = base64.RawURLEncoding.DecodeString(randomPart); err != nil {
		return api.BooterToken{}, err
	}
	encoded, err := token.Encode()
	return api.BooterToken{KeyID: k.ID, Token: encoded, ExpiresAt: *k.ExpiresAt, Networks: networks}, err
}

// JoinBooter creates a booter, and returns its keys in exchange for the caller's single-use join key. The
// join key is revoked in the same transaction, so only one of several concurrent calls succeeds.
func (op Operations) JoinBooter(ctx context.Context, r api.JoinRequest) (keys api.BooterKeys, err error) {
	if !api.ValidStamp(r.Booter) {
		return keys, api.Invalid("booter", "a booter's name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	err = op.Write(ctx, "adding a booter", op.Now(), op.by, func(t *store.Tx) error {
		var encoded string
		if _, err := t.Get(tokenNetworksQuery, []any{op.by.KeyID}, &encoded); err != nil {
			return err
		}
		if err := auth.SpendKey(t); err != nil {
			return err
		}
		var networks []string
		if err := json.Unmarshal([]byte(encoded), &networks); err != nil {
			return err
		}
		keys, err = AddBooter(t, r.Booter, networks)
		return err
	})
	return keys, err
}
