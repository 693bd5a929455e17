package client

import (
	"context"

	"muster.internal/api"
)

// Window implements [api.EnrollmentService].
func (c *Client) Window(ctx context.Context, k api.WindowKind) (api.Window, error) {
	return fetch[api.Window](ctx, c, windowCall(api.OpEnrollmentWindow, k))
}

// OpenWindow implements [api.EnrollmentService].
func (c *Client) OpenWindow(ctx context.Context, k api.WindowKind, n api.OpenWindowRequest) (api.Window, error) {
	return fetch[api.Window](ctx, c, windowCall(api.OpOpenEnrollmentWindow, k).withBody(n))
}

// CloseWindow implements [api.EnrollmentService].
func (c *Client) CloseWindow(ctx context.Context, k api.WindowKind) error {
	return c.do(ctx, windowCall(api.OpCloseEnrollmentWindow, k))
}

// windowCall returns a call of o for the window of the given kind. The operations of the kinds
// differ only in their paths.
func windowCall(o *api.Operation, kind api.WindowKind) call {
	k := newCall(o)
	k.path = "/v1/{kind}-window"
	return k.withPath("kind", kind)
}
