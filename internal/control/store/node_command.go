package store

import (
	"cmp"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// EverLinkedCondition is the SQL condition, on a row of nodes, that the node's agent has ever
// connected. node_links holds the connection times, but is written with a delay. So the condition also
// checks node_mirrors, which holds the agent's reports.
const EverLinkedCondition = `EXISTS (SELECT 1 FROM node_mirrors m WHERE m.node_id = nodes.node_id
 UNION ALL SELECT 1 FROM node_links l WHERE l.node_id = nodes.node_id)`

var (
	NodeCommandsQuery = db.Define("node-commands/of", `
SELECT kind, requested_at, requested_by, delivered_at FROM node_commands WHERE node_id = $1 ORDER BY kind`)
	EverLinkedQuery = db.Define("node-commands/linked", `SELECT 1 FROM nodes WHERE node_id = $1 AND `+EverLinkedCondition)
	addCommandQuery = db.Define("node-commands/add", `
INSERT INTO node_commands (node_id, kind, requested_at, requested_by, policy) VALUES ($1, $2, $3, $4, $5)`)
	DeleteCommandQuery = db.Define("node-commands/drop", `DELETE FROM node_commands WHERE node_id = $1 AND kind = $2`)
	// pendingKeyQuery selects the replacement agent key with the ID $1, but only while the key that it is
	// to replace is still valid.
	pendingKeyQuery = db.Define("node-commands/next-key", `
SELECT o.node_id, o.key_hash, o.replaces, r.server_uuid FROM node_commands o JOIN registrations r ON r.node_id = o.node_id
WHERE o.key_id = $1 AND o.key_id <> '' AND o.replaces <> '' AND r.key_id = o.replaces
 AND r.node_id <> '' AND r.state IN ('approved', 'setting_up')`)
)

// Audit actions for issuing and canceling a command to an agent.
const (
	ActionCommand         = "command"
	ActionCommandCanceled = "command_void"
)

// QueueCommand queues and audits a command for a node's agent. It stores the given node policy with the
// command, so that a node that is drained for a reboot can return to that policy afterwards.
func (t *Tx) QueueCommand(nodeID string, kind api.CommandKind, policy api.NodePolicy) error {
	if _, err := t.Exec(addCommandQuery, nodeID, string(kind), t.Now, cmp.Or(t.Cause.By, t.Caller.String()), string(policy)); err != nil {
		return err
	}
	_, err := t.Audit(ActionCommand, NodeSubject(nodeID), db.Detail{"verb": kind})
	return err
}

// FindCommandCause returns who asked for a node's newest command of this kind, and why.
func FindCommandCause(from db.Querier, nodeID string, kind api.CommandKind) (api.Cause, error) {
	return db.FindCause(from, NodeSubject(nodeID), ActionCommand, `"verb":"`+string(kind)+`"`)
}

// FindCommands returns the commands that q selects for a node.
func FindCommands(from db.Querier, q *db.Query, nodeID string) ([]api.NodeCommand, error) {
	return db.Select[api.NodeCommand](from, q, nodeID)
}

// FindCommand returns a node's queued command of the given kind, or nil.
func FindCommand(from db.Querier, nodeID string, kind api.CommandKind) (*api.NodeCommand, error) {
	all, err := FindCommands(from, NodeCommandsQuery, nodeID)
	for i := range all {
		if all[i].Kind == kind {
			return &all[i], err
		}
	}
	return nil, err
}

// cancelObsoleteCommands cancels the commands that no longer apply to a node. For an expunged or
// decommissioned node, that is all of them. A node that is being removed never counts as drained, so a
// reboot that waits for its drain is canceled, unless the agent has already received it.
func (t *Tx) cancelObsoleteCommands(n *api.Node) error {
	removed := n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned
	if !removed && n.Policy != api.PolicyGracefulRemove {
		return nil
	}
	all, err := FindCommands(t, NodeCommandsQuery, n.ID)
	if err != nil {
		return err
	}
	for _, o := range all {
		if !removed && (o.Kind != api.CommandRebootDrained || o.DeliveredAt != nil) {
			continue
		}
		if err := t.CancelCommand(n, o); err != nil {
			return err
		}
	}
	return nil
}

// CancelCommand deletes a command that the node's agent has not completed, and audits the cancellation.
func (t *Tx) CancelCommand(n *api.Node, c api.NodeCommand) error {
	if _, err := t.Exec(DeleteCommandQuery, n.ID, string(c.Kind)); err != nil {
		return err
	}
	_, err := t.Audit(ActionCommandCanceled, NodeSubject(n.ID), db.Detail{"verb": c.Kind, "told": c.DeliveredAt != nil, "policy": n.Policy})
	return err
}

// A PendingKey is a new API key for a node's agent, issued by a key rotation. When it is first used, it
// replaces the current key, whose ID is in Replaces.
type PendingKey struct {
	NodeID, Replaces, UUID string
	Hash                   []byte
}

// FindPendingKey returns the replacement agent key with the given ID.
func FindPendingKey(from db.Querier, id string) (n PendingKey, found bool, err error) {
	found, err = from.Get(pendingKeyQuery, []any{id}, &n.NodeID, &n.Hash, &n.Replaces, &n.UUID)
	return n, found, err
}
