package store

import (
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

var (
	getSecretQuery = db.Define("secrets/get", `SELECT sealed, version, set_at, set_by FROM secrets WHERE name = $1`)

	addSecretUseQuery   = db.Define("secret-uses/add", `INSERT INTO secret_uses (node_id, name) VALUES ($1, $2)`)
	dropSecretUsesQuery = db.Define("secret-uses/drop", `DELETE FROM secret_uses WHERE node_id = $1`)

	nodeSecretPinsQuery         = db.Define("secret-pins/node", `SELECT name, version FROM secret_pins WHERE node_id = $1`)
	addSecretPinQuery           = db.Define("secret-pins/add", `INSERT INTO secret_pins (node_id, name, version) VALUES ($1, $2, $3)`)
	dropSecretPinQuery          = db.Define("secret-pins/drop", `DELETE FROM secret_pins WHERE node_id = $1 AND name = $2 AND version = $3`)
	unpinnedSecretVersionsQuery = db.Define("secret-versions/unpinned", `
SELECT v.name, v.version FROM secret_versions v WHERE NOT EXISTS (
 SELECT 1 FROM secret_pins p JOIN nodes n ON n.node_id = p.node_id
 WHERE p.name = v.name AND p.version = v.version AND n.state <> 'decommissioned' AND n.policy <> 'expunged')`)
	dropSecretVersionQuery = db.Define("secret-versions/drop", `DELETE FROM secret_versions WHERE name = $1 AND version = $2`)
)

// FindSecret returns a secret and its encrypted value. The version is 0 if it does not
// exist.
func FindSecret(from db.Querier, name string) (x api.Secret, sealed []byte, err error) {
	x.Name = name
	_, err = from.Get(getSecretQuery, []any{name}, &sealed, db.Fields(&x))
	return x, sealed, err
}

// CheckSecretsExist rejects references to secrets that do not exist, so that a typo is
// reported to its author instead of failing across the fleet.
func CheckSecretsExist(from db.Querier, names []string) error {
	for _, name := range names {
		x, _, err := FindSecret(from, name)
		if err != nil {
			return err
		}
		if x.Version == 0 {
			return api.Invalid("resources", "a template refers to secret %s, which does not exist; run muster secret set %[1]s", name)
		}
	}
	return nil
}

// A SecretVersionSet is a set of versions of secrets.
type SecretVersionSet map[resource.SecretVersion]bool

func (s SecretVersionSet) add(versions map[string]int64) {
	for name, version := range versions {
		if version > 0 {
			s[resource.SecretVersion{Name: name, Version: version}] = true
		}
	}
}

// FindSecretVersions runs a query for the names and versions of secrets.
func FindSecretVersions(from db.Querier, q *db.Query, args ...any) (SecretVersionSet, error) {
	all := SecretVersionSet{}
	err := from.Each(q, args, func(scan db.Scan) error {
		var v resource.SecretVersion
		err := scan(&v.Name, &v.Version)
		all[v] = true
		return err
	})
	return all, err
}

// PinnedSecrets returns the secret versions that a blueprint refers to. b may be nil.
func PinnedSecrets(b *api.Blueprint) SecretVersionSet {
	all := SecretVersionSet{}
	if b == nil {
		return all
	}
	for i := range b.Nodes {
		for k := range b.Nodes[i].Placements {
			p := &b.Nodes[i].Placements[k]
			all.add(p.Secrets)
			for _, c := range p.Changes {
				if name, isSecret := strings.CutPrefix(c.Name, resource.SecretPrefix); isSecret {
					all.add(map[string]int64{name: api.SecretVersionOf(c.From)})
					all.add(map[string]int64{name: api.SecretVersionOf(c.To)})
				}
			}
		}
	}
	return all
}

// PruneSecretVersions deletes the earlier values of secrets that neither the target
// blueprint nor an active node's latest declaration refers to.
func (t *Tx) PruneSecretVersions() error {
	return t.pruneSecretVersions(func() (*api.Blueprint, error) {
		_, b, err := t.Store.FindTargetBlueprint(t)
		return b, err
	})
}

// PruneSecretVersionsFor is PruneSecretVersions for a transaction that makes b the target blueprint.
func (t *Tx) PruneSecretVersionsFor(b *api.Blueprint) error {
	return t.pruneSecretVersions(func() (*api.Blueprint, error) { return b, nil })
}

// pruneSecretVersions implements PruneSecretVersions. The function target returns the target
// blueprint, and is called only if there may be something to delete.
func (t *Tx) pruneSecretVersions(target func() (*api.Blueprint, error)) error {
	unused, err := FindSecretVersions(t, unpinnedSecretVersionsQuery)
	if err != nil {
		return err
	}
	if len(unused) == 0 {
		return nil
	}
	b, err := target()
	if err != nil {
		return err
	}
	pinned := PinnedSecrets(b)
	for v := range unused {
		if pinned[v] {
			continue
		}
		if _, err := t.Exec(dropSecretVersionQuery, v.Name, v.Version); err != nil {
			return err
		}
	}
	return nil
}

// saveSecretUses records the secrets that a node's latest declaration d refers to. Where d asks for a
// specific version of a secret, it also records a pin, which keeps that version from being deleted.
// If d drops a pin, the old versions that nothing needs any longer are deleted.
func (t *Tx) saveSecretUses(nodeID string, d *resource.Declaration) error {
	if _, err := t.Exec(dropSecretUsesQuery, nodeID); err != nil {
		return err
	}
	for _, name := range d.Secrets() {
		if _, err := t.Exec(addSecretUseQuery, nodeID, name); err != nil {
			return err
		}
	}
	if err := t.noteSecretsHeld(nodeID, d); err != nil {
		return err
	}
	// Start with the node's previous pins, and take out those that d still has. The rest are released.
	released, err := FindSecretVersions(t, nodeSecretPinsQuery, nodeID)
	if err != nil {
		return err
	}
	for _, v := range d.SecretUses() {
		if v.Version == 0 || released[v] {
			delete(released, v)
		} else if _, err := t.Exec(addSecretPinQuery, nodeID, v.Name, v.Version); err != nil {
			return err
		}
	}
	if len(released) == 0 {
		return nil
	}
	for v := range released {
		if _, err := t.Exec(dropSecretPinQuery, nodeID, v.Name, v.Version); err != nil {
			return err
		}
	}
	return t.PruneSecretVersions()
}
