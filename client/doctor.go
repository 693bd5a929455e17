package client

import (
	"context"
	"io"

	"muster.internal/api"
)

// Ready returns the reason why the control plane cannot handle requests, or nil. It needs no
// credentials, and makes only one attempt.
func (c *Client) Ready(ctx context.Context) error {
	return c.do(ctx, newCall(api.OpReady))
}

// Metrics returns the answering replica's metrics in the Prometheus text format.
func (c *Client) Metrics(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	resp, err := c.send(ctx, newCall(api.OpMetrics), nil, 0)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	return io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
}
