package client

import (
	"context"

	"muster.internal/api"
)

var _ api.SSOService = (*Client)(nil)

func (c *Client) LoginMethods(ctx context.Context) (api.LoginMethods, error) {
	return fetch[api.LoginMethods](ctx, c, get("/v1/login/methods"))
}

func (c *Client) StartSSOLogin(ctx context.Context, r api.StartSSORequest) (api.SSOLogin, error) {
	return fetch[api.SSOLogin](ctx, c, post(r, "/v1/login/sso/start"))
}

func (c *Client) FinishSSOLogin(ctx context.Context, r api.FinishSSORequest) (api.SSOResult, error) {
	return fetch[api.SSOResult](ctx, c, post(r, "/v1/login/sso/finish"))
}
