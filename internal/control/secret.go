package control

import (
	"context"

	"muster.internal/api"
)

func (s session) SetSecret(ctx context.Context, name string, v api.SecretValue) (api.Secret, error) {
	return s.store.SetSecret(ctx, s.now(), s.by, name, v)
}

func (s session) Secrets(ctx context.Context, f api.SecretFilter) (api.Page[api.Secret], error) {
	return s.store.Secrets(ctx, f)
}

func (s session) RemoveSecret(ctx context.Context, name string) error {
	return s.store.RemoveSecret(ctx, s.now(), s.by, name)
}
