package delivery

import (
	"cmp"
	"context"
	"encoding/base32"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	addProviderQuery       = db.Define("providers/add", `INSERT INTO providers (name, kind, address, sealed, added_at, added_by, roles) VALUES ($1, $2, $3, $4, $5, $6, $7)`)
	setProviderRolesQuery  = db.Define("providers/set-roles", `UPDATE providers SET roles = $2 WHERE name = $1`)
	allProvidersQuery      = db.Define("providers/all", `SELECT name, kind, address, sealed, added_at, added_by, roles FROM providers ORDER BY name`)
	providerByNameQuery    = db.Define("providers/by-name", `SELECT name, kind, address, sealed, added_at, added_by, roles FROM providers WHERE name = $1`)
	dropProviderQuery      = db.Define("providers/drop", `DELETE FROM providers WHERE name = $1`)
	countActiveGrantsQuery = db.Define("grants/count-active", `SELECT count(*) FROM grants WHERE provider = $1 AND state <> 'revoked'`)
	dropRevokedQuery       = db.Define("grants/drop-revoked", `DELETE FROM grants WHERE provider = $1 AND state = 'revoked'`)

	addGrantQuery = db.Define("grants/add", `
INSERT INTO grants (name, provider, node_id, member_of, state, sealed, created_at, created_by, changed_at, attempts, retry_at, error)
VALUES ($1, $2, $3, $4, 'wanted', $5, $6, $7, $6, 0, $6, '')`)
	updateGrantQuery = db.Define("grants/set", `
UPDATE grants SET state = $2, changed_at = $3, attempts = $4, retry_at = $5, error = $6, sealed = $7 WHERE name = $1`)
	nodeGrantsQuery  = db.Define("grants/of", grantColumns+` WHERE g.node_id = $1 ORDER BY g.created_at, g.name`)
	grantByNameQuery = db.Define("grants/by-name", grantColumns+` WHERE g.name = $1`)
	// Database credentials (grants) of nodes that have left the fleet or whose
	// registration is not approved.
	grantsToRevokeQuery = db.Define("grants/over", grantColumns+` WHERE g.state IN ('wanted', 'live') AND NOT EXISTS (
 SELECT 1 FROM nodes n JOIN registrations r ON r.node_id = n.node_id
 WHERE n.node_id = g.node_id AND n.state <> 'decommissioned' AND n.policy <> 'expunged' AND r.state = 'approved')`)
	grantsDueQuery = db.Define("grants/due", grantColumns+` WHERE g.state IN ('wanted', 'revoking') AND (g.retry_at <= $1 OR g.retry_at > $2) ORDER BY g.retry_at, g.name`)
	keyOfNodeQuery = db.Define("grants/key", `SELECT key_id FROM registrations WHERE node_id = $1 AND state = 'approved'`)
)

const grantColumns = `
SELECT g.node_id, g.provider, p.kind, g.name, g.member_of, g.state, g.created_at, g.created_by, g.changed_at, g.attempts, g.error, g.retry_at, g.sealed, p.sealed
FROM grants g JOIN providers p ON p.name = g.provider`

// Audit actions for nodes' database credentials (grants).
const (
	ActionGrant        = "grant"
	ActionGrantLive    = "grant_live"
	ActionGrantRevoke  = "revoke_grant"
	ActionGrantRevoked = "grant_revoked"
	ActionGrantFailed  = "grant_failed"
)

// grantRow is a row of the grants table, with the credentials needed to call its
// provider.
type grantRow struct {
	api.Grant
	secret, provider []byte // encrypted
}

func providerOwner(name string) string { return "provider " + name }
func grantOwner(name string) string    { return "grant " + name }

