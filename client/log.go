package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
)

func (c *Client) NodeLogs(ctx context.Context, nodeID string, q api.LogQuery, f func(api.LogBatch) error) error {
	return c.streamLogs(ctx, get("/v1/nodes", nodeID, "logs"), q, f)
}

func (c *Client) PlacementLogs(ctx context.Context, placementID string, q api.LogQuery, f func(api.LogBatch) error) error {
	return c.streamLogs(ctx, get("/v1/placements", placementID, "logs"), q, f)
}

var errLogComplete = errors.New("the log is complete")

func (c *Client) streamLogs(ctx context.Context, k call, q api.LogQuery, f func(api.LogBatch) error) error {
	k = k.withQuery(map[string]string{"tail": formatInt(q.Tail)})
	for name, value := range map[string]string{"unit": q.Unit, "container": q.Container} {
		if value != "" { // withQuery would omit the name "0"
			k.query.Set(name, value)
		}
	}
	if !q.Since.IsZero() {
		k.query.Set("since", q.Since.UTC().Format(time.RFC3339Nano))
	}
	if q.Follow {
		k.query.Set("follow", "true")
	}
	err := c.stream(ctx, k, func(kind, _ string, data []byte) error {
		switch kind {
		case "complete":
			return errLogComplete
		case "lines":
			var b api.LogBatch
			if err := json.Unmarshal(data, &b); err != nil {
				return fmt.Errorf("cannot decode log lines: %w", err)
			}
			return f(b)
		}
		return nil
	})
	if errors.Is(err, errLogComplete) {
		return nil
	}
	return err
}

func (c *Client) LinkLogs(ctx context.Context, u api.LogUpload) (api.LogReceipt, error) {
	return fetch[api.LogReceipt](ctx, c, post(u, "/v1/link/logs").withCertificate())
}
