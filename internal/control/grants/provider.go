package grants

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/store"
)

// providerOwner returns the label with which a provider's URL is encrypted and decrypted.
func providerOwner(name string) string { return "provider " + name }

// providerAfter validates the request n, and returns the provider as it would be after the request.
func providerAfter(from db.Querier, n api.AddProviderRequest) (p api.Provider, err error) {
	if err := n.Validate(); err != nil {
		return p, err
	}
	at, err := provider.Parse(n.Kind, n.URL)
	if err != nil {
		return p, api.Invalid("url", "the URL %v", err)
	}
	old, err := findProvider(from, n.Name)
	switch {
	case err != nil:
		return p, err
	case old == nil && n.Replace:
		return p, api.Problemf(api.CodeNotFound, "there is no provider %q", n.Name)
	case old == nil:
		p = api.Provider{Name: n.Name, Kind: n.Kind}
	case !n.Replace:
		return p, api.Problemf(api.CodeConflict,
			"provider %s already exists, at %s; choose another name, or change its URL with --replace", n.Name, old.Address)
	case old.Kind != n.Kind:
		return p, api.Invalid("kind", "provider %s is of kind %s, which cannot change", n.Name, old.Kind)
	default:
		p = *old
	}
	p.Address = at.Address()
	if len(n.Roles) > 0 {
		p.Roles = sortedRoles(n.Roles)
	}
	return p, nil
}

// previewProvider returns the error that AddProvider would return, or else the roles that the
// provider would offer and the accounts of its live grants.
func (s *Service) previewProvider(ctx context.Context, n api.AddProviderRequest) (roles, accounts []string, err error) {
	err = s.Snapshot(ctx, "reading a provider", func(r *db.ReadTx) error {
		p, err := providerAfter(r, n)
		if err != nil {
			return err
		}
		live, err := findGrants(r, liveGrantsQuery, n.Name)
		roles, accounts = p.Roles, nil
		for _, g := range live {
			accounts = append(accounts, g.Name)
		}
		return err
	})
	return roles, accounts, err
}

func (op Operations) AddProvider(ctx context.Context, n api.AddProviderRequest) (api.Provider, error) {
	roles, accounts, err := op.previewProvider(ctx, n)
	if err != nil {
		return api.Provider{}, err
	}
	if err := op.checkProvider(ctx, n.Kind, n.URL, roles, accounts); err != nil {
		return api.Provider{}, api.Invalid("url", "cannot use provider %s: %v", n.Name, err)
	}
	return op.SaveProvider(ctx, op.Now(), op.by, n)
}

// SaveProvider adds or replaces a provider. Its URL contains the credential for creating accounts, and is
// stored encrypted.
func (s *Service) SaveProvider(ctx context.Context, now time.Time, by api.Caller, n api.AddProviderRequest) (p api.Provider, err error) {
	err = s.Write(ctx, "adding a provider", now, by, func(t *store.Tx) (err error) {
		if p, err = providerAfter(t, n); err != nil {
			return err
		}
		sealed, err := t.Seal([]byte(n.URL), providerOwner(n.Name))
		if err != nil {
			return err
		}
		detail := db.Detail{"kind": p.Kind, "address": p.Address, "roles": p.Roles}
		if n.Replace {
			detail["replace"] = true
			err = s.replaceProvider(t, p, n.URL, sealed)
		} else {
			p.AddedAt, p.AddedBy = t.Now, by.String()
			_, err = t.Exec(addProviderQuery, p.Name, string(p.Kind), p.Address, sealed, t.Now, p.AddedBy, encodeRoles(p.Roles))
		}
		if err != nil {
			return err
		}
		_, err = t.Audit("add_provider", "provider/"+p.Name, detail)
		return err
	})
	return p, err
}

