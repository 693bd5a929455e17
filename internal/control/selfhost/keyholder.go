package selfhost

import (
	"context"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/metrics"
)

var (
	releaseKeyHolderQuery = db.Define("key-holders/release", `
UPDATE key_holders SET state = 'released', login = '', exposed_key = (SELECT fingerprint FROM master_key WHERE id = 1)
WHERE node_id = $1 AND state = 'revoking'`)
	dropNodeReplicasQuery = db.Define("replicas/drop-node", `DELETE FROM replicas WHERE replica_id > '' AND node_id = $1`)
	getKeyHolderQuery     = db.Define("key-holders/get", store.SelectKeyHolders+store.NodeNameOf("h.node_id")+` FROM key_holders h WHERE h.node_id = $1`)
	putKeyHolderQuery     = db.Define("key-holders/put", `
INSERT INTO key_holders (node_id, state, changed_at, changed_by, replica_id, login, exposed_key) VALUES ($1, $2, $3, $4, $5, $6, '')
ON CONFLICT (node_id) DO UPDATE SET state = $2, changed_at = $3, changed_by = $4, replica_id = $5, login = $6`)
	// DetachReplicasQuery deletes the record of which node replica $1 runs on. If $1 is "", it does so for
	// every replica.
	DetachReplicasQuery = db.Define("key-holders/detach", `
UPDATE key_holders SET replica_id = '' WHERE node_id > '' AND (replica_id = $1 OR $1 = '')`)
)

// SetKeyHolder gives or withdraws a node's permission to run a replica of musterd, which includes fetching
// the master key.
func (op Operations) SetKeyHolder(ctx context.Context, nodeID string, allow bool) (api.MasterKeyStatus, error) {
	if err := op.by.Require(api.ActMasterKey, "choose the nodes that receive the master key"); err != nil {
		return api.MasterKeyStatus{}, err
	}
	err := op.Write(ctx, "choosing a node for the control plane", op.Now(), op.by, func(t *store.Tx) error {
		n, err := store.FindNodeByID(t, nodeID)
		if err != nil {
			return err
		}
		h, err := FindKeyHolder(t, nodeID)
		switch {
		case err != nil:
			return err
		case allow:
			return allowKeyHolder(t, n, h)
		case h.State == "":
			return api.Problemf(api.CodeNotFound, "node %s does not have the master key; see muster admin master-key show", n.Title())
		}
		_, err = DenyKeyHolder(t, nodeID)
		return err
	})
	if err != nil {
		return api.MasterKeyStatus{}, err
	}
	return op.keys.MasterKey(ctx)
}

func allowKeyHolder(t *store.Tx, n api.Node, h store.KeyHolder) error {
	refuse := func(reason string) error {
		return api.Problemf(api.CodeConflict, "cannot allow node %s to receive the master key: %s", n.Title(), reason)
	}
	p, err := findLayout(t.Store, t, t.Now)
	switch {
	case err != nil:
		return err
	case h.State == api.HolderAllowed:
		return nil
	case !staysInFleet(n):
		return refuse("it is disabled, being removed or gone; choose another node")
	case h.State == api.HolderRevoking:
		return refuse("its earlier database login is being revoked; try again in a moment")
	case p.runsReplica(n.ID) && !p.hasPlacedReplica(n.ID):
		return refuse("it runs a musterd that was installed by hand, which has the module's port; " +
			"hand over to other nodes, and stop that musterd first")
	}
	return SetKeyHolderState(t, h, api.HolderAllowed, actionAllowReplica, nil)
}

func findAllowedHolder(from db.Querier, nodeID string) (store.KeyHolder, error) {
	h, err := FindKeyHolder(from, nodeID)
	if err != nil {
		return h, err
	}
	if h.State != api.HolderAllowed {
		return h, api.Problemf(api.CodeForbidden, "this node may not run a replica of the control plane; "+
			"an admin can allow it with muster admin master-key allow")
	}
	return h, nil
}

