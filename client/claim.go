package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Claims(ctx context.Context, f api.ClaimFilter) (api.Page[api.Claim], error) {
	return fetch[api.Page[api.Claim]](ctx, c, get("/v1/claims").withFilter(f))
}

func (c *Client) Claim(ctx context.Context, id string, w api.ClaimWait) (api.Claim, error) {
	return fetch[api.Claim](ctx, c, get("/v1/claims", id).withQuery(map[string]string{"unless": string(w.Unless)}).withWait(w.Wait))
}

func (c *Client) AddClaim(ctx context.Context, n api.CreateClaimRequest) (api.Claim, error) {
	return fetch[api.Claim](ctx, c, postOnce(n, "/v1/claims"))
}

func (c *Client) RenewClaim(ctx context.Context, id string, r api.ClaimRenewal) (api.Claim, error) {
	return fetch[api.Claim](ctx, c, postOnce(r, "/v1/claims", id, "renew"))
}

func (c *Client) ReleaseClaim(ctx context.Context, id string) (api.Claim, error) {
	return fetch[api.Claim](ctx, c, postOnce(nil, "/v1/claims", id, "release"))
}

func (c *Client) BreakClaim(ctx context.Context, id string, b api.ClaimBreak) (api.Claim, error) {
	return fetch[api.Claim](ctx, c, postOnce(b, "/v1/claims", id, "break"))
}
