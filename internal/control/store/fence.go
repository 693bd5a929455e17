package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	openFenceQuery  = db.Define("fences/open", `UPDATE nodes SET fence = 'pending', fence_since = $2 WHERE node_id = $1`)
	closeFenceQuery = db.Define("fences/close", `
UPDATE nodes SET fence = $2, fenced_at = $3, fenced_by = $4, fence_reason = $5, seq = $6 WHERE node_id = $1 AND fence = 'pending'`)
	detachRevokedKeysQuery = db.Define("revoked-keys/detach", `UPDATE revoked_keys SET node_id = '' WHERE server_uuid = $1`)
	attachRevokedKeyQuery  = db.Define("revoked-keys/attach", `UPDATE revoked_keys SET node_id = $2 WHERE id = $1`)
	cutOffReplacedQuery    = db.Define("revoked-keys/replaced", `UPDATE revoked_keys SET expunged = TRUE, node_id = '' WHERE node_id = $1 AND server_uuid <> $2`)
	revokedKeyNodeQuery    = db.Define("revoked-keys/node", `SELECT secret_hash, expunged, node_id FROM revoked_keys WHERE id = $1`)
)

// ActionFence is the audit action that records the evidence of a fence.
const ActionFence = "fence"

// openFence starts the wait for evidence that a node has stopped.
func (t *Tx) openFence(n *api.Node) error {
	n.Fence = &api.Fence{Evidence: api.FencePending, Since: t.Now}
	return t.UpdateOne(openFenceQuery, n.ID, db.Micros(t.Now))
}

// Fence records evidence that an expunged node has stopped, unless it already has some.
func (t *Tx) Fence(n api.Node, evidence api.FenceEvidence, reason string) error {
	if !n.Unfenced() {
		return nil
	}
	seq, err := t.Audit(ActionFence, NodeSubject(n.ID), db.Detail{"server_uuid": n.ServerUUID, "evidence": evidence, "reason": reason})
	if err != nil {
		return err
	}
	return t.UpdateOne(closeFenceQuery, n.ID, string(evidence), db.Micros(t.Now), t.Caller.String(), reason, seq)
}

// recordRevokedKey records a machine's agent key. Its earlier keys may have been revoked
// because they leaked, so they can no longer confirm that a node has stopped.
func (t *Tx) recordRevokedKey(m *Machine) error {
	if _, err := t.Exec(detachRevokedKeysQuery, m.UUID); err != nil {
		return err
	}
	_, err := t.Exec(recordRevokedKeyQuery, m.UUID, db.Micros(t.Now), m.Node.ID)
	return err
}

// MarkReplaced records that a revoked key belonged to a node that other hardware has taken over.
func (t *Tx) MarkReplaced(keyID, nodeID string) error {
	_, err := t.Exec(attachRevokedKeyQuery, keyID, nodeID)
	return err
}

// CutOffReplaced answers the keys of a node's former machines with a tombstone from now on, so
// that their agents stop the node's workloads. The node's new machine must already use its own
// key: it may have the old one's disks, and would otherwise stop its own work.
func (t *Tx) CutOffReplaced(m *Machine) error {
	if m.Node.ID == "" {
		return nil
	}
	_, err := t.Exec(cutOffReplacedQuery, m.Node.ID, m.UUID)
	return err
}

// FindExpungedKeyNode authenticates the revoked key of an expunged machine. It returns the
// node whose stop the key may confirm, or "" if there is none.
func FindExpungedKeyNode(from db.Querier, id string, given []byte) (nodeID string, err error) {
	var hash []byte
	var expunged bool
	found, err := from.Get(revokedKeyNodeQuery, []any{id}, &hash, &expunged, &nodeID)
	if err != nil {
		return "", err
	}
	if !found || !expunged || !ConstantTimeEqual(hash, given) {
		return "", Unauthenticated()
	}
	return nodeID, nil
}
