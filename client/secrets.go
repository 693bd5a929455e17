package client

import (
	"context"

	"muster.internal"
)

func (c *Client) SetSecret(ctx context.Context, name string, v muster.SecretValue) (muster.Secret, error) {
	return fetch[muster.Secret](ctx, c, put(v, "/v1/secrets", name))
}

func (c *Client) Secrets(ctx context.Context) ([]muster.Secret, error) {
	return fetch[[]muster.Secret](ctx, c, get("/v1/secrets"))
}

func (c *Client) RemoveSecret(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/secrets", name))
}
