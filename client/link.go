package client

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// LinkCertificate authenticates with the client's token (the agent key) or, if there is
// none, with its certificate.
func (c *Client) LinkCertificate(ctx context.Context, r api.CertificateRequest) (api.Certificate, error) {
	return fetch[api.Certificate](ctx, c, post(r, "/v1/link/certificate"))
}

func (c *Client) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	k := post(p, "/v1/link/next").withCertificate()
	if !p.Busy {
		k.wait = api.MaxLinkWait
	}
	return fetch[api.LinkResponse](ctx, c, k)
}

func (c *Client) SetLinkDigests(ctx context.Context, d api.DeclarationDigests) error {
	return c.do(ctx, put(d, "/v1/link/digests").withCertificate())
}

func (c *Client) LinkKey(ctx context.Context) (api.LinkKey, error) {
	return fetch[api.LinkKey](ctx, c, post(nil, "/v1/link/key").withCertificate())
}

func (c *Client) LinkReport(ctx context.Context, r resource.Report) error {
	return c.do(ctx, post(r, "/v1/link/report").withCertificate())
}

func (c *Client) LinkHardware(ctx context.Context, h api.Hardware) error {
	return c.do(ctx, put(h, "/v1/link/hardware"))
}

func (c *Client) LinkProfile(ctx context.Context, p api.Profile) error {
	return c.do(ctx, put(p, "/v1/link/profile").withCertificate())
}

// ownedList is the wire format of the agent's managed resources.
type ownedList struct {
	Owned []resource.Owned `json:"owned"`
}

func (c *Client) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	if owned == nil {
		owned = []resource.Owned{}
	}
	return c.do(ctx, put(ownedList{owned}, "/v1/link/owned").withCertificate())
}

func (c *Client) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	l, err := fetch[ownedList](ctx, c, get("/v1/link/owned").withCertificate())
	return l.Owned, err
}

func (c *Client) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	if all == nil {
		all = []api.PlacementHealth{}
	}
	return c.do(ctx, put(map[string][]api.PlacementHealth{"health": all}, "/v1/link/health").withCertificate())
}
