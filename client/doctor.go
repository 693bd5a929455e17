package client

import (
	"context"
	"io"

	"muster.internal/api"
)

func (c *Client) Diagnose(ctx context.Context) (api.Diagnosis, error) {
	return fetch[api.Diagnosis](ctx, c, get("/v1/diagnosis"))
}

// Ready returns the reason why the control plane cannot handle requests, or nil. It needs no
// credentials, and makes only one attempt.
func (c *Client) Ready(ctx context.Context) error {
	k := get("/readyz")
	k.noRetry = true
	return c.do(ctx, k)
}

// Metrics returns the answering replica's metrics in the Prometheus text format.
func (c *Client) Metrics(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	resp, err := c.send(ctx, get("/metrics"), nil, 0)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	return io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
}
