package recovery

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	// The account of a pending grant may have been created since, and is then muster's. The first
	// condition selects the partial index.
	distrustGrantsQuery = db.Define("recovery/distrust-grants", `UPDATE grants SET creations = creations + 1 WHERE state IN ('wanted', 'revoking') AND state <> 'revoking'`)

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

// restoreLostGrant records an account that the lost change e created, so that it can be
// revoked. The node keeps using it, but its secret cannot be delivered again.
func restoreLostGrant(t *store.Tx, e api.AuditEntry, nodeID string) error {
	var g lostGrant
	if err := json.Unmarshal(e.Detail, &g); err != nil {
		return err
	}
	if can, err := t.Get(canRestoreGrantQuery, []any{g.Role, g.Provider, nodeID}, new(int)); err != nil || !can {
		return err
	}
	// A node gets a new grant only after its previous one was revoked.
	if _, err := t.Exec(supersedeGrantQuery, nodeID, g.Provider, []byte{}, db.Micros(t.Now)); err != nil {
		return err
	}
	const problem = "the database lost its secret, so templates cannot use it; revoke it and grant again"
	if _, err := t.Exec(restoreGrantQuery, g.Role, g.Provider, nodeID, g.MemberOf, []byte{}, db.Micros(t.Now), e.Actor, problem); err != nil {
		return err
	}
	_, err := t.Audit("grant", store.NodeSubject(nodeID), db.Detail{"provider": g.Provider, "role": g.Role, "member_of": g.MemberOf, "lost_action": "grant"})
	return err
}

// repeatGrantRevocation revokes the grant that the lost change e had revoked.
func repeatGrantRevocation(t *store.Tx, e api.AuditEntry, nodeID string) error {
	var g lostGrant
	if err := json.Unmarshal(e.Detail, &g); err != nil {
		return err
	}
	if changed, err := t.Exec(revokeGrantQuery, g.Role, db.Micros(t.Now)); err != nil || changed == 0 {
		return err
	}
	_, err := t.Audit("revoke_grant", store.NodeSubject(nodeID), db.Detail{"provider": g.Provider, "role": g.Role, "lost_action": "revoke_grant"})
	return err
}
