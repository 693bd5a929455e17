package client

import (
	"context"
	"time"

	"muster.internal/api"
)

func (c *Client) Register(ctx context.Context, r api.RegisterRequest) (api.RegisterReply, error) {
	return fetch[api.RegisterReply](ctx, c, post(r, "/v1/agent/register"))
}

// RegisterStatus is not tried again once it was sent: the answer may have held
// the key, which is delivered once.
func (c *Client) RegisterStatus(ctx context.Context, pollToken string, wait time.Duration) (api.RegisterStatus, error) {
	k := get("/v1/agent/register/status").with(map[string]string{"poll_token": pollToken}).waiting(wait)
	k.once = true
	return fetch[api.RegisterStatus](ctx, c, k)
}

func (c *Client) Refresh(ctx context.Context, r api.RefreshRequest) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, post(r, "/v1/agent/refresh"))
}

func (c *Client) Heartbeat(ctx context.Context, h api.Heartbeat) (api.HeartbeatReply, error) {
	return fetch[api.HeartbeatReply](ctx, c, post(h, "/v1/agent/heartbeat"))
}

// Enroll is not tried again by itself: whoever calls it repeats it with the same
// nonce when the answer is lost.
func (c *Client) Enroll(ctx context.Context, r api.EnrollRequest) (api.EnrollReply, error) {
	return fetch[api.EnrollReply](ctx, c, post(r, "/v1/agent/enrol"))
}