// replaceProvider stores a provider's new URL. If the URL changes the values that nodes receive, such as
// the host name, the nodes with a live grant get a new declaration.
func (s *Service) replaceProvider(t *store.Tx, p api.Provider, url string, sealed []byte) error {
	live, err := findGrants(t, liveGrantsQuery, p.Name)
	if err != nil {
		return err
	}
	if err := t.UpdateOne(replaceProviderQuery, p.Name, p.Address, sealed, encodeRoles(p.Roles)); err != nil {
		return err
	}
	if len(live) == 0 {
		return nil
	}
	at, err := provider.Parse(p.Kind, url)
	if err != nil {
		return err
	}
	// The grants were read before the update, so they have the old URL. Compare the values that nodes get from
	// the old and the new URL, using an empty account for both. If the old URL is unreadable, assume a change.
	old, err := s.locationOf(&live[0])
	if err == nil && maps.Equal(old.Values(provider.Role{}), at.Values(provider.Role{})) {
		return nil
	}
	for _, g := range live {
		if err := secrets.RedeclareNode(t, g.NodeID); err != nil {
			return err
		}
	}
	return nil
}

// providerWithURL returns a provider and its decrypted URL. The URL contains the credential with which muster
// creates accounts at the provider.
func (s *Service) providerWithURL(ctx context.Context, name string) (p api.Provider, url string, err error) {
	var sealed []byte
	err = s.Read(ctx, "reading a provider", func(r *db.ReadTx) error {
		_, err := r.Get(providerByNameQuery, []any{name}, &sealed, db.Fields(&p))
		return err
	})
	if err != nil {
		return p, "", err
	}
	if sealed == nil {
		return p, "", api.Problemf(api.CodeNotFound, "there is no provider %.40q", name)
	}
	url, err = s.unseal(sealed, providerOwner(name))
	return p, url, err
}

func (op Operations) SetProviderRoles(ctx context.Context, name string, r api.ProviderRoles) (api.Provider, error) {
	if err := r.Validate(); err != nil {
		return api.Provider{}, err
	}
	p, url, err := op.providerWithURL(ctx, name)
	if err != nil {
		return p, err
	}
	// Only added roles are checked at the provider, so that roles can be withdrawn while it is down.
	added := slices.DeleteFunc(slices.Clone(r.Roles), func(role string) bool { return slices.Contains(p.Roles, role) })
	if len(added) > 0 {
		if err := op.checkProvider(ctx, p.Kind, url, added, nil); err != nil {
			return api.Provider{}, api.Invalid("roles", "cannot use provider %s: %v", name, err)
		}
	}
	return op.SaveProviderRoles(ctx, op.Now(), op.by, name, r)
}

// SaveProviderRoles replaces the roles that nodes may be granted at a provider.
func (s *Service) SaveProviderRoles(ctx context.Context, now time.Time, by api.Caller, name string, r api.ProviderRoles) (p api.Provider, err error) {
	if err := r.Validate(); err != nil {
		return p, err
	}
	err = s.Write(ctx, "setting a provider's roles", now, by, func(t *store.Tx) error {
		old, err := findProvider(t, name)
		if err != nil {
			return err
		}
		if old == nil {
			return api.Problemf(api.CodeNotFound, "there is no provider %.40q", name)
		}
		p = *old
		p.Roles = sortedRoles(r.Roles)
		_, err = setProviderRoles(t, *old, p.Roles)
		return err
	})
	return p, err
}

// RemoveProviderRoles stops offering roles at a provider, and reports whether it offered any of them.
func RemoveProviderRoles(t *store.Tx, name string, roles []string) (bool, error) {
	p, err := findProvider(t, name)
	if err != nil {
		return false, err
	}
	if p == nil {
		return false, nil
	}
	remaining := slices.DeleteFunc(slices.Clone(p.Roles), func(r string) bool { return slices.Contains(roles, r) })
	return setProviderRoles(t, *p, remaining)
}

func setProviderRoles(t *store.Tx, p api.Provider, roles []string) (changed bool, err error) {
	if slices.Equal(p.Roles, roles) {
		return false, nil
	}
	if err := t.UpdateOne(setProviderRolesQuery, p.Name, encodeRoles(roles)); err != nil {
		return false, err
	}
	_, err = t.Audit("set_provider_roles", "provider/"+p.Name, db.Detail{"roles": roles, "was": p.Roles})
	return true, err
}

