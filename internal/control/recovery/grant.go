package recovery

import (
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	// distrustGrantsQuery runs after the database was restored. A grant is a node's account at a provider,
	// such as a PostgreSQL server. An account that the restored database shows as not created yet may have
	// been created after the backup. The query therefore records an attempt to create each such account,
	// so that muster treats an existing account of that name as its own. The redundant first condition
	// lets the database use the partial index.
	distrustGrantsQuery = db.Define("recovery/distrust-grants", `
UPDATE grants SET creations = creations + 1
WHERE state IN ('wanted', 'revoking') AND state <> 'revoking'`)

	canRestoreGrantQuery = db.Define("recovery/can-restore-grant", `
SELECT 1 FROM providers p, nodes n WHERE p.name = $2 AND n.node_id = $3 AND NOT EXISTS (SELECT 1 FROM grants WHERE name = $1)`)
	supersedeGrantQuery = db.Define("recovery/supersede-grant", `
UPDATE grants SET state = 'revoked', sealed = $3, changed_at = $4, attempts = 0, error = '', retry_at = $4, recheck_until = $4
WHERE node_id = $1 AND provider = $2 AND state <> 'revoked'`)
	restoreGrantQuery = db.Define("recovery/restore-grant", `
INSERT INTO grants (name, provider, node_id, member_of, state, sealed, created_at, created_by, changed_at, attempts, retry_at, error, creations)
VALUES ($1, $2, $3, $4, 'live', $5, $6, $7, $6, 0, $6, $8, 1)`)
	revokeGrantQuery = db.Define("recovery/revoke-grant", `
UPDATE grants SET state = 'revoking', changed_at = $2, attempts = 0, retry_at = $2, error = '' WHERE name = $1 AND state IN ('wanted', 'live')`)
)

// lostGrant is the detail of an audit entry about a grant.
type lostGrant struct {
	Provider string `json:"provider"`
	Role     string `json:"role"`
	MemberOf string `json:"member_of"`
}

// restoreGrant records a node's account at a provider that was created after the backup from which the
// database was restored, so that the account can be revoked. The node keeps using the account, but the
// database no longer has its secret, and so cannot deliver that again.
func restoreGrant(c lostChange) (outcome, error) {
	g := detailOf[lostGrant](c)
	nodeID := c.name
	now := db.Micros(c.Now)
	canRestore, err := c.Get(canRestoreGrantQuery, []any{g.Role, g.Provider, nodeID}, new(int))
	if err != nil {
		return outcome{}, err
	}
	if !canRestore {
		return outcome{}, nil // the database has the grant already, or lacks its provider or node
	}
	// A node gets a new grant only after its previous grant at that provider was revoked, so any such
	// grant in the database is in fact revoked.
	if _, err := c.Exec(supersedeGrantQuery, nodeID, g.Provider, []byte{}, now); err != nil {
		return outcome{}, err
	}
	const problem = "the database lost its secret, so templates cannot use it; revoke it and grant again"
	_, err = c.Exec(restoreGrantQuery, g.Role, g.Provider, nodeID, g.MemberOf, []byte{}, now, c.entry.Actor, problem)
	// The outcome tells the operator what was done about the lost change.
	return repeated(true, "the account is recorded without its secret; revoke it and grant again"), err
}

// revokeGrant again marks a node's account at a provider for revocation, because the original revocation
// was lost when the database was restored.
func revokeGrant(c lostChange) (outcome, error) {
	g := detailOf[lostGrant](c)
	n, err := c.Exec(revokeGrantQuery, g.Role, c.Now)
	if err != nil {
		return outcome{}, err
	}
	if n > 0 {
		_, err = c.Audit("revoke_grant", store.NodeSubject(c.name), db.Detail{"provider": g.Provider, "role": g.Role})
	}
	return repeated(n > 0, "the grant is revoked at its provider after you resume"), err
}
