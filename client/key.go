package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Keys(ctx context.Context, f api.KeyFilter) (api.Page[api.APIKey], error) {
	return fetch[api.Page[api.APIKey]](ctx, c, get("/v1/keys").withFilter(f))
}

func (c *Client) CreateKey(ctx context.Context, n api.CreateKeyRequest) (api.CreatedKey, error) {
	return fetch[api.CreatedKey](ctx, c, postOnce(n, "/v1/keys"))
}

func (c *Client) RotateKey(ctx context.Context, id string, r api.KeyRotation) (api.CreatedKey, error) {
	return fetch[api.CreatedKey](ctx, c, postOnce(r, "/v1/keys", id, "rotate"))
}

func (c *Client) RevokeKey(ctx context.Context, id string) error {
	return c.do(ctx, remove("/v1/keys", id))
}
