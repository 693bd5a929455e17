package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Keys(ctx context.Context, f api.KeyFilter) (api.Page[api.APIKey], error) {
	return s.store.Keys(ctx, f)
}

func (s session) CreateKey(ctx context.Context, n api.CreateKeyRequest) (api.CreatedKey, error) {
	return s.store.CreateKey(ctx, s.now(), s.by, n)
}

func (s session) RotateKey(ctx context.Context, id string, r api.KeyRotation) (api.CreatedKey, error) {
	return s.store.RotateKey(ctx, s.now(), s.by, id, r)
}

func (s session) RevokeKey(ctx context.Context, id string) error {
	return s.store.RevokeKey(ctx, s.now(), s.by, id)
}
