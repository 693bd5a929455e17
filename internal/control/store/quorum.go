package store

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/membership"
)

// CanJoinQuorumSQL is the SQL condition, on a row of nodes, that the node does not run SmartOS. On
// SmartOS, the agent can neither be a member of a trust quorum nor format a disk.
const CanJoinQuorumSQL = `NOT EXISTS (SELECT 1 FROM sysinfos y WHERE y.server_uuid = nodes.server_uuid AND y.illumos)`

// AwaitsQuorumSQL is the SQL condition, on a row of nodes, that the node must still join a trust
// quorum before it enters service.
const AwaitsQuorumSQL = `(EXISTS (SELECT 1 FROM quorum_policy p WHERE p.id = 1 AND p.enabled)
 AND NOT EXISTS (SELECT 1 FROM quorum_members m WHERE m.node_id = nodes.node_id AND m.standing = 'member') AND ` + CanJoinQuorumSQL + `)`

var (
	getQuorumPolicyQuery = db.Define("quorum-policy/get", `SELECT enabled, recovery_key, label, allow_standalone FROM quorum_policy WHERE id = 1`)
	touchQuorumQuery     = db.Define("quorums/touch", `
UPDATE quorums SET rev = rev + 1, due = TRUE WHERE name = (SELECT quorum FROM quorum_members WHERE node_id = $1)`)
	standingQuery   = db.Define("quorum-members/standing", `SELECT quorum, standing FROM quorum_members WHERE node_id = $1`)
	awaitsJoinQuery = db.Define("quorum-members/awaited", `SELECT 1 FROM nodes WHERE node_id = $1 AND `+AwaitsQuorumSQL)
	// replaceInstallationKeyQuery replaces a key only if its stored value is still $3, so that it never
	// overwrites a key that another replica has just stored.
	replaceInstallationKeyQuery = db.Define("installation-keys/replace", `
INSERT INTO installation_keys (name, sealed) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET sealed = excluded.sealed WHERE installation_keys.sealed = $3`)
)

// FindQuorumPolicy returns the policy for trust quorums and disk encryption, which is disabled by
// default.
func FindQuorumPolicy(from db.Querier) (p api.QuorumPolicy, err error) {
	_, err = from.Get(getQuorumPolicyQuery, nil, &p.Enabled, &p.RecoveryKey, &p.Label, &p.AllowStandalone)
	return p, err
}

// A LinkFiller updates a node's Link to say whether the node is connected. It combines the stored Link with
// the polls that this replica has seen.
type LinkFiller func(*api.Node)

// FindStanding returns the name of a node's quorum, or "", and how far the node has come in joining or
// leaving that quorum.
func FindStanding(from db.Querier, nodeID string) (name string, s membership.Standing, err error) {
	_, err = from.Get(standingQuery, []any{nodeID}, &name, &s)
	return name, s, err
}

// TouchQuorum marks the trust quorum of a node as due for review. It also increases the quorum's
// revision, so that a concurrent review, which has not seen this transaction's changes, fails to save.
func (t *Tx) TouchQuorum(nodeID string) error {
	_, err := t.Exec(touchQuorumQuery, nodeID)
	return err
}

// syncQuorum marks a changed node's trust quorum for review. oldPolicy is the node's previous policy.
// syncQuorum refuses to cancel the node's removal once the quorum may have dropped the node, because the
// node's encrypted disks would not open again.
func (t *Tx) syncQuorum(n *api.Node, oldPolicy api.NodePolicy) error {
	if err := t.TouchQuorum(n.ID); err != nil {
		return err
	}
	cancelsRemoval := oldPolicy == api.PolicyGracefulRemove && n.Policy != oldPolicy && n.Policy != api.PolicyExpunged
	if !cancelsRemoval {
		return nil
	}
	name, standing, err := FindStanding(t, n.ID)
	if err != nil {
		return err
	}
	switch standing {
	case membership.Leaving:
		return api.Problemf(api.CodeConflict,
			"cannot cancel the removal of node %s: it is leaving its quorum; run muster disk encryption rotate %s --cancel first", n.Title(), name)
	case membership.Left:
		return api.Problemf(api.CodeConflict,
			"cannot cancel the removal of node %s: it has left quorum %s, so its encrypted disks do not open again; "+
				"after the removal, enroll its machine as a new node", n.Title(), name)
	}
	return nil
}

// MustJoinQuorum reports whether the quorum policy requires a node to join a trust quorum, and the
// node is not a member yet.
func MustJoinQuorum(from db.Querier, nodeID string) (bool, error) {
	return from.Get(awaitsJoinQuery, []any{nodeID}, new(int))
}

// awaitsQuorum reports whether the automatic event e of a node must wait until the node has joined or
// left its trust quorum.
func awaitsQuorum(from db.Querier, n *api.Node, e api.Event) (bool, error) {
	switch {
	case e == lifecycle.Confirm && n.State == api.NodeInitializing:
		return MustJoinQuorum(from, n.ID)
	case e == lifecycle.DecommissionNode && n.Policy == api.PolicyGracefulRemove:
		_, standing, err := FindStanding(from, n.ID)
		return standing.BlocksRemoval(), err
	}
	return false, nil
}

// markEncrypted sets Encrypted in each disk resource whose disk was adopted while the quorum policy
// was enabled. It changes the given slice in place, but points each affected resource at a copy of
// its Disk, so the original Disk values are not modified.
func markEncrypted(from db.Querier, nodeID string, all []resource.Resource) error {
	if !slices.ContainsFunc(all, func(r resource.Resource) bool { return r.Disk != nil }) {
		return nil
	}
	disks, err := FindNodeDisks(from, nodeID)
	if err != nil {
		return err
	}
	for i := range all {
		declared := all[i].Disk
		if declared == nil {
			continue
		}
		isEncrypted := slices.ContainsFunc(disks, func(d api.NodeDisk) bool {
			isDeclared := d.ID == declared.ID || (d.State == api.DiskInService && d.Disk.IsNamedBy(declared.Identity))
			return d.Encrypted && isDeclared
		})
		if isEncrypted {
			all[i].Disk = new(*declared)
			all[i].Disk.Encrypted = true
		}
	}
	return nil
}

const quorumKeyName = "quorums"

// openQuorumKey loads the key that signs the epochs of trust quorums, and creates the key if there is
// none. The key is created long before it is needed, so that even a backup from before the first quorum
// has the key to verify that quorum's certificates.
func (s *Store) openQuorumKey(ctx context.Context) error {
	owner := installationKeyOwner(quorumKeyName)
	for {
		sealed := []byte{}
		if err := s.Read(ctx, "reading the quorum key", func(r *db.ReadTx) error {
			_, err := r.Get(getInstallationKeyQuery, []any{quorumKeyName}, &sealed)
			return err
		}); err != nil {
			return err
		}
		if seed, err := s.Vault.Open(sealed, owner); err == nil {
			s.QuorumKey = ed25519.NewKeyFromSeed(seed)
			return nil
		}
		// No key is stored yet, or the stored key was encrypted with a lost master key. Store a new key
		// and read again, because another replica may have stored its own first.
		if err := s.Write(ctx, "saving the quorum key", time.Time{}, api.SystemCaller, func(t *Tx) error {
			seed := make([]byte, ed25519.SeedSize)
			rand.Read(seed)
			next, err := t.sealKey(seed, owner)
			if err != nil {
				return err
			}
			_, err = t.Exec(replaceInstallationKeyQuery, quorumKeyName, next, sealed)
			return err
		}); err != nil {
			return err
		}
	}
}
