package grants

import (
	"context"
	"encoding/base32"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var (
	addProviderQuery = db.Define("providers/add", `
INSERT INTO providers (name, kind, address, sealed, added_at, added_by, roles) VALUES ($1, $2, $3, $4, $5, $6, $7)`)
	replaceProviderQuery  = db.Define("providers/replace", `UPDATE providers SET address = $2, sealed = $3, roles = $4 WHERE name = $1`)
	setProviderRolesQuery = db.Define("providers/set-roles", `UPDATE providers SET roles = $2 WHERE name = $1`)
	allProvidersQuery     = db.Define("providers/all", `SELECT name, kind, address, added_at, added_by, roles FROM providers ORDER BY name`)
	providerByNameQuery   = db.Define("providers/by-name", `
SELECT sealed, name, kind, address, added_at, added_by, roles
FROM providers
WHERE name = $1`)
	dropProviderQuery      = db.Define("providers/drop", `DELETE FROM providers WHERE name = $1`)
	countActiveGrantsQuery = db.Define("grants/count-active", `SELECT count(*) FROM grants WHERE provider = $1 AND state <> 'revoked'`)
	dropRevokedQuery       = db.Define("grants/drop-revoked", `DELETE FROM grants WHERE provider = $1 AND state = 'revoked'`)

	addGrantQuery = db.Define("grants/add", `
INSERT INTO grants (name, provider, node_id, member_of, state, sealed, created_at, created_by, changed_at, attempts, retry_at, error)
VALUES ($1, $2, $3, $4, 'wanted', $5, $6, $7, $6, 0, $6, '')`)
	updateGrantQuery = db.Define("grants/set", `
UPDATE grants SET state = $2, changed_at = $3, attempts = $4, retry_at = $5, error = $6,
 sealed = $7, creations = $8, recheck_until = $9
WHERE name = $1`)
	nodeGrantsQuery  = db.Define("grants/of", grantColumns+` WHERE g.node_id = $1 ORDER BY g.created_at, g.name`)
	grantByNameQuery = db.Define("grants/by-name", grantColumns+` WHERE g.name = $1`)
	// grantsToRevokeQuery selects the grants of nodes that have left the fleet, or whose registration is
	// not approved.
	grantsToRevokeQuery = db.Define("grants/over", grantColumns+` WHERE g.state IN ('wanted', 'live') AND NOT EXISTS (
 SELECT 1 FROM nodes n JOIN registrations r ON r.node_id = n.node_id
 WHERE n.node_id = g.node_id AND n.state <> 'decommissioned' AND n.policy <> 'expunged' AND r.state = 'approved')`)
	// In the next two queries, $1 is the current time. A retry_at after $2 is further ahead than any retry
	// delay, which means that the clock has gone back, so such a grant is due as well.
	grantsDueQuery = db.Define("grants/due", grantColumns+`
WHERE g.state IN ('wanted', 'revoking') AND (g.retry_at <= $1 OR g.retry_at > $2) ORDER BY g.retry_at, g.name`)
	grantsToRecheckQuery = db.Define("grants/to-recheck", grantColumns+`
WHERE g.state = 'revoked' AND g.recheck_until IS NOT NULL AND (g.retry_at <= $1 OR g.retry_at > $2)`)
	revokingGrantsQuery = db.Define("grants/revoking", grantColumns+`
WHERE g.state IN ('wanted', 'revoking') AND g.state <> 'wanted' ORDER BY g.retry_at`)
	liveGrantsQuery = db.Define("grants/live-at", grantColumns+` WHERE g.provider = $1 AND g.state = 'live'`)
	keyOfNodeQuery  = db.Define("grants/key", `SELECT key_id FROM registrations WHERE node_id = $1 AND state = 'approved'`)
)

const grantColumns = `
SELECT g.sealed, p.sealed, g.creations, g.recheck_until,
 g.node_id, g.provider, p.kind, g.name, g.member_of, g.state, g.created_at, g.created_by, g.changed_at, g.attempts, g.error, g.retry_at
FROM grants g
JOIN providers p ON p.name = g.provider`

// Audit actions for nodes' credentials (grants).
const (
	actionGrant        = "grant"
	actionGrantLive    = "grant_live"
	actionGrantRevoke  = "revoke_grant"
	actionGrantRevoked = "grant_revoked"
	actionGrantFailed  = "grant_failed"
)

// grantRow is a row of the grants table, with the credentials needed to call its
// provider.
type grantRow struct {
	api.Grant
	secret       []byte // the account's encrypted password; empty once the grant is revoked
	providerURL  []byte // encrypted
	creations    int    // the number of attempts to create the account that have begun
	recheckUntil *int64 // until when (Unix microseconds) the account is revoked repeatedly, or nil; see recheckPeriod
}

// providerOwner returns the label with which a provider's URL is encrypted and decrypted.
func providerOwner(name string) string { return "provider " + name }

// grantOwner returns the label with which a grant's password is encrypted and decrypted.
func grantOwner(name string) string { return "grant " + name }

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

func (s *Service) unseal(sealed []byte, owner string) (string, error) {
	text, err := s.Vault.Open(sealed, owner)
	if err != nil {
		return "", fmt.Errorf("%s: %w (was the master key changed?)", owner, err)
	}
	return string(text), nil
}

func (s *Service) locationOf(g *grantRow) (provider.Location, error) {
	url, err := s.unseal(g.providerURL, providerOwner(g.Provider))
	if err != nil {
		return nil, err
	}
	at, err := provider.Parse(g.Kind, url)
	if err != nil {
		return nil, fmt.Errorf("provider %s: its URL %w", g.Provider, err)
	}
	return at, nil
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

// GrantNode requests a dedicated account for a node at a provider.
func (op Operations) GrantNode(ctx context.Context, nodeID string, n api.CreateGrantRequest) (g api.Grant, err error) {
	if n.MemberOf == "" || len(n.MemberOf) > 63 || strings.ContainsRune(n.MemberOf, 0) {
		return g, api.Invalid("member_of", "name the provider role whose privileges the node receives, in at most 63 bytes")
	}
	err = op.Write(ctx, "granting", op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckNodeActive(); err != nil {
			return err
		}
		if m.Registration.State != api.Approved {
			p := api.Problemf(api.CodeConflict, "cannot grant access to node %s: its registration is %s", m.Node.Title(), m.Registration.State)
			p.State = string(m.Registration.State)
			return p
		}
		at, err := findProvider(t, n.Provider)
		if err != nil {
			return err
		}
		if at == nil {
			return api.Problemf(api.CodeNotFound, "there is no provider %.40q", n.Provider)
		}
		active, err := findActiveGrant(t, nodeID, n.Provider)
		if err != nil {
			return err
		}
		if active != nil {
			g = active.Grant
			if g.MemberOf == n.MemberOf && g.State != api.GrantRevoking {
				return nil // the same grant already exists
			}
			p := api.Problemf(api.CodeConflict, "node %s already has a grant of %s at %s, which is %s; "+
				"revoke it first, and wait for the revocation to finish", m.Node.Title(), g.MemberOf, n.Provider, g.State)
			p.State = string(g.State)
			return p
		}
		if err := checkRoleOffered(*at, n.MemberOf); err != nil {
			return err
		}
		g, err = createGrant(t, m.Node.ID, *at, n.MemberOf)
		return err
	})
	return g, err
}

// createGrant stores a pending grant with a random account name and password. A background task creates the
// account at the provider.
func createGrant(t *store.Tx, nodeID string, at api.Provider, memberOf string) (g api.Grant, err error) {
	random, err := t.Store.RandomBytes(32)
	if err != nil {
		return g, err
	}
	encoding := base32.StdEncoding.WithPadding(base32.NoPadding)
	account := "muster_" + strings.ToLower(encoding.EncodeToString(random[:8]))
	password := encoding.EncodeToString(random[8:])
	g = api.Grant{
		NodeID:    nodeID,
		Provider:  at.Name,
		Kind:      at.Kind,
		Name:      account,
		MemberOf:  memberOf,
		State:     api.GrantPending,
		CreatedAt: t.Now,
		CreatedBy: t.Caller.String(),
		ChangedAt: t.Now,
		RetryAt:   &t.Now,
	}
	sealed, err := t.Seal([]byte(password), grantOwner(g.Name))
	if err != nil {
		return g, err
	}
	if _, err := t.Exec(addGrantQuery, g.Name, g.Provider, nodeID, memberOf, sealed, t.Now, g.CreatedBy); err != nil {
		return g, err
	}
	_, err = t.Audit(actionGrant, store.NodeSubject(nodeID), db.Detail{"provider": g.Provider, "role": g.Name, "member_of": memberOf})
	return g, err
}

func findGrants(from db.Querier, q *db.Query, args ...any) ([]grantRow, error) {
	return db.Collect(from, q, args, func(scan db.Scan) (g grantRow, err error) {
		err = scan(&g.secret, &g.providerURL, &g.creations, &g.recheckUntil, db.Fields(&g.Grant))
		if g.State != api.GrantPending && g.State != api.GrantRevoking {
			g.RetryAt = nil
		}
		return g, err
	})
}

// findActiveGrant returns the node's unrevoked credential at a provider, or
// nil.
func findActiveGrant(from db.Querier, nodeID, providerName string) (*grantRow, error) {
	all, err := findGrants(from, nodeGrantsQuery, nodeID)
	for i := range all {
		if all[i].Provider == providerName && all[i].State != api.GrantRevoked {
			return &all[i], err
		}
	}
	return nil, err
}

// NodeGrants returns a node's credentials (grants), starting with the built-in ones for
// its agent key and its connection to the control plane.
func (s *Service) NodeGrants(ctx context.Context, nodeID string) (all []api.Grant, err error) {
	err = s.Snapshot(ctx, "listing grants", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		key := ""
		if _, err := r.Get(keyOfNodeQuery, []any{nodeID}, &key); err != nil {
			return err
		}
		// The two built-in grants are not stored. They are derived from the node and its agent key.
		implicit := api.Grant{NodeID: nodeID, Name: key, State: api.GrantLive, CreatedAt: n.CreatedAt, ChangedAt: n.CreatedAt}
		if key == "" || n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged {
			implicit.State = api.GrantRevoked
		}
		all = nil
		for _, kind := range []api.ProviderKind{api.ProviderAPIKey, api.ProviderLink} {
			implicit.Kind, implicit.Provider = kind, string(kind)
			all = append(all, implicit)
		}
		stored, err := findGrants(r, nodeGrantsQuery, nodeID)
		for _, g := range stored {
			all = append(all, g.Grant)
		}
		return err
	})
	return all, err
}

