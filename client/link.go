package client

import (
	"context"
	"io"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// LinkNext implements [api.LinkService].
func (c *Client) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	k := newCall(api.OpLinkNext).withBody(p)
	if !p.Busy { // the server answers a busy agent at once, and may hold any other poll open
		k.wait = api.MaxLinkWait
	}
	return fetch[api.LinkResponse](ctx, c, k)
}

// ownedList is the wire format of the agent's managed resources.
type ownedList struct {
	Owned []resource.Owned `json:"owned"`
}

// SetLinkOwned implements [api.LinkService].
func (c *Client) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	if owned == nil {
		owned = []resource.Owned{}
	}
	return c.do(ctx, newCall(api.OpSetLinkOwned).withBody(ownedList{owned}))
}

// LinkOwned implements [api.LinkService].
func (c *Client) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	l, err := fetch[ownedList](ctx, c, newCall(api.OpLinkOwned))
	return l.Owned, err
}

// SetLinkHealth implements [api.LinkService].
func (c *Client) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	if all == nil {
		all = []api.PlacementHealth{}
	}
	return c.do(ctx, newCall(api.OpSetLinkHealth).withBody(map[string]any{"health": all}))
}

// LinkPackage implements [api.LinkService].
func (c *Client) LinkPackage(ctx context.Context, ref api.PackageRef) (api.SignedPackage, error) {
	return fetch[api.SignedPackage](ctx, c, packageCall(api.OpLinkPackage, ref))
}

// LinkPackageFile implements [api.LinkService].
func (c *Client) LinkPackageFile(ctx context.Context, ref api.PackageRef) (io.ReadCloser, error) {
	return c.download(ctx, packageCall(api.OpLinkPackageFile, ref))
}

func packageCall(o *api.Operation, ref api.PackageRef) call {
	return newCall(o).withPath("version", ref.Version).withPath("arch", ref.Arch).withPath("format", ref.Format)
}

// LinkReplicaProgram implements [api.ReplicaLinkService].
func (c *Client) LinkReplicaProgram(ctx context.Context) (io.ReadCloser, error) {
	return c.download(ctx, newCall(api.OpLinkReplicaProgram))
}
