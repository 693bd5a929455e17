package secrets

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var (
	secretList = db.DefineList(&db.List{Name: "secrets/list", Key: []db.Key{db.TextKey("name")},
		Select: `SELECT name, version, set_at, set_by FROM secrets`})
	retainSecretQuery = db.Define("secret-versions/add", `
INSERT INTO secret_versions (name, version, sealed, first_version) SELECT name, version, sealed, first_version FROM secrets WHERE name = $1`)
	secretDigestsQuery      = db.Define("secrets/digests", `SELECT digests FROM secrets WHERE name = $1`)
	dropSecretVersionsQuery = db.Define("secret-versions/drop-all", `DELETE FROM secret_versions WHERE name = $1`)
	dropSecretQuery         = db.Define("secrets/drop", `DELETE FROM secrets WHERE name = $1`)
	secretUsersQuery        = db.Define("secret-uses/nodes", `
SELECT u.node_id, (SELECT count(*) FROM delivery_failures e WHERE e.node_id = u.node_id) > 0
 OR COALESCE((SELECT r.state FROM registrations r WHERE r.server_uuid = n.server_uuid), '') <> 'approved'
FROM secret_uses u JOIN nodes n ON n.node_id = u.node_id
WHERE u.name = $1 AND n.state <> 'decommissioned' AND n.policy <> 'expunged' ORDER BY u.node_id LIMIT $2`)
	putSecretQuery = db.Define("secrets/put", `
INSERT INTO secrets (name, version, sealed, set_at, set_by, first_version, digests) VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (name) DO UPDATE SET version = excluded.version, sealed = excluded.sealed, set_at = excluded.set_at, set_by = excluded.set_by,
 first_version = excluded.first_version, digests = excluded.digests`)

	getSecretVersionQuery = db.Define("secret-versions/get", `
SELECT sealed FROM secrets WHERE name = $1 AND version = $2 UNION ALL SELECT sealed FROM secret_versions WHERE name = $1 AND version = $2`)
)

// actionRemoveSecret is the audit action for the deletion of a secret.
const actionRemoveSecret = "remove_secret"

// allNodes is a value for the maxNodes of findSecretUses that is larger than any fleet.
const allNodes = 1 << 30