// RevokeGrant starts revoking a node's credential. It is idempotent. The caller must confirm the impact
// on placements only if the credential is live, because placements cannot be using one in another state.
func (op Operations) RevokeGrant(ctx context.Context, nodeID, provider string, confirm ...string) (api.Grant, error) {
	// Describe the revocation, so that a dry run can preview its impact on placements.
	core.Assume(ctx, planner.WhatIf{Event: planner.WhatIfRevoke, Nodes: []string{nodeID}, Provider: provider})
	in, _, err := op.planning.ReadInput(ctx, false)
	if err != nil {
		return api.Grant{}, err
	}
	override := planning.Override{Impacts: planner.RevocationImpacts(in, []string{nodeID}, provider), Confirm: confirm}
	var g api.Grant
	err = op.Write(ctx, "revoking a grant", op.Now(), op.by, func(t *store.Tx) error {
		if _, err := store.FindNodeByID(t, nodeID); err != nil {
			return err
		}
		active, err := findActiveGrant(t, nodeID, provider)
		if err != nil {
			return err
		}
		if active == nil {
			return api.Problemf(api.CodeNotFound, "node %s has no active grant at %.40q", store.NodeTitle(t, nodeID), provider)
		}
		if active.State == api.GrantLive {
			detail := db.Detail{"operation": actionGrantRevoke, "provider": provider}
			if err := planning.RecordOverride(t, override, store.NodeSubject(nodeID), detail); err != nil {
				return err
			}
		}
		g, err = startRevocation(t, active)
		return err
	})
	return g, err
}