// AddProvider stores an external database and, encrypted, the credential for creating
// roles in it.
func (s *Service) AddProvider(ctx context.Context, now time.Time, by api.Caller, n api.AddProviderRequest) (p api.Provider, err error) {
	if err := n.Validate(); err != nil {
		return p, err
	}
	u, err := url.Parse(n.URL)
	if err != nil || u.Scheme != "postgres" || u.Host == "" || u.User == nil || strings.Trim(u.Path, "/") == "" {
		return p, api.Invalid("url", "must have the form postgres://USER:PASSWORD@HOST:PORT/DATABASE") // do not quote the URL: it contains a password
	}
	err = s.Write(ctx, "adding a provider", now, by, func(t *store.Tx) error {
		found, err := findProvider(t, n.Name)
		if err != nil {
			return err
		}
		if found != nil {
			return api.Problemf(api.CodeConflict, "provider %s already exists, at %s; remove it first, or choose another name", n.Name, found.Address)
		}
		sealed, err := t.Seal([]byte(n.URL), providerOwner(n.Name))
		if err != nil {
			return err
		}
		p = api.Provider{Name: n.Name, Kind: n.Kind, Address: u.Host + u.Path, Roles: sortedRoles(n.Roles), AddedAt: t.Now, AddedBy: by.String()}
		if _, err := t.Exec(addProviderQuery, p.Name, string(p.Kind), p.Address, sealed, db.Micros(t.Now), p.AddedBy, encodeRoles(p.Roles)); err != nil {
			return err
		}
		_, err = t.Audit("add_provider", "provider/"+p.Name, db.Detail{"kind": p.Kind, "address": p.Address, "roles": p.Roles})
		return err
	})
	return p, err
}

// SetProviderRoles replaces the roles that nodes may be granted at a provider.
func (s *Service) SetProviderRoles(ctx context.Context, now time.Time, by api.Caller, name string, r api.ProviderRoles) (p api.Provider, err error) {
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
		if p.Roles = sortedRoles(r.Roles); slices.Equal(p.Roles, old.Roles) {
			return nil
		}
		if err := t.UpdateOne(setProviderRolesQuery, name, encodeRoles(p.Roles)); err != nil {
			return err
		}
		_, err = t.Audit("set_provider_roles", "provider/"+name, db.Detail{"roles": p.Roles, "was": old.Roles})
		return err
	})
	return p, err
}

func sortedRoles(roles []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(roles)))
}

func encodeRoles(roles []string) string {
	text, _ := json.Marshal(append([]string{}, roles...)) // strings only
	return string(text)
}

// checkRoleOffered returns a problem unless nodes may be granted role at p.
func checkRoleOffered(p api.Provider, role string) error {
	if slices.Contains(p.Roles, role) {
		return nil
	}
	return api.Problemf(api.CodeForbidden, "cannot grant role %q: provider %s does not offer it; see muster provider ls, or ask an admin to run muster provider set-roles", role, p.Name)
}

func scanProvider(scan func(...any) error) (p api.Provider, sealed []byte, err error) {
	var at int64
	var roles string
	if err = scan(&p.Name, &p.Kind, &p.Address, &sealed, &at, &p.AddedBy, &roles); err == nil {
		err = json.Unmarshal([]byte(roles), &p.Roles)
	}
	p.AddedAt = db.FromMicros(at)
	return p, sealed, err
}

func findProvider(from db.Querier, name string) (found *api.Provider, err error) {
	err = from.Each(providerByNameQuery, []any{name}, func(scan func(...any) error) error {
		p, _, err := scanProvider(scan)
		found = &p
		return err
	})
	return found, err
}

// Providers returns the external databases at which nodes can be granted access,
// without their credentials.
func (s *Service) Providers(ctx context.Context) (all []api.Provider, err error) {
	err = s.Read(ctx, "listing providers", func(r *db.ReadTx) error {
		all = []api.Provider{}
		return r.Each(allProvidersQuery, nil, func(scan func(...any) error) error {
			p, _, err := scanProvider(scan)
			all = append(all, p)
			return err
		})
	})
	return all, err
}

