package client

import (
	"context"
	"encoding/json"
	"fmt"

	"muster.internal/api"
)

func (c *Client) OpenSerialConsole(ctx context.Context, machine string, r api.SerialConsoleRequest, f func(api.SerialOutput) error) error {
	k := post(nil, "/v1/power", machine, "console")
	if r.TakeOver {
		k = k.withQuery(map[string]string{"take_over": "true"})
	}
	return c.stream(ctx, k, func(kind, _ string, data []byte) error {
		if kind != "output" {
			return nil
		}
		var out api.SerialOutput
		if err := json.Unmarshal(data, &out); err != nil {
			return fmt.Errorf("cannot decode the console's output: %w", err)
		}
		return f(out)
	})
}

func (c *Client) SendSerialInput(ctx context.Context, sessionID string, in api.SerialInput) error {
	k := post(in, "/v1/consoles", sessionID, "input")
	k.repeatable = true
	return c.do(ctx, k)
}
