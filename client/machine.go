package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Machines(ctx context.Context, f api.MachineFilter) (api.Page[api.Machine], error) {
	return fetch[api.Page[api.Machine]](ctx, c, get("/v1/machines").withFilter(f))
}

func (c *Client) Machine(ctx context.Context, id string) (api.Machine, error) {
	return fetch[api.Machine](ctx, c, get("/v1/machines", id))
}

func (c *Client) TransitionMachine(ctx context.Context, id string, e api.Event) (api.Machine, error) {
	return fetch[api.Machine](ctx, c, postOnce(nil, "/v1/machines", id, eventSegment(e)))
}

func (c *Client) SharedIdentities(ctx context.Context, f api.SharedIdentityFilter) (api.Page[api.SharedIdentity], error) {
	return fetch[api.Page[api.SharedIdentity]](ctx, c, get("/v1/shared-identities").withFilter(f))
}

func (c *Client) AddSharedIdentity(ctx context.Context, s api.SharedIdentity) (api.SharedIdentity, error) {
	return fetch[api.SharedIdentity](ctx, c, postOnce(s, "/v1/shared-identities"))
}

func (c *Client) RemoveSharedIdentity(ctx context.Context, kind api.SharedKind, value string) error {
	return c.do(ctx, remove("/v1/shared-identities", string(kind), value))
}

func (c *Client) NoteMachine(ctx context.Context, machineID string, n api.Note) (api.Machine, error) {
	return fetch[api.Machine](ctx, c, put(n, "/v1/machines", machineID, "note"))
}
