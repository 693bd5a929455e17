package control

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

const (
	// providerCheckTimeout limits the check of a provider's credential.
	providerCheckTimeout = 20 * time.Second
	// grantBatchTime is how long a worker continues with grants before they are read again.
	grantBatchTime = 5 * time.Second
	// maxSampledGrants is how many live grants are looked for at a provider's new URL.
	maxSampledGrants = 10
)

func (c *Control) openProvider(kind api.ProviderKind, url string) (provider.Provider, error) {
	if c.cfg.Provider != nil {
		return c.cfg.Provider(kind, url)
	}
	return provider.New(kind, url, c.providerSender)
}

// checkProvider returns an error unless the credential in url can grant roles. If there are
// accounts, one of them must exist: at another server, every revocation would seem to succeed.
func (c *Control) checkProvider(ctx context.Context, kind api.ProviderKind, url string, roles, accounts []string) error {
	ctx, cancel := context.WithTimeout(ctx, providerCheckTimeout)
	defer cancel()
	p, err := c.openProvider(kind, url)
	if err == nil {
		err = p.Check(ctx, roles)
	}
	if err != nil || len(accounts) == 0 {
		return err
	}
	for _, name := range accounts[:min(len(accounts), maxSampledGrants)] {
		if exists, err := p.Exists(ctx, name); err != nil || exists {
			return err
		}
	}
	return fmt.Errorf("this server lacks the accounts of its live grants, such as %s; for another server, add a provider with another name", accounts[0])
}

func (s session) AddProvider(ctx context.Context, n api.AddProviderRequest) (api.Provider, error) {
	roles, accounts, err := s.store.PreviewProvider(ctx, n)
	if err != nil {
		return api.Provider{}, err
	}
	if err := s.checkProvider(ctx, n.Kind, n.URL, roles, accounts); err != nil {
		return api.Provider{}, api.Invalid("url", "cannot use provider %s: %v", n.Name, err)
	}
	return s.store.SaveProvider(ctx, s.now(), s.by, n)
}

func (s session) Providers(ctx context.Context) ([]api.Provider, error) {
	return s.store.Providers(ctx)
}

func (s session) SetProviderRoles(ctx context.Context, name string, r api.ProviderRoles) (api.Provider, error) {
	if err := r.Validate(); err != nil {
		return api.Provider{}, err
	}
	p, url, err := s.store.ProviderWithURL(ctx, name)
	if err != nil {
		return p, err
	}
	// Roles can be withdrawn while the provider is down.
	if added := slices.DeleteFunc(slices.Clone(r.Roles), func(role string) bool { return slices.Contains(p.Roles, role) }); len(added) > 0 {
		if err := s.checkProvider(ctx, p.Kind, url, added, nil); err != nil {
			return api.Provider{}, api.Invalid("roles", "cannot use provider %s: %v", name, err)
		}
	}
	return s.store.SaveProviderRoles(ctx, s.now(), s.by, name, r)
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
	return s.store.BeginRevocation(ctx, s.now(), s.by, nodeID, provider, store.Override{Impacts: planner.RevocationImpacts(in, []string{nodeID}, provider), Confirm: confirm})
}

// A grantQueue has one worker at a time. A provider that hangs therefore delays no other, and
// a creation never delays a revocation.
type grantQueue struct {
	provider string
	state    api.GrantState
}

// runGrants creates and revokes the grants that are due, until ctx ends. Several replicas may
// run it at once.
func (c *Control) runGrants(ctx context.Context) {
	var workers sync.WaitGroup
	defer workers.Wait()
	running := map[grantQueue]*atomic.Bool{}
	dispatch := c.unlessRecovering(func(ctx context.Context) error {
		maps.DeleteFunc(running, func(_ grantQueue, done *atomic.Bool) bool { return done.Load() })
		due, err := c.store.GrantsDue(ctx, c.now())
		batches := map[grantQueue][]grants.GrantWork{}
		for _, w := range due {
			if q := (grantQueue{w.Provider, w.State}); running[q] == nil {
				batches[q] = append(batches[q], w)
			}
		}
		for q, batch := range batches {
			done := new(atomic.Bool)
			running[q] = done
			workers.Go(func() {
				defer done.Store(true)
				c.processGrants(ctx, batch)
			})
		}
		return err
	})
	c.runEveryTick(ctx, func(ctx context.Context) error {
		// Also in recovery mode, so that the status shows the revocations that wait for its end.
		return errors.Join(c.store.RevokeIneligibleGrants(ctx, c.now()), dispatch(ctx))
	}, "cannot load pending credentials (grants); will retry")
}

func (c *Control) processGrants(ctx context.Context, batch []grants.GrantWork) {
	start := time.Now()
	for _, w := range batch {
		failure := c.processGrant(ctx, &w)
		if ctx.Err() != nil {
			return
		}
		if err := c.store.RecordGrantResult(ctx, c.now(), w, failure); err != nil {
			c.log.Warn("cannot record the result of creating or revoking a credential; will retry", "provider", w.Provider, "role", w.Name, "error", err)
		}
		if time.Since(start) > grantBatchTime {
			return
		}
	}
}

// processGrant makes one attempt, and updates w's attempt number and secret.
func (c *Control) processGrant(ctx context.Context, w *grants.GrantWork) error {
	if w.State != api.GrantPending && w.Creations == 0 {
		return nil // muster never created the account
	}
	if w.Err != nil {
		return w.Err
	}
	ctx, cancel := context.WithTimeout(ctx, grants.GrantTimeout)
	defer cancel()
	p, err := c.openProvider(w.Kind, w.URL)
	if err != nil {
		return err
	}
	r := provider.Role{Name: w.Name, MemberOf: w.MemberOf, Secret: w.Secret}
	if w.State != api.GrantPending {
		return p.Revoke(ctx, r)
	}
	if w.Creations == 0 {
		if exists, err := p.Exists(ctx, w.Name); err != nil {
			return err
		} else if exists {
			return fmt.Errorf("account %s exists, and muster did not create it; revoke this grant, which leaves the account alone, and grant again", w.Name)
		}
	}
	if err := c.store.BeginGrantCreation(ctx, c.now(), w); err != nil {
		return err
	}
	w.Secret, err = p.Create(ctx, r, func(ctx context.Context) error { return c.store.CheckGrantPending(ctx, *w) })
	return err
}
