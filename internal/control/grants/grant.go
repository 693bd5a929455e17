package grants

import (
	"context"
	"encoding/base32"
	"fmt"
	"maps"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/provider"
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

// grantOwner returns the label with which a grant's password is encrypted and decrypted.
func grantOwner(name string) string { return "grant " + name }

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
