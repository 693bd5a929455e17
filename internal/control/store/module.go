package store

import (
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// SelectModules selects module versions with their documents.
const SelectModules = `SELECT name, version, document, place, desired, added_at, added_by FROM modules `

var DesiredModulesQuery = db.Define("modules/desired", SelectModules+`WHERE desired ORDER BY name`)

// FindModules returns the module versions that q selects.
func FindModules(from db.Querier, q *db.Query, args ...any) (all []api.ModuleVersion, err error) {
	all = []api.ModuleVersion{}
	err = from.Each(q, args, func(scan func(...any) error) error {
		v, err := ScanModule(scan)
		all = append(all, v)
		return err
	})
	return all, err
}

// ScanModule reads a row of SelectModules. If its document is empty, Document stays nil.
func ScanModule(scan func(...any) error) (v api.ModuleVersion, err error) {
	var document string
	var at int64
	if err := scan(&v.Name, &v.Version, &document, &v.Place, &v.Desired, &at, &v.AddedBy); err != nil {
		return v, err
	}
	v.AddedAt = db.FromMicros(at)
	if document != "" {
		v.Document = &module.Module{}
		if err := json.Unmarshal([]byte(document), v.Document); err != nil {
			return v, fmt.Errorf("module %s version %d: %w", v.Name, v.Version, err)
		}
	}
	return v, nil
}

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