// RemoveProvider deletes a database provider and the records of its revoked
// credentials.
func (s *Service) RemoveProvider(ctx context.Context, now time.Time, by api.Caller, name string) error {
	return s.Write(ctx, "removing a provider", now, by, func(t *store.Tx) error {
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
			return api.Problemf(api.CodeConflict, "%s at provider %s; revoke first, and wait for the revocation to finish", api.Count(active, "grant is active", "grants are active"), name)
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

// GrantNode requests a dedicated database role for a node at a provider.
func (s *Service) GrantNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, n api.CreateGrantRequest) (g api.Grant, err error) {
	if n.MemberOf == "" || len(n.MemberOf) > 63 || strings.ContainsRune(n.MemberOf, 0) {
		return g, api.Invalid("member_of", "name the provider role whose privileges the node receives, in at most 63 bytes")
	}
	err = s.Write(ctx, "granting", now, by, func(t *store.Tx) error {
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
			if g = active.Grant; g.MemberOf == n.MemberOf && g.State != api.GrantRevoking {
				return nil // the same grant already exists
			}
			p := api.Problemf(api.CodeConflict, "node %s already has a grant of %s at %s, which is %s; revoke it first, and wait for the revocation to finish", m.Node.Title(), g.MemberOf, n.Provider, g.State)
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

func createGrant(t *store.Tx, nodeID string, at api.Provider, memberOf string) (g api.Grant, err error) {
	random, err := t.Store.RandomBytes(32)
	if err != nil {
		return g, err
	}
	encoding := base32.StdEncoding.WithPadding(base32.NoPadding)
	g = api.Grant{NodeID: nodeID, Provider: at.Name, Kind: at.Kind, Name: "muster_" + strings.ToLower(encoding.EncodeToString(random[:8])), MemberOf: memberOf,
		State: api.GrantPending, CreatedAt: t.Now, CreatedBy: t.Caller.String(), ChangedAt: t.Now, RetryAt: &t.Now}
	password := encoding.EncodeToString(random[8:])
	sealed, err := t.Seal([]byte(password), grantOwner(g.Name))
	if err != nil {
		return g, err
	}
	if _, err := t.Exec(addGrantQuery, g.Name, g.Provider, nodeID, memberOf, sealed, db.Micros(t.Now), g.CreatedBy); err != nil {
		return g, err
	}
	_, err = t.Audit(ActionGrant, store.NodeSubject(nodeID), db.Detail{"provider": g.Provider, "role": g.Name, "member_of": memberOf})
	return g, err
}

func findGrants(from db.Querier, q *db.Query, args ...any) (all []grantRow, err error) {
	err = from.Each(q, args, func(scan func(...any) error) error {
		var g grantRow
		var created, changed, retryAt int64
		err := scan(&g.NodeID, &g.Provider, &g.Kind, &g.Name, &g.MemberOf, &g.State, &created, &g.CreatedBy, &changed, &g.Attempts, &g.Error, &retryAt, &g.secret, &g.provider)
		g.CreatedAt, g.ChangedAt = db.FromMicros(created), db.FromMicros(changed)
		if g.State == api.GrantPending || g.State == api.GrantRevoking {
			g.RetryAt = db.FromNullableMicros(&retryAt)
		}
		all = append(all, g)
		return err
	})
	return all, err
}

// findActiveGrant returns the node's unrevoked database credential at a provider, or
// nil.
func findActiveGrant(from db.Querier, nodeID, provider string) (*grantRow, error) {
	all, err := findGrants(from, nodeGrantsQuery, nodeID)
	for i := range all {
		if all[i].Provider == provider && all[i].State != api.GrantRevoked {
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

// RevokeGrant starts revoking a node's database credential. It is idempotent. o
// applies only to a live credential, because no placement works with any other.
func (s *Service) RevokeGrant(ctx context.Context, now time.Time, by api.Caller, nodeID, provider string, o store.Override) (g api.Grant, err error) {
	err = s.Write(ctx, "revoking a grant", now, by, func(t *store.Tx) error {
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
			if err := t.RecordOverride(o, store.NodeSubject(nodeID), db.Detail{"operation": ActionGrantRevoke, "provider": provider}); err != nil {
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
	g.State, g.ChangedAt, g.Attempts, g.Error, g.RetryAt = api.GrantRevoking, t.Now, 0, "", &t.Now
	if err := setGrant(t, g); err != nil {
		return g.Grant, err
	}
	_, err := t.Audit(ActionGrantRevoke, store.NodeSubject(g.NodeID), db.Detail{"provider": g.Provider, "role": g.Name})
	return g.Grant, err
}

func setGrant(t *store.Tx, g *grantRow) error {
	retryAt := t.Now
	if g.RetryAt != nil {
		retryAt = *g.RetryAt
	}
	_, err := t.Exec(updateGrantQuery, g.Name, string(g.State), db.Micros(g.ChangedAt), g.Attempts, db.Micros(retryAt), g.Error, g.secret)
	return err
}

// GrantWork is a pending creation or revocation of a database role, with the
// credentials to carry it out.
type GrantWork struct {
	api.Grant
	URL, Password string
}

// GrantsDue starts revoking the database credentials of nodes that have lost access,
// and returns the role creations and revocations that are due.
func (s *Service) GrantsDue(ctx context.Context, now time.Time) (due []GrantWork, err error) {
	if err := s.revokeIneligibleGrants(ctx, now); err != nil {
		return nil, err
	}
	var all []grantRow
	if err := s.Read(ctx, "finding due grants", func(r *db.ReadTx) (err error) {
		all, err = findGrants(r, grantsDueQuery, db.Micros(now), db.Micros(store.RetryHorizon(now, maxGrantRetryDelay)))
		return err
	}); err != nil {
		return nil, err
	}
	for _, g := range all {
		password := []byte{}
		if g.State == api.GrantPending { // revocation needs no password
			if password, err = s.Vault.Open(g.secret, grantOwner(g.Name)); err != nil {
				return nil, fmt.Errorf("grant %s: %w (was the master key changed?)", g.Name, err)
			}
		}
		address, err := s.Vault.Open(g.provider, providerOwner(g.Provider))
		if err != nil {
			return nil, fmt.Errorf("provider %s: %w (was the master key changed?)", g.Provider, err)
		}
		due = append(due, GrantWork{Grant: g.Grant, URL: string(address), Password: string(password)})
	}
	return due, nil
}

// CheckGrantPending returns an error if a database role that was due for creation is no
// longer desired, or its provider no longer offers the role that it would be a member of.
func (s *Service) CheckGrantPending(ctx context.Context, w GrantWork) error {
	return s.Snapshot(ctx, "reading a grant", func(r *db.ReadTx) error {
		all, err := findGrants(r, grantByNameQuery, w.Name)
		if err == nil && (len(all) == 0 || all[0].State != api.GrantPending) {
			err = api.Problemf(api.CodeConflict, "role %s no longer needs to be created", w.Name)
		}
		if err != nil {
			return err
		}
		p, err := findProvider(r, w.Provider)
		if err != nil || p == nil {
			return cmp.Or[error](err, api.Problemf(api.CodeConflict, "provider %s was removed", w.Provider))
		}
		return checkRoleOffered(*p, w.MemberOf)
	})
}

func (s *Service) revokeIneligibleGrants(ctx context.Context, now time.Time) error {
	found := false
	if err := s.Read(ctx, "finding database credentials to revoke", func(r *db.ReadTx) error {
		grants, err := findGrants(r, grantsToRevokeQuery)
		found = len(grants) > 0
		return err
	}); err != nil || !found {
		return err
	}
	return s.Write(ctx, "revoking grants", now, api.SystemCaller, func(t *store.Tx) error {
		grants, err := findGrants(t, grantsToRevokeQuery)
		for i := range grants {
			if err == nil {
				_, err = startRevocation(t, &grants[i])
			}
		}
		return err
	})
}

// Backoff for creating and revoking database roles.
const (
	grantRetryDelay    = time.Second
	maxGrantRetryDelay = time.Minute
)

// RecordGrantResult records the result of creating or revoking a database role. When
// the credential becomes live or revoked, the agent receives the change in a new
// generation of its declaration.
func (s *Service) RecordGrantResult(ctx context.Context, now time.Time, w GrantWork, failure error) error {
	return s.Write(ctx, "recording the result of creating or revoking a database credential", now, api.SystemCaller, func(t *store.Tx) error {
		all, err := findGrants(t, grantByNameQuery, w.Name)
		if err != nil || len(all) == 0 || all[0].State != w.State {
			return err // the grant changed in the meantime
		}
		g := &all[0]
		action := ActionGrantLive
		d := db.Detail{"provider": g.Provider, "role": g.Name}
		switch {
		case failure != nil:
			g.Attempts, g.Error = g.Attempts+1, failure.Error()
			retryAt := t.Now.Add(min(grantRetryDelay<<min(g.Attempts, 10), maxGrantRetryDelay))
			g.RetryAt = &retryAt
			if err := setGrant(t, g); err != nil || g.Attempts > 1 {
				return err
			}
			d["state"], d["error"] = g.State, g.Error
			_, err := t.Audit(ActionGrantFailed, store.NodeSubject(g.NodeID), d)
			return err
		case g.State == api.GrantPending:
			g.State = api.GrantLive
		default:
			action, g.State, g.secret = ActionGrantRevoked, api.GrantRevoked, []byte{}
		}
		g.ChangedAt, g.Attempts, g.Error, g.RetryAt = t.Now, 0, "", nil
		if err := setGrant(t, g); err != nil {
			return err
		}
		if _, err := t.Audit(action, store.NodeSubject(g.NodeID), d); err != nil {
			return err
		}
		return redeclareNode(t, g.NodeID)
	})
}

// redeclareNode republishes a node's declaration under a new generation, because values
// that its templates use have changed.
func redeclareNode(t *store.Tx, nodeID string) error {
	m, err := t.LoadMachineByNode(nodeID)
	if api.IsCode(err, api.CodeConflict) || err == nil && m.CheckNodeActive() != nil {
		return nil // the node no longer receives declarations
	}
	if err != nil {
		return err
	}
	d, err := t.Store.FindDeclaration(t, nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return nil // the change arrives with the next declaration
	}
	if err != nil || d.Generation == 0 {
		return err
	}
	if _, err := t.AmendDeclaration(nodeID); !errors.Is(err, store.ErrUndecryptable) {
		return err
	}
	return nil
}

// addGrants adds a node's live database credentials to the template values of its
// declaration.
func (s *Service) addGrants(from db.Querier, nodeID string, d *resource.Declaration) error {
	all, err := findGrants(from, nodeGrantsQuery, nodeID)
	if err != nil {
		return err
	}
	for _, g := range all {
		if g.State != api.GrantLive {
			continue
		}
		password, err := s.Vault.Open(g.secret, grantOwner(g.Name))
		if err != nil {
			return fmt.Errorf("grant %s: %w (was the master key changed?)", g.Name, err)
		}
		address, err := s.Vault.Open(g.provider, providerOwner(g.Provider))
		if err != nil {
			return fmt.Errorf("provider %s: %w (was the master key changed?)", g.Provider, err)
		}
		u, err := url.Parse(string(address))
		if err != nil {
			return fmt.Errorf("provider %s: cannot parse its URL", g.Provider)
		}
		port := u.Port()
		if port == "" {
			port = "5432"
		}
		d.Values = maps.Clone(d.Values)
		if d.Values == nil {
			d.Values = map[string]string{}
		}
		for part, value := range map[string]string{"user": g.Name, "password": string(password), "host": u.Hostname(), "port": port, "database": strings.Trim(u.Path, "/")} {
			d.Values[api.GrantValue(g.Provider, part)] = value
		}
	}
	return nil
}