// findSecretUses fills in the modules and nodes that refer to each secret, with at most
// maxNodes nodes.
func findSecretUses(from db.Querier, maxNodes int, all ...*api.Secret) error {
	desired, err := store.FindModules(from, store.DesiredModulesQuery)
	if err != nil {
		return err
	}
	for _, x := range all {
		for _, v := range desired {
			if slices.Contains(v.Document.Secrets(), x.Name) {
				x.Modules = append(x.Modules, v.Name)
			}
		}
		// Ask for one more row than is listed, to learn whether there are more.
		if err := from.Each(secretUsersQuery, []any{x.Name, maxNodes + 1}, func(scan db.Scan) error {
			x.MoreNodes = len(x.Nodes) == maxNodes
			if x.MoreNodes {
				return nil
			}
			var node string
			var unreached bool
			if err := scan(&node, &unreached); err != nil {
				return err
			}
			x.Nodes = append(x.Nodes, node)
			if unreached {
				x.Unreached = append(x.Unreached, node)
			}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}

// SetSecret encrypts and stores a value, and publishes a new generation for each node
// that uses the newest version. A node whose declaration names the previous version by number keeps
// that version until the planner updates the declaration.
func (op Operations) SetSecret(ctx context.Context, name string, v api.SecretValue) (x api.Secret, err error) {
	// If this is a dry run, let its preview plan as if the secret had a new version.
	core.Assume(ctx, planner.WhatIf{Secret: name})
	if err := v.Validate(name); err != nil {
		return x, err
	}
	err = op.Write(ctx, "setting a secret", op.Now(), op.by, func(t *store.Tx) (err error) {
		var sealed []byte
		if x, sealed, err = store.FindSecret(t, name); err != nil {
			return err
		}
		if err := findSecretUses(t, allNodes, &x); err != nil {
			return err
		}
		// Keep the previous value for the nodes that still use that version. Open fails if there is no
		// previous value, or if the master key that encrypted it is lost.
		if prev, err := op.Vault.Open(sealed, secretOwner(name)); err == nil {
			if store.ConstantTimeEqual(prev, []byte(v.Value)) {
				// The value is unchanged, so no version is added.
				x.Exposed, err = store.FindSecretExposure(t, name)
				return err
			}
			if _, err := t.Exec(retainSecretQuery, name); err != nil {
				return err
			}
		}
		if err := PutSecret(t, &x, v.Value); err != nil {
			return err
		}
		for _, node := range x.Nodes {
			if err := op.deliverSecret(t, node, x); err != nil {
				return err
			}
		}
		if x.Exposed, err = store.FindSecretExposure(t, name); err != nil {
			return err
		}
		return t.PruneSecretVersions()
	})
	return x, err
}

// deliverSecret publishes a new generation of a node's declaration if the declaration uses x, the newest
// version of a secret. A node whose declaration names an older version is left alone.
func (s *Service) deliverSecret(t *store.Tx, nodeID string, x api.Secret) error {
	d, err := s.FindDeclaration(t, nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return nil // the change arrives with the next declaration
	} else if err != nil {
		return err
	}
	for _, use := range d.Declaration.SecretUses() {
		if use.Name != x.Name {
			continue
		}
		v, err := s.openSecret(t, use)
		if err != nil {
			return err
		}
		if v.Version == x.Version {
			return RedeclareNode(t, nodeID)
		}
	}
	return nil
}

// Secrets returns one page of secrets, without their values.
func (s *Service) Secrets(ctx context.Context, f api.SecretFilter) (page api.Page[api.Secret], err error) {
	q := secretList.Page(f.Paging)
	q.Search(f.Search, "name")
	q.Equal("name", f.Name)
	maxNodes := api.MaxListedNodes
	if f.Name != "" {
		maxNodes = allNodes
	}
	err = s.Snapshot(ctx, "listing secrets", func(r *db.ReadTx) error {
		if page, err = db.ReadPage(r, q, db.Row[api.Secret]); err != nil {
			return err
		}
		found := make([]*api.Secret, len(page.Items))
		for i := range found {
			found[i] = &page.Items[i]
			if found[i].Exposed, err = store.FindSecretExposure(r, found[i].Name); err != nil {
				return err
			}
		}
		return findSecretUses(r, maxNodes, found...)
	})
	return page, err
}

// RemoveSecret deletes a secret with all its versions. It fails if a module, node or
// placement refers to it.
func (op Operations) RemoveSecret(ctx context.Context, name string) error {
	return op.Write(ctx, "removing a secret", op.Now(), op.by, func(t *store.Tx) error {
		x, _, err := store.FindSecret(t, name)
		if err != nil {
			return err
		}
		if err := findSecretUses(t, allNodes, &x); err != nil {
			return err
		}
		switch {
		case x.Version == 0:
			return api.Problemf(api.CodeNotFound, "there is no secret %.48q; see muster secret ls", name)
		case len(x.Modules) > 0:
			return secretInUse("secret %s is used by module %s; first add a version without it, or remove the module", name, strings.Join(x.Modules, ", "))
		case len(x.Nodes) > 0:
			return secretInUse("secret %s is used by %s, such as %s; "+
				"first declare them without it, or wait until the placements that use it are removed",
				name, api.Count(len(x.Nodes), "node"), store.NodeTitle(t, x.Nodes[0]))
		}
		if err := checkSecretNotPlaced(t, name); err != nil {
			return err
		}
		for _, q := range []*db.Query{dropSecretVersionsQuery, store.DropSecretHoldersQuery} {
			if _, err := t.Exec(q, name); err != nil {
				return err
			}
		}
		if err := t.UpdateOne(dropSecretQuery, name); err != nil {
			return err
		}
		_, err = t.Audit(actionRemoveSecret, "secret/"+name, nil)
		return err
	})
}

// checkSecretNotPlaced returns an error if a placement of the target blueprint uses the named
// secret. findSecretUses can miss such a placement, because its declaration may not be published yet.
func checkSecretNotPlaced(t *store.Tx, name string) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	if b == nil {
		return nil // nothing has been planned yet
	}
	for i := range b.Nodes {
		for k := range b.Nodes[i].Placements {
			if p := &b.Nodes[i].Placements[k]; p.InDeclaration() && p.Secrets[name] > 0 {
				return secretInUse("secret %s is used by placement %s; wait until it is updated or removed", name, p.Name)
			}
		}
	}
	return nil
}

func secretInUse(format string, args ...any) error {
	p := api.Problemf(api.CodeConflict, format, args...)
	p.State = "in use"
	return p
}

// AddSecrets adds the secrets that a declaration references to its template values. A
// missing secret is skipped, so only the file that uses it fails on the node.
func (s *Service) AddSecrets(from db.Querier, nodeID string, d *resource.Declaration) error {
	secrets := map[resource.SecretVersion]resource.SecretContent{}
	for _, use := range d.SecretUses() {
		v, err := s.openSecret(from, use)
		if err != nil {
			return err
		}
		if v.Version > 0 {
			secrets[use] = v
		}
	}
	*d = d.WithSecrets(nodeID, secrets)
	return nil
}

// SecretValue returns the newest value of a secret, or "" if it is not set. It is for the
// control plane's own use, and must not reach the API.
func (s *Service) SecretValue(ctx context.Context, name string) (value string, err error) {
	err = s.Read(ctx, "reading a secret", func(r *db.ReadTx) error {
		v, err := s.openSecret(r, resource.SecretVersion{Name: name})
		value = v.Text
		return err
	})
	return value, err
}

// openSecret decrypts a version of a secret, or the newest version if use.Version is 0. It also falls back to
// the newest if the requested version is gone or unreadable, which happens after restoring an old blueprint
// or losing the master key. The result's version is 0 if the secret does not exist.
func (s *Service) openSecret(from db.Querier, use resource.SecretVersion) (none resource.SecretContent, err error) {
	if use.Version > 0 {
		sealed, err := FindSecretVersion(from, use)
		if err != nil {
			return none, err
		}
		if value, err := s.Vault.Open(sealed, secretOwner(use.Name)); err == nil {
			return resource.SecretContent{Version: use.Version, Text: string(value)}, nil
		}
	}
	x, sealed, err := store.FindSecret(from, use.Name)
	if err != nil {
		return none, err
	}
	if x.Version == 0 {
		return none, nil
	}
	value, err := s.Vault.Open(sealed, secretOwner(use.Name))
	if err != nil {
		return none, fmt.Errorf("secret %s: %w (was the master key changed? Set it again)", use.Name, err)
	}
	return resource.SecretContent{Version: x.Version, Text: string(value)}, nil
}

// RedeclareNode republishes a node's declaration under a new generation, because values
// that its templates use have changed.
func RedeclareNode(t *store.Tx, nodeID string) error {
	m, err := t.LoadMachineByNode(nodeID)
	if api.IsCode(err, api.CodeConflict) {
		return nil // the node no longer has its machine, and so receives no declarations
	}
	if err != nil {
		return err
	}
	if m.CheckNodeActive() != nil {
		return nil // the node no longer receives declarations
	}
	d, err := t.Store.FindDeclaration(t, nodeID)
	if errors.Is(err, store.ErrUndecryptable) {
		return nil // the change arrives with the next declaration
	}
	if err != nil {
		return err
	}
	if d.Generation == 0 {
		return nil // the node has no declaration yet
	}
	if _, err := t.AmendDeclaration(nodeID); !errors.Is(err, store.ErrUndecryptable) {
		return err
	}
	return nil
}

// ActionSetSecret is the audit action for a new value of a secret. The entry does not even
// hold a hash of the value, which would let a short secret be guessed.
const ActionSetSecret = "set_secret"

// secretOwner returns the label with which a secret's values are encrypted. Decryption needs the same
// label, so a stored value cannot be passed off as that of another secret.
func secretOwner(name string) string { return "secret " + name }

// PutSecret stores value as the next version of the secret x, audits that, and updates x to the new version.
func PutSecret(t *store.Tx, x *api.Secret, value string) error {
	sealed, err := t.Seal([]byte(value), secretOwner(x.Name))
	if err != nil {
		return err
	}
	digests, first, err := addDigest(t, x, value)
	if err != nil {
		return err
	}
	x.Version++
	x.SetAt = t.Now
	x.SetBy = t.Caller.String()
	if _, err := t.Exec(putSecretQuery, x.Name, x.Version, sealed, t.Now, x.SetBy, first, digests); err != nil {
		return err
	}
	_, err = t.Audit(ActionSetSecret, "secret/"+x.Name, db.Detail{"version": x.Version, "nodes": len(x.Nodes)})
	return err
}

// digestSize is the number of bytes kept of each value's hash. It is enough to tell one secret's values apart.
const digestSize = 8

// addDigest appends the digest of value to the digests of all versions of the secret x, and returns
// the list encrypted. first is the first version that had this value, or the new version if none had.
// With first, muster can tell that an operator has gone back to a value that an untrusted machine has
// seen, even if the version that had this value was deleted.
func addDigest(t *store.Tx, x *api.Secret, value string) (sealed []byte, first int64, err error) {
	if _, err := t.Get(secretDigestsQuery, []any{x.Name}, &sealed); err != nil {
		return nil, 0, err
	}
	owner := "secret digests " + x.Name
	sum := sha256.Sum256([]byte(value))
	digests, err := t.Store.Vault.Open(sealed, owner)
	if err != nil { // the secret is new, or its master key was lost
		// Use zeros for the earlier versions, so that a digest's position still gives its version.
		digests = make([]byte, x.Version*digestSize)
	}
	digests = append(digests, sum[:digestSize]...)
	for d := range slices.Chunk(digests, digestSize) {
		first++
		if bytes.Equal(d, sum[:digestSize]) {
			break
		}
	}
	sealed, err = t.Seal(digests, owner)
	return sealed, first, err
}

// FindSecretVersion returns the encrypted value of one version of a secret, or nil if it
// is not stored.
func FindSecretVersion(from db.Querier, v resource.SecretVersion) (sealed []byte, err error) {
	_, err = from.Get(getSecretVersionQuery, []any{v.Name, v.Version}, &sealed)
	return sealed, err
}