// RecordOwnNode returns the ID of the node on which this process runs, or "". If that node's agent reports
// the same kernel boot ID as this process sees, there is no doubt about the node. RecordOwnNode then
// records the node as a holder of the master key, because this process has the key.
func (s *Service) RecordOwnNode(ctx context.Context, now time.Time) (nodeID string, err error) {
	var h store.KeyHolder
	var certain bool
	read := func(from db.Querier) (err error) {
		if nodeID, certain, err = findOwnNode(s.Self, from); err != nil {
			return err
		}
		if certain {
			h, err = FindKeyHolder(from, nodeID)
		}
		return err
	}
	if err := s.Read(ctx, "finding this replica's node", func(r *db.ReadTx) error { return read(r) }); err != nil {
		return nodeID, err
	}
	if !certain || h.ReplicaID == s.Self.ReplicaID {
		return nodeID, nil
	}

	err = s.Write(ctx, "recording this replica's node", now, api.SystemCaller, func(t *store.Tx) error {
		if err := read(t); err != nil {
			return err
		}
		if !certain {
			return nil
		}
		if _, err := t.Exec(DetachReplicasQuery, s.Self.ReplicaID); err != nil {
			return err
		}
		h.ReplicaID = s.Self.ReplicaID
		if h.State == "" {
			h.State = api.HolderInstalled
			h.ChangedAt, h.ChangedBy = t.Now, t.Caller.String()
		}
		// Record this replica's database login, so that it can be revoked when the node leaves.
		lacksLogin := h.Login == "" && h.Holds()
		if login := s.OwnLogin(); login != "" && (h.State == api.HolderInstalled || lacksLogin) {
			h.Login = login
		}
		return putKeyHolder(t, h)
	})
	return nodeID, err
}

// revokeKeyHolders ends the database access of nodes that are no longer trusted. Several replicas
// may call it at once.
func (s *Service) revokeKeyHolders(ctx context.Context, now time.Time) error {
	all, err := s.KeyHolders(ctx)
	for _, h := range all {
		switch h.State {
		case api.HolderLeaving:
			err = errors.Join(err, s.endDeniedKeyHolder(ctx, now, h.NodeID))
		case api.HolderRevoking:
			err = errors.Join(err, s.revokeKeyHolder(ctx, now, h, store.SharesLogin(all, h)))
		}
	}
	return err
}

// endDeniedKeyHolder starts revoking the access of a node whose permission to run a replica was withdrawn. It
// does nothing while a replica still runs or is placed on that node.
func (s *Service) endDeniedKeyHolder(ctx context.Context, now time.Time, nodeID string) error {
	isReady := func(from db.Querier) (bool, error) {
		h, err := FindKeyHolder(from, nodeID)
		if err != nil {
			return false, err
		}
		p, err := findLayout(s.Store, from, now)
		if err != nil {
			return false, err
		}
		return h.State == api.HolderLeaving && !p.runsReplica(nodeID) && !p.hasPlacedReplica(nodeID), nil
	}
	var ready bool
	if err := s.Read(ctx, "looking for a denied node's replica", func(r *db.ReadTx) (err error) {
		ready, err = isReady(r)
		return err
	}); err != nil {
		return err
	}
	if !ready {
		return nil
	}
	return s.Write(ctx, "ending a node's use of the master key", now, api.SystemCaller, func(t *store.Tx) error {
		ready, err := isReady(t)
		if err != nil {
			return err
		}
		if !ready {
			return nil
		}
		return EndKeyHolder(t, nodeID)
	})
}

// revokeKeyHolder disables the database login of h's node, and records that. isShared is true if a
// trusted node uses the same login, which then stays enabled.
func (s *Service) revokeKeyHolder(ctx context.Context, now time.Time, h store.KeyHolder, isShared bool) error {
	if h.Login == "" || isShared {
		return s.releaseKeyHolder(ctx, now, h.NodeID, "")
	}
	if h.Login == s.OwnLogin() {
		return nil // another replica must disable this login, so that the last replica never locks itself out
	}
	if err := s.DisableLogin(ctx, h.Login); err != nil {
		return fmt.Errorf("node %s: %w", h.Title(), err)
	}
	return s.releaseKeyHolder(ctx, now, h.NodeID, h.Login)
}

// releaseKeyHolder records that a node's database access has ended, and deletes the record of its
// replica, so that clients are no longer sent there. revokedLogin is the login that was disabled, or "".
func (s *Service) releaseKeyHolder(ctx context.Context, now time.Time, nodeID, revokedLogin string) error {
	return s.Write(ctx, "recording the end of a replica's access", now, api.SystemCaller, func(t *store.Tx) error {
		released, err := t.Exec(releaseKeyHolderQuery, nodeID)
		if err != nil {
			return err
		}
		if released == 0 {
			return nil // another replica has already recorded it
		}
		if _, err := t.Exec(dropNodeReplicasQuery, nodeID); err != nil {
			return err
		}
		if revokedLogin == "" {
			return nil
		}
		_, err = t.Audit(actionReplicaRevoked, store.NodeSubject(nodeID), db.Detail{"login": revokedLogin})
		return err
	})
}

