package store

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// SelectModules selects module versions with their documents.
const SelectModules = `SELECT name, version, NULLIF(document, '') AS document, place, desired, added_at, added_by FROM modules `

var DesiredModulesQuery = db.Define("modules/desired", SelectModules+`WHERE desired ORDER BY name`)

// FindModules returns the module versions that q selects.
func FindModules(from db.Querier, q *db.Query, args ...any) ([]api.ModuleVersion, error) {
	return db.OrEmpty(db.Collect(from, q, args, ScanModule))
}

// ScanModule reads a row of SelectModules. If its document is NULL, Document stays nil.
func ScanModule(scan db.Scan) (v api.ModuleVersion, err error) {
	if err := scan(db.Fields(&v)); err != nil {
		return v, fmt.Errorf("module %s version %d: %w", v.Name, v.Version, err)
	}
	return v, nil
}

// ActionRevokeAccounts is the audit action for removing accounts, group memberships or SSH keys from a
// module or from a node's own declaration.
const ActionRevokeAccounts = "revoke_accounts"

// AuditRevokedAccess audits the access that is taken away when resources change from before to after.
// Agents remember revoked access too, but only if the change has reached them. The audit entry lets a
// restore revoke the access on the other nodes as well.
func (t *Tx) AuditRevokedAccess(subject string, before, after []resource.Resource) error {
	revoked := blueprint.RevokedAccess(before, after)
	if len(revoked) == 0 {
		return nil
	}
	_, err := t.Audit(ActionRevokeAccounts, subject, db.Detail{"access": revoked})
	return err
}
