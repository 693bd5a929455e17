package client

import (
	"context"

	"muster.internal/api"
)

// Login exchanges a password for a token. Pass the token to WithToken.
func (c *Client) Login(ctx context.Context, l api.Login) (api.Token, error) {
	k := post(l, "/v1/login")
	k.repeatable = true // a token whose response was lost is never used
	return fetch[api.Token](ctx, c, k)
}

func (c *Client) CurrentOperator(ctx context.Context) (api.Operator, error) {
	return fetch[api.Operator](ctx, c, get("/v1/session"))
}

func (c *Client) Logout(ctx context.Context) error { return c.do(ctx, remove("/v1/session")) }

func (c *Client) Operators(ctx context.Context) ([]api.Operator, error) {
	return fetchList[api.Operator](ctx, c, get("/v1/operators"))
}

func (c *Client) CreateOperator(ctx context.Context, n api.CreateOperatorRequest) (api.Operator, error) {
	return fetch[api.Operator](ctx, c, postOnce(n, "/v1/operators"))
}

func (c *Client) ChangeOperator(ctx context.Context, name string, o api.OperatorChange) (api.Operator, error) {
	return fetch[api.Operator](ctx, c, patch(o, "/v1/operators", name))
}

func (c *Client) RemoveOperator(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/operators", name))
}

func (c *Client) ChangePassword(ctx context.Context, p api.PasswordChange) error {
	return c.do(ctx, post(p, "/v1/password"))
}
