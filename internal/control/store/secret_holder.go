package store

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

// A machine may keep every secret that it was ever given. So when a machine loses the fleet's trust,
// its secrets count as exposed, until the values that it knew are no longer in use.

// ActionSecretExposed is the audit action for a secret that an untrusted machine knows.
const ActionSecretExposed = "secret_exposed"

const orNewerSecretHolder = `
ON CONFLICT (node_id, name, exposed) DO UPDATE SET version = excluded.version WHERE secret_holders.version < excluded.version`

var (
	holdSecretQuery = db.Define("secret-holders/hold", `
INSERT INTO secret_holders (node_id, name, exposed, version) SELECT $1, name, FALSE, version FROM secrets WHERE name = $2`+orNewerSecretHolder)
	holdUsedSecretsQuery = db.Define("secret-holders/hold-used", `
INSERT INTO secret_holders (node_id, name, exposed, version)
SELECT u.node_id, u.name, FALSE, s.version FROM secret_uses u JOIN secrets s ON s.name = u.name WHERE u.node_id = $1`+orNewerSecretHolder)
	exposeSecretQuery = db.Define("secret-holders/expose", `
INSERT INTO secret_holders (node_id, name, exposed, version) VALUES ($1, $2, TRUE, $3)`+orNewerSecretHolder)
	nodeSecretsQuery = db.Define("secret-holders/node", `SELECT name, version FROM secret_holders WHERE node_id = $1 AND exposed = $2 ORDER BY name`)
	exposedToQuery   = db.Define("secret-holders/exposed-to", `
SELECT h.node_id, `+NodeNameOf("h.node_id")+` FROM secret_holders h WHERE h.name = $1 AND h.exposed = TRUE AND h.version >= $2 ORDER BY 2, 1`)
	everExposedQuery = db.Define("secret-holders/secrets", `
SELECT s.name FROM secrets s WHERE EXISTS (SELECT 1 FROM secret_holders h WHERE h.name = s.name AND h.exposed = TRUE) ORDER BY s.name`)
	firstVersionQuery = db.Define("secrets/first-version", `SELECT first_version FROM secrets WHERE name = $1`)
	oldestPinQuery    = db.Define("secret-pins/oldest", `
SELECT v.first_version FROM secret_versions v WHERE v.name = $1 AND EXISTS (
 SELECT 1 FROM secret_pins p JOIN nodes n ON n.node_id = p.node_id
 WHERE p.name = v.name AND p.version = v.version AND n.state <> 'decommissioned' AND n.policy <> 'expunged')
ORDER BY v.first_version LIMIT 1`)
	// DropSecretHoldersQuery deletes the record of which nodes were given a secret. Run it when the
	// secret is deleted, because a new secret of that name starts again at version 1.
	DropSecretHoldersQuery = db.Define("secret-holders/drop", `DELETE FROM secret_holders WHERE name = $1`)
)

// noteSecretsHeld records that a node is given the secrets to which the declaration d refers. It records
// the newest version of each secret even if d asks for an older one, because the node receives the newest
// version if the older one no longer exists.
func (t *Tx) noteSecretsHeld(nodeID string, d *resource.Declaration) error {
	for _, name := range d.SharedSecrets() {
		if _, err := t.Exec(holdSecretQuery, nodeID, name); err != nil {
			return err
		}
	}
	return nil
}

// oldestVersionInUse returns two version numbers of the named secret: that of the oldest value that is
// still in use, and that of the current value. A value is in use if it is current, or if a node of the
// fleet is still kept on (pins) its version. If consecutive versions have the same value, the number of
// the first of them is returned.
func oldestVersionInUse(from db.Querier, name string) (oldest, newest int64, err error) {
	if _, err := from.Get(firstVersionQuery, []any{name}, &newest); err != nil {
		return 0, 0, err
	}
	oldest = newest // unless a node pins a version
	_, err = from.Get(oldestPinQuery, []any{name}, &oldest)
	return min(oldest, newest), newest, err
}

