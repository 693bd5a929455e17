package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) QuorumStatus(ctx context.Context, f api.QuorumFilter) (api.QuorumStatus, error) {
	return fetch[api.QuorumStatus](ctx, c, get("/v1/quorums").withQuery(map[string]string{"name": f.Name}))
}

func (c *Client) SetQuorumPolicy(ctx context.Context, change api.QuorumPolicyChange) (api.QuorumPolicy, error) {
	return fetch[api.QuorumPolicy](ctx, c, patch(change, "/v1/quorum-policy"))
}

func (c *Client) RotateQuorum(ctx context.Context, name string, r api.RotateQuorumRequest) (api.Quorum, error) {
	return fetch[api.Quorum](ctx, c, postOnce(r, "/v1/quorums", name, "rotate"))
}

func (c *Client) AbortQuorumEpoch(ctx context.Context, name string, r api.AbortEpochRequest) (api.Quorum, error) {
	return fetch[api.Quorum](ctx, c, postOnce(r, "/v1/quorums", name, "abort"))
}

func (c *Client) QuorumCertificate(ctx context.Context, name string) (api.QuorumCertificate, error) {
	return fetch[api.QuorumCertificate](ctx, c, get("/v1/quorums", name, "certificate"))
}

func (c *Client) LinkQuorum(ctx context.Context, r api.QuorumReport) (api.QuorumAssignment, error) {
	return fetch[api.QuorumAssignment](ctx, c, put(r, "/v1/link/quorum").withCertificate())
}
