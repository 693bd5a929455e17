package client

import (
	"context"
	"encoding/json"
	"fmt"

	"muster.internal/api"
)

// OpenSerialConsole implements [api.SerialConsoleService].
func (c *Client) OpenSerialConsole(ctx context.Context, machine string, r api.SerialConsoleRequest, f func(api.SerialOutput) error) error {
	return c.openConsole(ctx, api.OpOpenSerialConsole, machine, r, f)
}

// OpenGuestConsole implements [api.SerialConsoleService].
func (c *Client) OpenGuestConsole(ctx context.Context, placementID string, r api.SerialConsoleRequest, f func(api.SerialOutput) error) error {
	return c.openConsole(ctx, api.OpOpenGuestConsole, placementID, r, f)
}

func (c *Client) openConsole(ctx context.Context, o *api.Operation, id string, r api.SerialConsoleRequest, f func(api.SerialOutput) error) error {
	k := newCall(o).withPath("id", id).withQuery("take_over", r.TakeOver)
	return c.stream(ctx, k, func(kind, _ string, data []byte) error {
		if kind != "output" {
			return nil
		}
		var out api.SerialOutput
		if err := json.Unmarshal(data, &out); err != nil {
			return fmt.Errorf("cannot decode the serial console's output: %w", err)
		}
		return f(out)
	})
}
