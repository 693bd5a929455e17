package store

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// A key holder is a node that has the master key or may fetch it. Only package selfhost makes a
// node eligible, and it stops being eligible whenever it leaves the fleet.

const selectKeyHolders = `
SELECT h.node_id, h.state, h.changed_at, h.changed_by, h.replica_id, h.login, h.exposed_key <> '' AND EXISTS (
 SELECT 1 FROM master_key k WHERE k.id = 1 AND h.exposed_key IN (k.fingerprint, k.previous_fingerprint)), `

var (
	allKeyHoldersQuery = db.Define("key-holders/list", selectKeyHolders+NodeNameOf("h.node_id")+` FROM key_holders h ORDER BY h.node_id`)
	getKeyHolderQuery  = db.Define("key-holders/get", selectKeyHolders+NodeNameOf("h.node_id")+` FROM key_holders h WHERE h.node_id = $1`)
	putKeyHolderQuery  = db.Define("key-holders/put", `
INSERT INTO key_holders (node_id, state, changed_at, changed_by, replica_id, login, exposed_key) VALUES ($1, $2, $3, $4, $5, $6, '')
ON CONFLICT (node_id) DO UPDATE SET state = $2, changed_at = $3, changed_by = $4, replica_id = $5, login = $6`)
	exposeKeyQuery      = db.Define("key-holders/expose", `UPDATE key_holders SET exposed_key = $2 WHERE node_id = $1 AND state = 'released'`)
	dropKeyHoldersQuery = db.Define("key-holders/drop", `DELETE FROM key_holders WHERE node_id > '' AND state = 'released' AND exposed_key <> $1`)
	// DetachReplicasQuery removes replica $1, or every replica for "", from its node's row.
	DetachReplicasQuery = db.Define("key-holders/detach", `UPDATE key_holders SET replica_id = '' WHERE node_id > '' AND (replica_id = $1 OR $1 = '')`)
)

// Audit actions for key holders.
const (
	ActionAllowReplica     = "allow_replica"
	ActionDenyReplica      = "deny_replica"
	ActionDeliverMasterKey = "deliver_master_key"
	ActionReplicaRevoked   = "replica_revoked"
	ActionMasterKeyExposed = "master_key_exposed"
)

// A KeyHolder is a row of the table key_holders.
type KeyHolder struct {
	api.KeyHolder
	ReplicaID string
}

// Holds reports whether the node is trusted with the key.
func (h *KeyHolder) Holds() bool {
	return h.State != api.HolderRevoking && h.State != api.HolderReleased
}

// FindKeyHolders returns all key holders, sorted by node ID.
func FindKeyHolders(from db.Querier) ([]KeyHolder, error) {
	return findKeyHolders(from, allKeyHoldersQuery)
}

func findKeyHolders(from db.Querier, q *db.Query, args ...any) (all []KeyHolder, err error) {
	err = from.Each(q, args, func(scan func(...any) error) error {
		var h KeyHolder
		var at int64
		err := scan(&h.NodeID, &h.State, &at, &h.ChangedBy, &h.ReplicaID, &h.Login, &h.Exposed, &h.Node)
		h.ChangedAt, h.Exposed = db.FromMicros(at), h.Exposed || h.State == api.HolderRevoking
		all = append(all, h)
		return err
	})
	return all, err
}

// FindKeyHolder returns a node's row. Its state is empty if there is none.
func FindKeyHolder(from db.Querier, nodeID string) (KeyHolder, error) {
	all, err := findKeyHolders(from, getKeyHolderQuery, nodeID)
	if len(all) == 0 {
		return KeyHolder{KeyHolder: api.KeyHolder{NodeID: nodeID}}, err
	}
	return all[0], err
}

// KeyHolders returns all key holders, sorted by node ID.
func (s *Store) KeyHolders(ctx context.Context) (all []KeyHolder, err error) {
	err = s.Read(ctx, "listing the nodes that have the master key", func(r *db.ReadTx) (err error) {
		all, err = FindKeyHolders(r)
		return err
	})
	return all, err
}

// PutKeyHolder stores a node's row.
func (t *Tx) PutKeyHolder(h KeyHolder) error {
	_, err := t.Exec(putKeyHolderQuery, h.NodeID, string(h.State), db.Micros(h.ChangedAt), h.ChangedBy, h.ReplicaID, h.Login)
	return err
}

// SetKeyHolderState stores h with a new state, and audits that as action.
func (t *Tx) SetKeyHolderState(h KeyHolder, state api.HolderState, action string, d db.Detail) error {
	h.State, h.ChangedAt, h.ChangedBy = state, t.Now, t.Caller.String()
	if err := t.PutKeyHolder(h); err != nil {
		return err
	}
	_, err := t.Audit(action, NodeSubject(h.NodeID), d)
	return err
}

// DenyKeyHolder ends a node's permission to run a replica, and reports whether it had that.
func (t *Tx) DenyKeyHolder(nodeID string) (bool, error) {
	h, err := FindKeyHolder(t, nodeID)
	if err != nil || h.State != api.HolderAllowed && h.State != api.HolderInstalled {
		return false, err
	}
	return true, t.SetKeyHolderState(h, api.HolderLeaving, ActionDenyReplica, nil)
}

// EndKeyHolder starts revoking the database access of a node that has the master key, and asks
// for a rotation. It does nothing for any other node.
func (t *Tx) EndKeyHolder(nodeID string) error {
	h, err := FindKeyHolder(t, nodeID)
	if err != nil || h.State == "" || !h.Holds() {
		return err
	}
	return t.SetKeyHolderState(h, api.HolderRevoking, ActionMasterKeyExposed, db.Detail{"next": "muster master-key rotate"})
}

// SuspendKeyHolder denies an allowed node whose credential goes to whoever holds an enrollment
// token. Its replica keeps running until it is replaced, or an admin allows the node again.
func (t *Tx) SuspendKeyHolder(nodeID string) error {
	h, err := FindKeyHolder(t, nodeID)
	if err != nil || h.State != api.HolderAllowed {
		return err
	}
	return t.SetKeyHolderState(h, api.HolderLeaving, ActionDenyReplica, db.Detail{"reason": "the node was enrolled again"})
}

// SharesLogin reports whether a node that is still trusted uses h's login.
func SharesLogin(all []KeyHolder, h KeyHolder) bool {
	return slices.ContainsFunc(all, func(o KeyHolder) bool { return o.Holds() && o.Login == h.Login })
}