// revocationTimeout limits one attempt to end a replica's database access.
const revocationTimeout = 20 * time.Second

// SyncKeyHolders records on which node this replica runs, and ends the database access of nodes
// that are no longer trusted. Several replicas may call it at once.
func (s *Service) SyncKeyHolders(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, revocationTimeout)
	defer cancel()
	own, err := s.RecordOwnNode(ctx, s.Now())
	if err != nil {
		return err
	}
	s.replicas.SetNode(own)
	return s.revokeKeyHolders(ctx, s.Now())
}

var keyHoldersGauge = metrics.Gauge("muster_master_key_nodes",
	"Nodes that have the master key or may fetch it. `exposed` counts those that left with a key that is still in use.",
	"state")

func (s *Service) collectKeyHolders(ctx context.Context, scrape metrics.Scrape) {
	all, err := s.KeyHolders(ctx)
	if err != nil {
		return // the metric muster_database_up shows the failure
	}
	counts := map[string]int{}
	for _, h := range all {
		counts[string(h.State)]++
		if h.Exposed {
			counts["exposed"]++
		}
	}
	delete(counts, string(api.HolderReleased))
	metrics.AddCounts(scrape, keyHoldersGauge, counts,
		string(api.HolderAllowed), string(api.HolderInstalled), string(api.HolderLeaving), string(api.HolderRevoking), "exposed")
}

// Audit actions about nodes that have the master key or may fetch it.
const (
	actionAllowReplica     = "allow_replica"
	ActionDenyReplica      = "deny_replica"
	actionDeliverMasterKey = "deliver_master_key"
	actionReplicaRevoked   = "replica_revoked"
	ActionMasterKeyExposed = "master_key_exposed"
)

// FindKeyHolder returns a node's row in key_holders. The result's State is empty if the node has no row.
func FindKeyHolder(from db.Querier, nodeID string) (store.KeyHolder, error) {
	all, err := store.QueryKeyHolders(from, getKeyHolderQuery, nodeID)
	if len(all) == 0 {
		return store.KeyHolder{KeyHolder: api.KeyHolder{NodeID: nodeID}}, err
	}
	return all[0], err
}

// putKeyHolder stores a node's row in key_holders.
func putKeyHolder(t *store.Tx, h store.KeyHolder) error {
	_, err := t.Exec(putKeyHolderQuery, h.NodeID, string(h.State), h.ChangedAt, h.ChangedBy, h.ReplicaID, h.Login)
	return err
}

// SetKeyHolderState stores h with a new state, and audits that as action.
func SetKeyHolderState(t *store.Tx, h store.KeyHolder, state api.HolderState, action string, d db.Detail) error {
	h.State = state
	h.ChangedAt, h.ChangedBy = t.Now, t.Caller.String()
	if err := putKeyHolder(t, h); err != nil {
		return err
	}
	_, err := t.Audit(action, store.NodeSubject(h.NodeID), d)
	return err
}

// DenyKeyHolder ends a node's permission to run a replica, and reports whether the node had that permission.
func DenyKeyHolder(t *store.Tx, nodeID string) (bool, error) {
	h, err := FindKeyHolder(t, nodeID)
	if err != nil {
		return false, err
	}
	if h.State != api.HolderAllowed && h.State != api.HolderInstalled {
		return false, nil
	}
	return true, SetKeyHolderState(t, h, api.HolderLeaving, ActionDenyReplica, nil)
}

// EndKeyHolder starts revoking the database access of a node that has the master key, and audits
// that the key should be rotated. It does nothing for any other node.
func EndKeyHolder(t *store.Tx, nodeID string) error {
	h, err := FindKeyHolder(t, nodeID)
	if err != nil {
		return err
	}
	if h.State == "" || !h.Holds() {
		return nil
	}
	return SetKeyHolderState(t, h, api.HolderRevoking, ActionMasterKeyExposed, db.Detail{"next": "muster admin master-key rotate"})
}
