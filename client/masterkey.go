package client

import (
	"context"
	"io"

	"muster.internal/api"
)

func (c *Client) MasterKey(ctx context.Context) (api.MasterKeyStatus, error) {
	return fetch[api.MasterKeyStatus](ctx, c, get("/v1/master-key"))
}

func (c *Client) AllowKeyHolder(ctx context.Context, nodeID string) (api.MasterKeyStatus, error) {
	return fetch[api.MasterKeyStatus](ctx, c, postOnce(nil, "/v1/nodes", nodeID, "allow-master-key"))
}

func (c *Client) DenyKeyHolder(ctx context.Context, nodeID string) (api.MasterKeyStatus, error) {
	return fetch[api.MasterKeyStatus](ctx, c, postOnce(nil, "/v1/nodes", nodeID, "deny-master-key"))
}

func (c *Client) RotateMasterKey(ctx context.Context) (api.MasterKeyStatus, error) {
	return fetch[api.MasterKeyStatus](ctx, c, postOnce(nil, "/v1/master-key/rotate"))
}

func (c *Client) LinkReplica(ctx context.Context, r api.ReplicaRequest) (api.ReplicaSetup, error) {
	return fetch[api.ReplicaSetup](ctx, c, post(r, "/v1/link/replica").withCertificate())
}

func (c *Client) LinkReplicaProgram(ctx context.Context) (io.ReadCloser, error) {
	return c.download(ctx, get("/v1/link/replica/program").withCertificate())
}
