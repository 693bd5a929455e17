package store

import (
	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// ActionRevokeAccounts records that a module or a node's own declaration no longer has some
// accounts, groups of accounts or SSH keys.
const ActionRevokeAccounts = "revoke_accounts"

var desiredModuleQuery = db.Define("modules/desired-named", SelectModules+`WHERE name = $1 AND desired`)

// FindDesiredModule returns the desired version of a module, or nil.
func FindDesiredModule(from db.Querier, name string) (*module.Module, error) {
	all, err := FindModules(from, desiredModuleQuery, name)
	if err != nil || len(all) == 0 {
		return nil, err
	}
	return all[0].Document, nil
}

// ModuleAccounts returns the accounts of a module, which may be nil.
func ModuleAccounts(m *module.Module) blueprint.Accounts {
	if m == nil {
		return blueprint.Accounts{}
	}
	return blueprint.Accounts{Resources: m.Resources, Values: m.Values}
}

// AuditRevokedAccounts records the logins that a change takes away, so that a restore can repeat that.
func (t *Tx) AuditRevokedAccounts(subject string, before, after blueprint.Accounts) error {
	revoked := before.RevokedBy(after)
	if len(revoked) == 0 {
		return nil
	}
	_, err := t.Audit(ActionRevokeAccounts, subject, db.Detail{"logins": revoked})
	return err
}

// RevokeOwnLogins takes logins out of a node's own declaration, and reports whether it had any.
func (t *Tx) RevokeOwnLogins(nodeID string, revoked []blueprint.Login) (bool, error) {
	own, err := FindOwnDeclaration(t, nodeID)
	if err != nil || !own.Found {
		return false, err
	}
	d, err := t.Store.OpenOwnInEffect(own)
	if err != nil {
		return false, err
	}
	kept, changed := blueprint.Accounts{Resources: d.Resources}.Without(revoked)
	if !changed {
		return false, nil
	}
	d.Resources = kept
	return true, t.PutOwnDeclaration(own, d)
}

// CheckNoRevokedLogins returns a conflict if the target blueprint still gives a node a version of
// a module with a login that the desired version has revoked.
func (t *Tx) CheckNoRevokedLogins(n api.Node) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	planned := findBlueprintNode(b, n.ID)
	if err != nil || planned == nil {
		return err
	}
	for _, p := range planned.Placements {
		for i := range b.Modules {
			placed := &b.Modules[i]
			if placed.Name != p.Module || placed.Version != p.Version || p.AsOf != 0 {
				continue
			}
			desired, err := FindDesiredModule(t, p.Module)
			if err != nil {
				return err
			}
			if revoked := ModuleAccounts(placed).RevokedBy(ModuleAccounts(desired)); len(revoked) > 0 {
				return api.Problemf(api.CodeConflict, "cannot accept the rollback of node %s: it would get version %d of module %s, "+
					"with the revoked %s; muster plan shows why the planner has not replaced that version", n.Title(), p.Version, p.Module, revoked[0])
			}
		}
	}
	return nil
}
