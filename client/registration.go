package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Registrations(ctx context.Context, f api.RegistrationFilter) (api.Page[api.Registration], error) {
	return fetch[api.Page[api.Registration]](ctx, c, get("/v1/registrations").withFilter(f))
}

func (c *Client) Registration(ctx context.Context, serverUUID string) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, get("/v1/registrations", serverUUID))
}

func (c *Client) RegistrationHistory(ctx context.Context, serverUUID string) ([]api.Period, error) {
	return fetchList[api.Period](ctx, c, get("/v1/registrations", serverUUID, "history"))
}

func (c *Client) ApproveCode(ctx context.Context, code string) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, postOnce(map[string]string{"code": code}, "/v1/claim-codes/approve"))
}

func (c *Client) ApproveMachine(ctx context.Context, serverUUID, code string) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, postOnce(map[string]string{"code": code}, "/v1/registrations", serverUUID, "approve"))
}

func (c *Client) TransitionRegistration(ctx context.Context, serverUUID string, e api.Event) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, postOnce(nil, "/v1/registrations", serverUUID, eventSegment(e)))
}

func (c *Client) DeleteRegistration(ctx context.Context, serverUUID string) error {
	return c.do(ctx, remove("/v1/registrations", serverUUID))
}
