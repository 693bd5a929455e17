package registration

import (
	"context"
	"encoding/base64"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/store"
)

// IssueBooterToken creates a key of scope join, and encodes it as a token. It is listed, revoked and
// pruned like any other key.
func (op Operations) IssueBooterToken(ctx context.Context) (api.BooterToken, error) {
	token, err := op.blankToken(ctx)
	if err != nil {
		return api.BooterToken{}, err
	}
	var k api.CreatedKey
	err = op.Write(ctx, "issuing a booter's token", op.Now(), op.by, func(t *store.Tx) (err error) {
		k, err = auth.AddKey(t, api.CreateKeyRequest{
			Scope: api.ScopeJoin, Comment: "token for a new booter", ExpiresIn: int(api.BooterTokenTTL / time.Second),
		})
		return err
	})
	if err != nil {
		return api.BooterToken{}, err
	}
	token.ID = k.ID
	if token.Secret, err = base64.RawURLEncoding.DecodeString(strings.TrimPrefix(k.Secret, api.KeyPrefix+k.ID+"_")); err != nil {
		return api.BooterToken{}, err
	}
	encoded, err := token.Encode()
	return api.BooterToken{KeyID: k.ID, Token: encoded, ExpiresAt: *k.ExpiresAt}, err
}

// JoinBooter exchanges the caller's key for a booter's keys. One transaction does both, so only one of
// several concurrent calls succeeds.
func (op Operations) JoinBooter(ctx context.Context, r api.JoinRequest) (keys api.BooterKeys, err error) {
	if r.Booter == "" || len(r.Booter) > 128 || !api.Printable(r.Booter) {
		return keys, api.Invalid("booter", "a booter's name must be one line of 1 to 128 bytes")
	}
	err = op.Write(ctx, "adding a booter", op.Now(), op.by, func(t *store.Tx) error {
		if err := auth.SpendKey(t); err != nil {
			return err
		}
		booter, err := auth.AddKey(t, api.CreateKeyRequest{Scope: api.ScopeBooter, Comment: "booter " + r.Booter})
		if err != nil {
			return err
		}
		enroll, err := auth.AddKey(t, api.CreateKeyRequest{Scope: api.ScopeURenroll, Comment: "booter " + r.Booter})
		keys = api.BooterKeys{Booter: booter.Secret, Enroll: enroll.Secret}
		return err
	})
	return keys, err
}
