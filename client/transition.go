package client

import (
	"cmp"
	"context"
	"strings"

	"muster.internal/api"
)

// TransitionRegistration implements [api.RegistrationService].
func (c *Client) TransitionRegistration(ctx context.Context, serverUUID string, e api.Event) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, eventCall(api.OpTransitionRegistration, e).withPath("uuid", serverUUID))
}

// TransitionMachine implements [api.MachineService].
func (c *Client) TransitionMachine(ctx context.Context, id string, e api.Event) (api.Machine, error) {
	return fetch[api.Machine](ctx, c, eventCall(api.OpTransitionMachine, e).withPath("id", id))
}

// TransitionBootRecord implements [api.BootRecordService].
func (c *Client) TransitionBootRecord(ctx context.Context, mac string, e api.Event) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, eventCall(api.OpTransitionBootRecord, e).withPath("mac", mac))
}

// TransitionNode implements [api.NodeService].
func (c *Client) TransitionNode(ctx context.Context, nodeID string, e api.Event) (api.Node, error) {
	return fetch[api.Node](ctx, c, eventCall(api.OpTransitionNode, e).withPath("id", nodeID))
}

// TransitionDisk applies a disk event. In the URL, remove_disk is written
// "graceful-remove" and keep_disk "keep".
func (c *Client) TransitionDisk(ctx context.Context, diskID string, e api.Event) (api.NodeDisk, error) {
	verbs := map[api.Event]api.Event{"remove_disk": "graceful-remove", "keep_disk": "keep"}
	return fetch[api.NodeDisk](ctx, c, eventCall(api.OpTransitionDisk, cmp.Or(verbs[e], e)).withPath("id", diskID))
}

// eventCall returns a call of o with the event in its path, where hyphens replace underscores.
func eventCall(o *api.Operation, e api.Event) call {
	return newCall(o).withPath("event", strings.ReplaceAll(string(e), "_", "-"))
}
