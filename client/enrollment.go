package client

import (
	"context"

	"muster.internal/api"
)

func windowPath(k api.WindowKind) string { return string(k) + "-window" }

func (c *Client) Window(ctx context.Context, k api.WindowKind) (api.Window, error) {
	return fetch[api.Window](ctx, c, get("/v1", windowPath(k)))
}

func (c *Client) OpenWindow(ctx context.Context, k api.WindowKind, n api.OpenWindowRequest) (api.Window, error) {
	return fetch[api.Window](ctx, c, postOnce(n, "/v1", windowPath(k)))
}

func (c *Client) CloseWindow(ctx context.Context, k api.WindowKind) error {
	return c.do(ctx, remove("/v1", windowPath(k)))
}

func (c *Client) EnrollmentTokens(ctx context.Context, f api.EnrollmentTokenFilter) (api.Page[api.EnrollmentToken], error) {
	return fetch[api.Page[api.EnrollmentToken]](ctx, c, get("/v1/enrollment-tokens").withFilter(f))
}

func (c *Client) IssueEnrollmentToken(ctx context.Context, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, error) {
	return fetch[api.IssuedEnrollmentToken](ctx, c, postOnce(n, "/v1/enrollment-tokens"))
}

func (c *Client) RevokeEnrollmentToken(ctx context.Context, id string) error {
	return c.do(ctx, remove("/v1/enrollment-tokens", id))
}
