package store

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// A key holder is a node that has the master key or may fetch it. Only ChooseKeyHolder makes a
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
	releaseKeyHolderQuery = db.Define("key-holders/release", `
UPDATE key_holders SET state = 'released', login = '', exposed_key = (SELECT fingerprint FROM master_key WHERE id = 1) WHERE node_id = $1 AND state = 'revoking'`)
	exposeKeyQuery        = db.Define("key-holders/expose", `UPDATE key_holders SET exposed_key = $2 WHERE node_id = $1 AND state = 'released'`)
	dropKeyHoldersQuery   = db.Define("key-holders/drop", `DELETE FROM key_holders WHERE node_id > '' AND state = 'released' AND exposed_key <> $1`)
	detachReplicasQuery   = db.Define("key-holders/detach", `UPDATE key_holders SET replica_id = '' WHERE node_id > '' AND (replica_id = $1 OR $1 = '')`)
	dropNodeReplicasQuery = db.Define("replicas/drop-node", `DELETE FROM replicas WHERE replica_id > '' AND node_id = $1`)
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

// holds reports whether the node is trusted with the key.
func (h *KeyHolder) holds() bool {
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

// findKeyHolder returns a node's row. Its state is empty if there is none.
func findKeyHolder(from db.Querier, nodeID string) (KeyHolder, error) {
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

func (t *Tx) putKeyHolder(h KeyHolder) error {
	_, err := t.Exec(putKeyHolderQuery, h.NodeID, string(h.State), db.Micros(h.ChangedAt), h.ChangedBy, h.ReplicaID, h.Login)
	return err
}

func (t *Tx) setKeyHolderState(h KeyHolder, state api.HolderState, action string, d db.Detail) error {
	h.State, h.ChangedAt, h.ChangedBy = state, t.Now, t.Caller.String()
	if err := t.putKeyHolder(h); err != nil {
		return err
	}
	_, err := t.Audit(action, NodeSubject(h.NodeID), d)
	return err
}

// ChooseKeyHolder allows or denies a node to run a replica, and with it to fetch the master key.
func (s *Store) ChooseKeyHolder(ctx context.Context, now time.Time, by api.Caller, nodeID string, allow bool) error {
	if err := by.Require(api.ActMasterKey, "choose the nodes that receive the master key"); err != nil {
		return err
	}
	return s.Write(ctx, "choosing a node for the control plane", now, by, func(t *Tx) error {
		n, err := FindNodeByID(t, nodeID)
		if err != nil {
			return err
		}
		h, err := findKeyHolder(t, nodeID)
		switch {
		case err != nil:
			return err
		case allow:
			return t.allowKeyHolder(n, h)
		case h.State == "":
			return api.Problemf(api.CodeNotFound, "node %s does not have the master key; see muster master-key show", n.Title())
		}
		_, err = t.DenyKeyHolder(nodeID)
		return err
	})
}

// DenyKeyHolder ends a node's permission to run a replica, and reports whether it had that.
func (t *Tx) DenyKeyHolder(nodeID string) (bool, error) {
	h, err := findKeyHolder(t, nodeID)
	if err != nil || h.State != api.HolderAllowed && h.State != api.HolderInstalled {
		return false, err
	}
	return true, t.setKeyHolderState(h, api.HolderLeaving, ActionDenyReplica, nil)
}

func (t *Tx) allowKeyHolder(n api.Node, h KeyHolder) error {
	refuse := func(reason string) error {
		return api.Problemf(api.CodeConflict, "cannot allow node %s to receive the master key: %s", n.Title(), reason)
	}
	p, err := t.Store.findControlPlane(t, t.Now)
	switch {
	case err != nil || h.State == api.HolderAllowed:
		return err
	case !staysInFleet(n):
		return refuse("it is disabled, being removed or gone; choose another node")
	case h.State == api.HolderRevoking:
		return refuse("its earlier database login is being revoked; try again in a moment")
	case p.runsReplica(n.ID) && !p.hasPlacedReplica(n.ID):
		return refuse("it runs a musterd that was installed by hand, which has the module's port; hand over to other nodes, and stop that musterd first")
	}
	return t.setKeyHolderState(h, api.HolderAllowed, ActionAllowReplica, nil)
}

// staysInFleet reports whether a node is approved and is not leaving.
func staysInFleet(n api.Node) bool {
	return n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged && n.Policy != api.PolicyGracefulRemove && n.Held == ""
}

// EndKeyHolder starts revoking the database access of a node that has the master key, and asks
// for a rotation. It does nothing for any other node.
func (t *Tx) EndKeyHolder(nodeID string) error {
	h, err := findKeyHolder(t, nodeID)
	if err != nil || h.State == "" || !h.holds() {
		return err
	}
	return t.setKeyHolderState(h, api.HolderRevoking, ActionMasterKeyExposed, db.Detail{"next": "muster master-key rotate"})
}

// SuspendKeyHolder denies an allowed node whose credential goes to whoever holds an enrollment
// token. Its replica keeps running until it is replaced, or an admin allows the node again.
func (t *Tx) SuspendKeyHolder(nodeID string) error {
	h, err := findKeyHolder(t, nodeID)
	if err != nil || h.State != api.HolderAllowed {
		return err
	}
	return t.setKeyHolderState(h, api.HolderLeaving, ActionDenyReplica, db.Detail{"reason": "the node was enrolled again"})
}

// SetReplicaLogin gives the calling node a database login with the password that has this
// verifier, and records that it receives the master key. newLogin is used if it has no login yet.
func (s *Store) SetReplicaLogin(ctx context.Context, now time.Time, by api.Caller, newLogin, verifier string) (login string, err error) {
	err = s.Write(ctx, "giving a node the master key", now, by, func(t *Tx) error {
		h, err := findAllowedHolder(t, by.NodeID)
		if err != nil {
			return err
		}
		if h.Login == "" {
			h.Login = newLogin
		}
		if err := t.putKeyHolder(h); err != nil {
			return err
		}
		if _, err := t.Audit(ActionDeliverMasterKey, NodeSubject(h.NodeID), db.Detail{"login": h.Login}); err != nil {
			return err
		}
		login = h.Login
		return t.SetLogin(login, verifier)
	})
	return login, err
}

func findAllowedHolder(from db.Querier, nodeID string) (KeyHolder, error) {
	h, err := findKeyHolder(from, nodeID)
	if err == nil && h.State != api.HolderAllowed {
		err = api.Problemf(api.CodeForbidden, "this node may not run a replica of the control plane; an admin can allow it with muster master-key allow")
	}
	return h, err
}

// CheckKeyHolder returns a problem unless a node is allowed to run a replica.
func (s *Store) CheckKeyHolder(ctx context.Context, nodeID string) error {
	return s.Read(ctx, "reading a node's permission for the master key", func(r *db.ReadTx) error {
		_, err := findAllowedHolder(r, nodeID)
		return err
	})
}

// RecordOwnNode returns the ID of the node on which this process runs, or "". It makes that node
// a key holder, because this process has the key.
func (s *Store) RecordOwnNode(ctx context.Context, now time.Time) (nodeID string, err error) {
	var h KeyHolder
	var certain bool
	read := func(from db.Querier) (err error) {
		if nodeID, certain, err = s.findOwnNode(from); err == nil && certain {
			h, err = findKeyHolder(from, nodeID)
		}
		return err
	}
	if err := s.Read(ctx, "finding this replica's node", func(r *db.ReadTx) error { return read(r) }); err != nil || !certain || h.ReplicaID == s.Self.ReplicaID {
		return nodeID, err
	}
	err = s.Write(ctx, "recording this replica's node", now, api.SystemCaller, func(t *Tx) error {
		if err := read(t); err != nil || !certain {
			return err
		}
		if _, err := t.Exec(detachReplicasQuery, s.Self.ReplicaID); err != nil {
			return err
		}
		if h.ReplicaID = s.Self.ReplicaID; h.State == "" {
			h.State, h.ChangedAt, h.ChangedBy = api.HolderInstalled, t.Now, t.Caller.String()
		}
		if login := s.OwnLogin(); login != "" && (h.State == api.HolderInstalled || h.Login == "" && h.holds()) {
			h.Login = login
		}
		return t.putKeyHolder(h)
	})
	return nodeID, err
}

// EndDeniedKeyHolder calls EndKeyHolder for a denied node once its replica has gone.
func (s *Store) EndDeniedKeyHolder(ctx context.Context, now time.Time, nodeID string) error {
	ready := func(from db.Querier) (bool, error) {
		h, err := findKeyHolder(from, nodeID)
		if err != nil {
			return false, err
		}
		p, err := s.findControlPlane(from, now)
		return err == nil && h.State == api.HolderLeaving && !p.runsReplica(nodeID) && !p.hasPlacedReplica(nodeID), err
	}
	var is bool
	if err := s.Read(ctx, "looking for a denied node's replica", func(r *db.ReadTx) (err error) {
		is, err = ready(r)
		return err
	}); err != nil || !is {
		return err
	}
	return s.Write(ctx, "ending a node's use of the master key", now, api.SystemCaller, func(t *Tx) error {
		if is, err := ready(t); err != nil || !is {
			return err
		}
		return t.EndKeyHolder(nodeID)
	})
}

// ReleaseKeyHolder records that a node's database access has ended, and stops advertising its
// replica. revoked is the login that was disabled, or "".
func (s *Store) ReleaseKeyHolder(ctx context.Context, now time.Time, nodeID, revoked string) error {
	return s.Write(ctx, "recording the end of a replica's access", now, api.SystemCaller, func(t *Tx) error {
		if n, err := t.Exec(releaseKeyHolderQuery, nodeID); err != nil || n == 0 {
			return err
		}
		if _, err := t.Exec(dropNodeReplicasQuery, nodeID); err != nil || revoked == "" {
			return err
		}
		_, err := t.Audit(ActionReplicaRevoked, NodeSubject(nodeID), db.Detail{"login": revoked})
		return err
	})
}

// SharesLogin reports whether a node that is still trusted uses h's login.
func SharesLogin(all []KeyHolder, h KeyHolder) bool {
	return slices.ContainsFunc(all, func(o KeyHolder) bool { return o.holds() && o.Login == h.Login })
}
