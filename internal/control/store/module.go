package store

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// SelectModules selects module versions with their documents.
const SelectModules = `SELECT name, version, NULLIF(document, '') AS document, place, kept_rule, desired, added_at, added_by FROM modules `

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
	if v.KeptRule != nil {
		v.Place = v.KeptRule.String()
		if v.Document != nil {
			v.Document.Place = *v.KeptRule
		}
	}
	return v, nil
}

// ActionRevokeAccounts is the audit action for removing accounts, group memberships or SSH keys from a
// module, or from the resources declared directly on a node.
const ActionRevokeAccounts = "revoke_accounts"

// AuditRevokedAccess records in the audit log the accounts, group memberships and SSH keys that the old
// resources (before) grant and the new ones (after) do not. If the database is later restored from an
// older backup, that access would come back. Agents that have seen the change remember to keep it
// revoked; the audit entry lets the restore revoke it on the other nodes as well.
func (t *Tx) AuditRevokedAccess(subject string, before, after []resource.Resource) error {
	revoked := blueprint.RevokedAccess(before, after)
	if len(revoked) == 0 {
		return nil
	}
	_, err := t.Audit(ActionRevokeAccounts, subject, db.Detail{"access": revoked})
	return err
}
