package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) BootRecords(ctx context.Context, f api.BootFilter) (api.Page[api.BootRecord], error) {
	return fetch[api.Page[api.BootRecord]](ctx, c, get("/v1/boot-records").withFilter(f))
}

func (c *Client) BootRecord(ctx context.Context, mac string) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, get("/v1/boot-records", mac))
}

func (c *Client) SetBootRecord(ctx context.Context, mac string, b api.BootChange) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, patch(b, "/v1/boot-records", mac))
}

func (c *Client) TransitionBootRecord(ctx context.Context, mac string, e api.Event) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, postOnce(nil, "/v1/boot-records", mac, eventSegment(e)))
}

func (c *Client) ExplainBoot(ctx context.Context, mac string) (api.BootExplanation, error) {
	return fetch[api.BootExplanation](ctx, c, get("/v1/boot-records", mac, "explain"))
}
