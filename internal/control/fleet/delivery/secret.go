package delivery

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	allSecretsQuery = db.Define("secrets/all", `SELECT name, version, set_at, set_by FROM secrets ORDER BY name`)
	putSecretQuery  = db.Define("secrets/put", `
INSERT INTO secrets (name, version, sealed, set_at, set_by) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (name) DO UPDATE SET version = excluded.version, sealed = excluded.sealed, set_at = excluded.set_at, set_by = excluded.set_by`)
	dropSecretQuery  = db.Define("secrets/drop", `DELETE FROM secrets WHERE name = $1`)
	secretUsersQuery = db.Define("secret-uses/nodes", `
SELECT u.node_id, (SELECT count(*) FROM delivery_failures e WHERE e.node_id = u.node_id) > 0
 OR COALESCE((SELECT r.state FROM registrations r WHERE r.server_uuid = n.server_uuid), '') <> 'approved'
FROM secret_uses u JOIN nodes n ON n.node_id = u.node_id
WHERE u.name = $1 AND n.state <> 'decommissioned' AND n.policy <> 'expunged' ORDER BY u.node_id`)
)

// Audit actions for secrets. The entries do not even hold a hash of the value, which
// would let a short secret be guessed.
const (
	ActionSetSecret    = "set_secret"
	ActionRemoveSecret = "remove_secret"
)

func secretOwner(name string) string { return "secret " + name }

// findSecretUses fills in the modules and nodes that refer to each secret.
func findSecretUses(from db.Querier, all ...*api.Secret) error {
	wanted, err := store.FindModules(from, store.DesiredModulesQuery)
	if err != nil {
		return err
	}
	for _, x := range all {
		for _, v := range wanted {
			if slices.Contains(v.Document.Secrets(), x.Name) {
				x.Modules = append(x.Modules, v.Name)
			}
		}
		if err := from.Each(secretUsersQuery, []any{x.Name}, func(scan func(...any) error) error {
			var node string
			var unreached bool
			err := scan(&node, &unreached)
			if x.Nodes = append(x.Nodes, node); unreached {
				x.Unreached = append(x.Unreached, node)
			}
			return err
		}); err != nil {
			return err
		}
	}
	return nil
}

// SetSecret encrypts and stores a value, and publishes a new generation for each node
// that refers to it.
func (s *Service) SetSecret(ctx context.Context, now time.Time, by api.Caller, name string, v api.SecretValue) (x api.Secret, err error) {
	if err := v.Validate(name); err != nil {
		return x, err
	}
	err = s.Write(ctx, "setting a secret", now, by, func(t *store.Tx) (err error) {
		var sealed []byte
		if x, sealed, err = store.FindSecret(t, name); err != nil {
			return err
		}
		if err := findSecretUses(t, &x); err != nil {
			return err
		}
		if prev, err := s.Vault.Open(sealed, secretOwner(name)); err == nil && store.ConstantTimeEqual(prev, []byte(v.Value)) {
			return nil
		}
		nonce, err := s.RandomBytes(s.Vault.NonceSize())
		if err != nil {
			return err
		}
		x.Version, x.SetAt, x.SetBy = x.Version+1, t.Now, by.String()
		if _, err := t.Exec(putSecretQuery, name, x.Version, s.Vault.Seal(nonce, []byte(v.Value), secretOwner(name)), db.Micros(t.Now), x.SetBy); err != nil {
			return err
		}
		if _, err := t.Audit(ActionSetSecret, "secret/"+name, db.Detail{"version": x.Version, "nodes": len(x.Nodes)}); err != nil {
			return err
		}
		for _, node := range x.Nodes {
			if err := redeclareNode(t, node); err != nil {
				return err
			}
		}
		return nil
	})
	return x, err
}

// Secrets returns all secrets, without their values.
func (s *Service) Secrets(ctx context.Context) (all []api.Secret, err error) {
	err = s.Snapshot(ctx, "listing secrets", func(r *db.ReadTx) error {
		var found []*api.Secret
		if err := r.Each(allSecretsQuery, nil, func(scan func(...any) error) error {
			var at int64
			x := new(api.Secret)
			err := scan(&x.Name, &x.Version, &at, &x.SetBy)
			x.SetAt, found = db.FromMicros(at), append(found, x)
			return err
		}); err != nil {
			return err
		}
		err := findSecretUses(r, found...)
		all = make([]api.Secret, len(found))
		for i, x := range found {
			all[i] = *x
		}
		return err
	})
	return all, err
}

// RemoveSecret deletes a secret. It fails if a module or node refers to it.
func (s *Service) RemoveSecret(ctx context.Context, now time.Time, by api.Caller, name string) error {
	return s.Write(ctx, "removing a secret", now, by, func(t *store.Tx) error {
		x, _, err := store.FindSecret(t, name)
		if err == nil {
			err = findSecretUses(t, &x)
		}
		switch {
		case err != nil:
			return err
		case x.Version == 0:
			return api.Problemf(api.CodeNotFound, "there is no secret %.48q; see muster secret ls", name)
		case len(x.Modules) > 0:
			return secretInUse("secret %s is used by module %s; first add a version without it, or remove the module", name, strings.Join(x.Modules, ", "))
		case len(x.Nodes) > 0:
			return secretInUse("secret %s is used by %s, such as %s; first declare them without it, or wait until the placements that use it are removed", name, api.Count(len(x.Nodes), "node"), store.NodeTitle(t, x.Nodes[0]))
		}
		if err := t.UpdateOne(dropSecretQuery, name); err != nil {
			return err
		}
		_, err = t.Audit(ActionRemoveSecret, "secret/"+name, nil)
		return err
	})
}

func secretInUse(format string, args ...any) error {
	p := api.Problemf(api.CodeConflict, format, args...)
	p.State = "in use"
	return p
}

// addSecrets adds the secrets that a declaration references to its template values. A
// missing secret is skipped, so only the file that uses it fails on the node.
func (s *Service) addSecrets(from db.Querier, d *resource.Declaration) error {
	for _, name := range d.Secrets() {
		x, sealed, err := store.FindSecret(from, name)
		if err != nil {
			return err
		}
		if x.Version == 0 {
			continue
		}
		value, err := s.Vault.Open(sealed, secretOwner(name))
		if err != nil {
			return fmt.Errorf("secret %s: %w (was the master key changed? Set it again)", name, err)
		}
		if d.Values == nil {
			d.Values = map[string]string{}
		}
		d.Values[resource.SecretPrefix+name] = string(value)
	}
	return nil
}
