package client

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func (c *Client) Declare(ctx context.Context, nodeID string, d resource.Declaration) (api.NodeDeclaration, error) {
	return fetch[api.NodeDeclaration](ctx, c, put(d, "/v1/nodes", nodeID, "declaration"))
}

func (c *Client) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	return fetch[api.NodeDeclaration](ctx, c, get("/v1/nodes", nodeID, "declaration"))
}

func (c *Client) ResolveConflict(ctx context.Context, nodeID string, r api.ConflictResolution) (api.NodeDeclaration, error) {
	return fetch[api.NodeDeclaration](ctx, c, post(r, "/v1/nodes", nodeID, "resolve"))
}

func (c *Client) NodeBriefing(ctx context.Context, nodeID string) (resource.Briefing, error) {
	return fetch[resource.Briefing](ctx, c, get("/v1/nodes", nodeID, "briefing"))
}

func (c *Client) SendCommand(ctx context.Context, nodeID string, kind api.CommandKind) (api.NodeCommand, error) {
	return fetch[api.NodeCommand](ctx, c, post(map[string]api.CommandKind{"verb": kind}, "/v1/nodes", nodeID, "orders"))
}

func (c *Client) NodeReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	return fetch[api.NodeReport](ctx, c, get("/v1/nodes", nodeID, "report"))
}

func (c *Client) NodeOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	return fetch[api.NodeOwned](ctx, c, get("/v1/nodes", nodeID, "owned"))
}

func (c *Client) NodeProfile(ctx context.Context, nodeID string) (api.NodeProfile, error) {
	return fetch[api.NodeProfile](ctx, c, get("/v1/nodes", nodeID, "profile"))
}

func (c *Client) NodeHealth(ctx context.Context, nodeID string) (api.NodeHealth, error) {
	return fetch[api.NodeHealth](ctx, c, get("/v1/nodes", nodeID, "health"))
}

func (c *Client) AddProvider(ctx context.Context, n api.AddProviderRequest) (api.Provider, error) {
	return fetch[api.Provider](ctx, c, post(n, "/v1/providers"))
}

func (c *Client) Providers(ctx context.Context) ([]api.Provider, error) {
	return fetch[[]api.Provider](ctx, c, get("/v1/providers"))
}

func (c *Client) RemoveProvider(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/providers", name))
}

func (c *Client) GrantNode(ctx context.Context, nodeID string, n api.CreateGrantRequest) (api.Grant, error) {
	return fetch[api.Grant](ctx, c, post(n, "/v1/nodes", nodeID, "grants"))
}

func (c *Client) NodeGrants(ctx context.Context, nodeID string) ([]api.Grant, error) {
	return fetch[[]api.Grant](ctx, c, get("/v1/nodes", nodeID, "grants"))
}

func (c *Client) RevokeGrant(ctx context.Context, nodeID, provider string) (api.Grant, error) {
	return fetch[api.Grant](ctx, c, remove("/v1/nodes", nodeID, "grants", provider))
}

// LinkCertificate takes the token, which is the agent key, or without one the
// client's certificate.
func (c *Client) LinkCertificate(ctx context.Context, r api.CertificateRequest) (api.Certificate, error) {
	return fetch[api.Certificate](ctx, c, post(r, "/v1/link/certificate"))
}

// byPair makes a call that the client's certificate speaks for.
func (k call) byPair() call {
	k.paired = true
	return k
}

func (c *Client) LinkNext(ctx context.Context, p api.LinkPoll) (api.LinkResponse, error) {
	k := post(p, "/v1/link/next").byPair()
	if !p.Busy {
		k.wait = api.MaxLinkWait
	}
	return fetch[api.LinkResponse](ctx, c, k)
}

func (c *Client) LinkKey(ctx context.Context) (api.LinkKey, error) {
	return fetch[api.LinkKey](ctx, c, post(nil, "/v1/link/key").byPair())
}

func (c *Client) LinkReport(ctx context.Context, r resource.Report) error {
	return c.do(ctx, post(r, "/v1/link/report").byPair())
}

func (c *Client) LinkHardware(ctx context.Context, h api.Hardware) error {
	return c.do(ctx, put(h, "/v1/link/hardware"))
}

func (c *Client) LinkProfile(ctx context.Context, p api.Profile) error {
	return c.do(ctx, put(p, "/v1/link/profile").byPair())
}

// ownedList is the mirror as it travels.
type ownedList struct {
	Owned []resource.Owned `json:"owned"`
}

func (c *Client) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	if owned == nil {
		owned = []resource.Owned{}
	}
	return c.do(ctx, put(ownedList{owned}, "/v1/link/owned").byPair())
}

func (c *Client) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	l, err := fetch[ownedList](ctx, c, get("/v1/link/owned").byPair())
	return l.Owned, err
}

func (c *Client) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	if all == nil {
		all = []api.PlacementHealth{}
	}
	return c.do(ctx, put(map[string][]api.PlacementHealth{"health": all}, "/v1/link/health").byPair())
}
