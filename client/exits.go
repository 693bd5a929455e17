package client

import (
	"context"
	"net/http"

	"muster.internal/api"
)

func put(in any, path ...string) call { return call{method: http.MethodPut, path: join(path), in: in} }
func patch(in any, path ...string) call {
	return call{method: http.MethodPatch, path: join(path), in: in}
}

func (c *Client) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, get("/v1/nodes", nodeID))
}

func (c *Client) TransitionNode(ctx context.Context, nodeID string, e api.Event) (api.Node, error) {
	return fetch[api.Node](ctx, c, post(nil, "/v1/nodes", nodeID, dashed(e)))
}

func (c *Client) RemoveNode(ctx context.Context, nodeID string, r api.RemoveNodeRequest) (api.Node, error) {
	return fetch[api.Node](ctx, c, put(r, "/v1/nodes", nodeID, "removal"))
}

func (c *Client) ExpungeNode(ctx context.Context, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, post(x, "/v1/nodes", nodeID, "expunge"))
}

func (c *Client) AcknowledgeForeign(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	return fetch[api.NodeDetail](ctx, c, post(nil, "/v1/nodes", nodeID, "acknowledge-foreign"))
}

// TransitionDisk spells the disk's events as its routes do: graceful-remove and keep.
func (c *Client) TransitionDisk(ctx context.Context, diskID string, e api.Event) (api.NodeDisk, error) {
	verb := map[api.Event]string{"remove_disk": "graceful-remove", "keep_disk": "keep"}[e]
	if verb == "" {
		verb = dashed(e)
	}
	return fetch[api.NodeDisk](ctx, c, post(nil, "/v1/disks", diskID, verb))
}

func (c *Client) ExpungeDisk(ctx context.Context, diskID string, x api.ExpungeRequest) (api.NodeDisk, error) {
	return fetch[api.NodeDisk](ctx, c, post(x, "/v1/disks", diskID, "expunge"))
}

func (c *Client) ReplaceDisk(ctx context.Context, diskID string, r api.ReplaceDiskRequest) (api.NodeDisk, error) {
	return fetch[api.NodeDisk](ctx, c, post(r, "/v1/disks", diskID, "replace"))
}

func (c *Client) SetRootPassword(ctx context.Context, serverUUID string, p api.RootPassword) (api.RootPasswordSet, error) {
	return fetch[api.RootPasswordSet](ctx, c, put(p, "/v1/registrations", serverUUID, "root-password"))
}

func (c *Client) ClearRootPassword(ctx context.Context, serverUUID string) error {
	return c.do(ctx, remove("/v1/registrations", serverUUID, "root-password"))
}

func (c *Client) TakeRootPassword(ctx context.Context, mac string, q api.BootSecretRequest) (api.BootSecret, error) {
	return fetch[api.BootSecret](ctx, c, post(q, "/v1/booter/boot-records", mac, "root-password"))
}

func (c *Client) RotateKey(ctx context.Context, id string, r api.KeyRotation) (api.CreatedKey, error) {
	return fetch[api.CreatedKey](ctx, c, post(r, "/v1/keys", id, "rotate"))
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