func sortedRoles(roles []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(roles)))
}

func encodeRoles(roles []string) string {
	text, _ := json.Marshal(append([]string{}, roles...)) // cannot fail; no roles must become [], not null
	return string(text)
}

// checkRoleOffered returns an error unless the provider p offers the given role to nodes.
func checkRoleOffered(p api.Provider, role string) error {
	if slices.Contains(p.Roles, role) {
		return nil
	}
	return api.Problemf(api.CodeForbidden, "cannot grant role %q: provider %s does not offer it; "+
		"see muster secret provider ls, or ask an admin to run muster secret provider set-roles", role, p.Name)
}

func findProvider(from db.Querier, name string) (*api.Provider, error) {
	var p api.Provider
	found, err := from.Get(providerByNameQuery, []any{name}, new([]byte), db.Fields(&p))
	return db.OrNil(p, found, err)
}

// Providers returns the services at which nodes can be granted access,
// without their credentials.
func (s *Service) Providers(ctx context.Context) ([]api.Provider, error) {
	return db.OrEmpty(db.QueryRows[api.Provider](ctx, s.DB, "listing providers", allProvidersQuery))
}

// RemoveProvider deletes a provider and the records of its revoked
// credentials.
func (op Operations) RemoveProvider(ctx context.Context, name string) error {
	return op.Write(ctx, "removing a provider", op.Now(), op.by, func(t *store.Tx) error {
		found, err := findProvider(t, name)
		if err != nil {
			return err
		}
		if found == nil {
			return api.Problemf(api.CodeNotFound, "there is no provider %.40q", name)
		}
		active := 0
		if _, err := t.Get(countActiveGrantsQuery, []any{name}, &active); err != nil {
			return err
		}
		if active > 0 {
			return api.Problemf(api.CodeConflict, "%s at provider %s; revoke first, and wait for the revocation to finish",
				api.Count(active, "grant is active", "grants are active"), name)
		}
		if _, err := t.Exec(dropRevokedQuery, name); err != nil {
			return err
		}
		if _, err := t.Exec(dropProviderQuery, name); err != nil {
			return err
		}
		_, err = t.Audit("remove_provider", "provider/"+name, nil)
		return err
	})
}

func (s *Service) openProvider(kind api.ProviderKind, url string) (provider.Provider, error) {
	if s.cfg.Provider != nil {
		return s.cfg.Provider(kind, url)
	}
	return provider.New(kind, url, s.sender)
}

// checkProvider returns an error unless the credential in the given URL can grant the given roles.
//
// The argument accounts lists the account names of the provider's live grants. If there are any, at least one
// must exist on the server at the URL. Otherwise the URL probably leads to the wrong server, where every
// revocation would seem to succeed while the real accounts remain.
func (s *Service) checkProvider(ctx context.Context, kind api.ProviderKind, url string, roles, accounts []string) error {
	ctx, cancel := context.WithTimeout(ctx, providerCheckTimeout)
	defer cancel()
	p, err := s.openProvider(kind, url)
	if err != nil {
		return err
	}
	if err := p.Check(ctx, roles); err != nil {
		return err
	}
	if len(accounts) == 0 {
		return nil
	}
	for _, name := range accounts[:min(len(accounts), maxSampledGrants)] {
		exists, err := p.Exists(ctx, name)
		if err != nil {
			return err
		}
		if exists {
			return nil
		}
	}
	return fmt.Errorf("this server lacks the accounts of its live grants, such as %s; "+
		"for another server, add a provider with another name", accounts[0])
}

const (
	// providerCheckTimeout limits the check of a provider's credential.
	providerCheckTimeout = 20 * time.Second
	// maxSampledGrants is how many of a provider's existing accounts checkProvider looks for at a new URL.
	maxSampledGrants = 10
)
