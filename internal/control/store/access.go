package store

import (
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// ActionRevokeAccounts records that a module or a node's own declaration no longer has some
// accounts, groups of accounts or SSH keys.
const ActionRevokeAccounts = "revoke_accounts"

// AuditRevokedAccess records the access that a change of resources takes away. Agents remember that
// too, but after a restore it must also stay away from the nodes that the change never reached.
func (t *Tx) AuditRevokedAccess(subject string, before, after []resource.Resource) error {
	revoked := blueprint.RevokedAccess(before, after)
	if len(revoked) == 0 {
		return nil
	}
	_, err := t.Audit(ActionRevokeAccounts, subject, db.Detail{"access": revoked})
	return err
}
