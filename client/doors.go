package client

import (
	"context"

	"muster.internal/api"
)

func windowPath(k api.WindowKind) string { return string(k) + "-window" }

func (c *Client) Window(ctx context.Context, k api.WindowKind) (api.Window, error) {
	return fetch[api.Window](ctx, c, get("/v1", windowPath(k)))
}

func (c *Client) OpenWindow(ctx context.Context, k api.WindowKind, n api.NewWindow) (api.Window, error) {
	return fetch[api.Window](ctx, c, post(n, "/v1", windowPath(k)))
}

func (c *Client) CloseWindow(ctx context.Context, k api.WindowKind) error {
	return c.do(ctx, remove("/v1", windowPath(k)))
}

func (c *Client) EnrolmentTokens(ctx context.Context) ([]api.EnrolmentToken, error) {
	return items[api.EnrolmentToken](ctx, c, get("/v1/enrolment-tokens"))
}

func (c *Client) IssueEnrolmentToken(ctx context.Context, n api.NewEnrolmentToken) (api.IssuedEnrolmentToken, error) {
	return fetch[api.IssuedEnrolmentToken](ctx, c, post(n, "/v1/enrolment-tokens"))
}

func (c *Client) RevokeEnrolmentToken(ctx context.Context, id string) error {
	return c.do(ctx, remove("/v1/enrolment-tokens", id))
}

// Enrol is not tried again by itself: whoever calls it repeats it with the same
// nonce when the answer is lost.
func (c *Client) Enrol(ctx context.Context, r api.EnrolRequest) (api.EnrolReply, error) {
	return fetch[api.EnrolReply](ctx, c, post(r, "/v1/agent/enrol"))
}
