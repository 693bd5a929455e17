package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) ReportTraces(ctx context.Context, booter string, ts []api.BootTrace) error {
	in := struct {
		Booter string          `json:"booter"`
		Traces []api.BootTrace `json:"traces"`
	}{booter, ts}
	return c.do(ctx, post(in, "/v1/booter/traces"))
}

func (c *Client) ExplainBoot(ctx context.Context, mac string) (api.BootExplanation, error) {
	return fetch[api.BootExplanation](ctx, c, get("/v1/boot-records", mac, "explain"))
}
