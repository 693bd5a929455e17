package control

import (
	"context"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

// grantTimeout limits one attempt to create or revoke a node's database credential.
const grantTimeout = 15 * time.Second

func (s session) AddProvider(ctx context.Context, n api.AddProviderRequest) (api.Provider, error) {
	return s.store.AddProvider(ctx, s.now(), s.by, n)
}

func (s session) Providers(ctx context.Context) ([]api.Provider, error) {
	return s.store.Providers(ctx)
}

func (s session) SetProviderRoles(ctx context.Context, name string, r api.ProviderRoles) (api.Provider, error) {
	return s.store.SetProviderRoles(ctx, s.now(), s.by, name, r)
}

func (s session) RemoveProvider(ctx context.Context, name string) error {
	return s.store.RemoveProvider(ctx, s.now(), s.by, name)
}

func (s session) GrantNode(ctx context.Context, nodeID string, n api.CreateGrantRequest) (api.Grant, error) {
	return s.store.GrantNode(ctx, s.now(), s.by, nodeID, n)
}

func (s session) NodeGrants(ctx context.Context, nodeID string) ([]api.Grant, error) {
	return s.store.NodeGrants(ctx, nodeID)
}

func (s session) RevokeGrant(ctx context.Context, nodeID, provider string, confirm ...string) (api.Grant, error) {
	in, _, err := s.readInput(ctx, false)
	if err != nil {
		return api.Grant{}, err
	}
	return s.store.RevokeGrant(ctx, s.now(), s.by, nodeID, provider, store.Override{Impacts: planner.RevocationImpacts(in, nodeID, provider), Confirm: confirm})
}

// ProcessGrants creates and revokes the database credentials (grants) that are due.
// Providers are handled in parallel, so an unresponsive one does not block the others.
// Several replicas may call it at once.
func (c *Control) ProcessGrants(ctx context.Context) error {
	due, err := c.store.GrantsDue(ctx, c.now())
	if err != nil {
		return err
	}
	at := map[string][]delivery.GrantWork{}
	for _, w := range due {
		at[w.Provider] = append(at[w.Provider], w)
	}
	var all sync.WaitGroup
	for _, works := range at {
		all.Go(func() {
			for _, w := range works {
				failure := c.processGrant(ctx, w)
				if ctx.Err() != nil {
					return
				}
				if err := c.store.RecordGrantResult(ctx, c.now(), w, failure); err != nil {
					c.log.Warn("cannot record the result of creating or revoking a database credential; will retry", "provider", w.Provider, "role", w.Name, "error", err)
				}
				if failure != nil {
					return // this provider's remaining grants wait for the next tick
				}
			}
		})
	}
	all.Wait()
	return nil
}

func (c *Control) processGrant(ctx context.Context, w delivery.GrantWork) error {
	ctx, cancel := context.WithTimeout(ctx, grantTimeout)
	defer cancel()
	p, err := c.cfg.Provider(w.Kind, w.URL)
	if err != nil {
		return err
	}
	r := provider.Role{Name: w.Name, MemberOf: w.MemberOf, Password: w.Password}
	if w.State == api.GrantRevoking {
		return p.Revoke(ctx, r)
	}
	return p.Create(ctx, r, func(ctx context.Context) error { return c.store.CheckGrantPending(ctx, w) })
}