// KnownSecrets returns the names of the secrets for which a node was given a value that is still in use.
// If onlyExposed is true, it considers only the values that ExposeSecret has marked, which are those
// that the node's machine had when it stopped being trusted.
func (s *Store) KnownSecrets(ctx context.Context, nodeID string, onlyExposed bool) ([]string, error) {
	return db.Load(ctx, s.Snapshot, "listing the secrets that a node knows", func(r *db.ReadTx) (known []string, err error) {
		held, err := findHeldSecrets(r, nodeID, onlyExposed)
		if err != nil {
			return nil, err
		}
		for _, v := range held {
			oldest, _, err := oldestVersionInUse(r, v.Name)
			if err != nil {
				return nil, err
			}
			if oldest <= v.Version {
				known = append(known, v.Name)
			}
		}
		return known, nil
	})
}

func findHeldSecrets(from db.Querier, nodeID string, exposed bool) ([]resource.SecretVersion, error) {
	return db.Select[resource.SecretVersion](from, nodeSecretsQuery, nodeID, exposed)
}

// ExposeSecrets marks every secret that a node was given as exposed, because its machine is no longer
// trusted. That includes the secrets' earlier values, which undoing a rollout could bring back into
// use.
func (t *Tx) ExposeSecrets(nodeID string) error {
	held, err := findHeldSecrets(t, nodeID, false)
	if err != nil {
		return err
	}
	for _, v := range held {
		if err := t.ExposeSecret(nodeID, v); err != nil {
			return err
		}
		if _, err := t.Audit(ActionSecretExposed, "secret/"+v.Name, db.Detail{"node_id": nodeID, "version": v.Version}); err != nil {
			return err
		}
	}
	return nil
}

// ExposeSecretsOfReplaced is like ExposeSecrets, for a node that has moved to new hardware. The old machine
// knows the per-node values that were derived from secrets for this node, and the new machine goes on using
// the same values. So the secrets from which they were derived are marked as exposed too.
func (t *Tx) ExposeSecretsOfReplaced(nodeID string) error {
	if _, err := t.Exec(holdUsedSecretsQuery, nodeID); err != nil {
		return err
	}
	return t.ExposeSecrets(nodeID)
}

// ExposeSecret records that an untrusted machine knows the versions of a secret up to v.
func (t *Tx) ExposeSecret(nodeID string, v resource.SecretVersion) error {
	_, err := t.Exec(exposeSecretQuery, nodeID, v.Name, v.Version)
	return err
}

// FindSecretExposure returns the untrusted nodes that know a value of the named secret, if that value is
// still in use. It returns nil if there are no such nodes.
func FindSecretExposure(from db.Querier, name string) (*api.SecretExposure, error) {
	oldest, newest, err := oldestVersionInUse(from, name)
	if err != nil {
		return nil, err
	}
	nodesThatKnow := func(version int64) ([]string, error) {
		return db.Collect(from, exposedToQuery, []any{name, version}, func(scan db.Scan) (string, error) {
			var id, hostname string
			err := scan(&id, &hostname)
			return api.NodeTitle(id, hostname, ""), err
		})
	}
	// Prefer the nodes that know the current value to those that know only an earlier value.
	for _, version := range slices.Compact([]int64{newest, oldest}) {
		nodes, err := nodesThatKnow(version)
		if err != nil {
			return nil, err
		}
		if len(nodes) > 0 {
			return &api.SecretExposure{Nodes: nodes, Changed: version < newest}, nil
		}
	}
	return nil, nil
}

// SecretExposures returns the exposed secrets, by name.
func (s *Store) SecretExposures(ctx context.Context) (map[string]api.SecretExposure, error) {
	return db.Load(ctx, s.Snapshot, "listing the exposed secrets", func(r *db.ReadTx) (map[string]api.SecretExposure, error) {
		names, err := db.Select[string](r, everExposedQuery)
		if err != nil {
			return nil, err
		}
		all := map[string]api.SecretExposure{}
		for _, name := range names {
			e, err := FindSecretExposure(r, name)
			if err != nil {
				return nil, err
			}
			if e != nil {
				all[name] = *e
			}
		}
		return all, nil
	})
}