func startRevocation(t *store.Tx, g *grantRow) (api.Grant, error) {
	if g.State == api.GrantRevoking {
		return g.Grant, nil
	}
	g.State, g.ChangedAt = api.GrantRevoking, t.Now
	g.Attempts, g.Error = 0, ""
	g.RetryAt = &t.Now
	if err := setGrant(t, g); err != nil {
		return g.Grant, err
	}
	_, err := t.Audit(actionGrantRevoke, store.NodeSubject(g.NodeID), db.Detail{"provider": g.Provider, "role": g.Name})
	return g.Grant, err
}

func setGrant(t *store.Tx, g *grantRow) error {
	retryAt := t.Now
	if g.RetryAt != nil {
		retryAt = *g.RetryAt
	}
	// SQLite returns an empty value as a nil slice, which would be written back as NULL.
	secret := append([]byte{}, g.secret...)
	_, err := t.Exec(updateGrantQuery, g.Name, string(g.State), g.ChangedAt, g.Attempts, retryAt, g.Error, secret, g.creations, g.recheckUntil)
	return err
}

// AddGrants adds a node's live credentials to the template values of its
// declaration.
func (s *Service) AddGrants(from db.Querier, nodeID string, d *resource.Declaration) error {
	all, err := findGrants(from, nodeGrantsQuery, nodeID)
	if err != nil {
		return err
	}
	for _, g := range all {
		// A live grant lacks its secret if it was rebuilt during a recovery, which cannot restore secrets.
		if g.State != api.GrantLive || len(g.secret) == 0 {
			continue
		}
		secret, err := s.unseal(g.secret, grantOwner(g.Name))
		if err != nil {
			return err
		}
		at, err := s.locationOf(&g)
		if err != nil {
			return err
		}
		d.Values = maps.Clone(d.Values)
		if d.Values == nil {
			d.Values = map[string]string{}
		}
		for part, value := range at.Values(provider.Role{Name: g.Name, Secret: secret}) {
			d.Values[api.GrantValue(g.Provider, part)] = value
		}
	}
	return nil
}

const (
	// providerCheckTimeout limits the check of a provider's credential.
	providerCheckTimeout = 20 * time.Second
	// maxSampledGrants is how many of a provider's existing accounts checkProvider looks for at a new URL.
	maxSampledGrants = 10
)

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
