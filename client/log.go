package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"muster.internal/api"
)

// NodeLogs implements [api.LogService].
func (c *Client) NodeLogs(ctx context.Context, nodeID string, q api.LogQuery, f func(api.LogBatch) error) error {
	return c.streamLogs(ctx, newCall(api.OpNodeLogs).withPath("id", nodeID), q, f)
}

// PlacementLogs implements [api.LogService].
func (c *Client) PlacementLogs(ctx context.Context, placementID string, q api.LogQuery, f func(api.LogBatch) error) error {
	return c.streamLogs(ctx, newCall(api.OpPlacementLogs).withPath("id", placementID), q, f)
}

// errLogComplete stops the stream when the server reports the end of the log.
var errLogComplete = errors.New("the log is complete")

// streamLogs passes each batch of log lines to f, and returns nil once the log is complete.
func (c *Client) streamLogs(ctx context.Context, k call, q api.LogQuery, f func(api.LogBatch) error) error {
	k = k.withQuery("unit", q.Unit).withQuery("container", q.Container).
		withQuery("since", q.Since).withQuery("tail", q.Tail).withQuery("follow", q.Follow).withQuery("previous_boot", q.PreviousBoot)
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
