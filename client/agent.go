package client

import (
	"context"
	"time"

	"muster.internal/api"
)

func (c *Client) Register(ctx context.Context, r api.RegisterRequest) (api.RegisterReply, error) {
	return fetch[api.RegisterReply](ctx, c, post(r, "/v1/agent/register"))
}

// RegisterStatus polls for approval. It is not retried once the request was sent,
// because the lost response may have held the key, which is delivered only once.
func (c *Client) RegisterStatus(ctx context.Context, pollToken string, wait time.Duration) (api.RegisterStatus, error) {
	k := get("/v1/agent/register/status").withQuery(map[string]string{"poll_token": pollToken}).withWait(wait)
	k.noRetry = true
	return fetch[api.RegisterStatus](ctx, c, k)
}

func (c *Client) Refresh(ctx context.Context, r api.RefreshRequest) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, post(r, "/v1/agent/refresh"))
}

func (c *Client) Heartbeat(ctx context.Context, h api.Heartbeat) (api.HeartbeatReply, error) {
	return fetch[api.HeartbeatReply](ctx, c, post(h, "/v1/agent/heartbeat"))
}

// Enroll redeems an enrollment token. It does not retry after a lost response; the
// caller should retry with the same nonce.
func (c *Client) Enroll(ctx context.Context, r api.EnrollRequest) (api.EnrollReply, error) {
	return fetch[api.EnrollReply](ctx, c, post(r, "/v1/agent/enrol"))
}
