package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Disks(ctx context.Context, f api.DiskFilter) (api.Page[api.NodeDisk], error) {
	return fetch[api.Page[api.NodeDisk]](ctx, c, get("/v1/disks").withFilter(f))
}

func (c *Client) UnadoptedDisks(ctx context.Context, f api.UnadoptedDiskFilter) (api.Page[api.UnadoptedDisk], error) {
	return fetch[api.Page[api.UnadoptedDisk]](ctx, c, get("/v1/inventory/disks").withFilter(f))
}

func (c *Client) AdoptDisk(ctx context.Context, nodeID string, a api.AdoptDiskRequest) (api.AdoptedDisk, error) {
	return fetch[api.AdoptedDisk](ctx, c, postOnce(a, "/v1/nodes", nodeID, "disks"))
}

// TransitionDisk applies a disk event. In the URL, remove_disk is written
// "graceful-remove" and keep_disk "keep".
func (c *Client) TransitionDisk(ctx context.Context, diskID string, e api.Event) (api.NodeDisk, error) {
	verb := map[api.Event]string{"remove_disk": "graceful-remove", "keep_disk": "keep"}[e]
	if verb == "" {
		verb = eventSegment(e)
	}
	return fetch[api.NodeDisk](ctx, c, postOnce(nil, "/v1/disks", diskID, verb))
}

func (c *Client) ExpungeDisk(ctx context.Context, diskID string, x api.ExpungeRequest) (api.NodeDisk, error) {
	return fetch[api.NodeDisk](ctx, c, postOnce(x, "/v1/disks", diskID, "expunge"))
}

func (c *Client) ReplaceDisk(ctx context.Context, diskID string, r api.ReplaceDiskRequest) (api.NodeDisk, error) {
	return fetch[api.NodeDisk](ctx, c, postOnce(r, "/v1/disks", diskID, "replace"))
}

func (c *Client) LabelDisk(ctx context.Context, diskID string, l api.LabelChange) (api.NodeDisk, error) {
	return fetch[api.NodeDisk](ctx, c, patch(l, "/v1/disks", diskID, "labels"))
}

func (c *Client) LabelDisks(ctx context.Context, l api.BulkLabelChange) ([]api.NodeDisk, error) {
	return fetchList[api.NodeDisk](ctx, c, patch(l, "/v1/disk-labels"))
}
