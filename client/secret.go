package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) SetSecret(ctx context.Context, name string, v api.SecretValue) (api.Secret, error) {
	return fetch[api.Secret](ctx, c, put(v, "/v1/secrets", name))
}

func (c *Client) Secrets(ctx context.Context, f api.SecretFilter) (api.Page[api.Secret], error) {
	return fetch[api.Page[api.Secret]](ctx, c, get("/v1/secrets").withFilter(f))
}

func (c *Client) RemoveSecret(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/secrets", name))
}
