package store

import (
	"cmp"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// EverLinkedCondition is the SQL condition, on a row of nodes, that the node's agent has ever
// connected. node_links holds the connection times, but is written with a delay. So the condition also
// checks node_mirrors, which holds the agent's reports.
const EverLinkedCondition = `EXISTS (SELECT 1 FROM node_mirrors m WHERE m.node_id = nodes.node_id
 UNION ALL SELECT 1 FROM node_links l WHERE l.node_id = nodes.node_id)`

// CommandColumns are the columns that ScanCommand reads.
const CommandColumns = `kind, requested_at, requested_by, delivered_at, instruction, result`

var (
	NodeCommandsQuery = db.Define("node-commands/of", `SELECT `+CommandColumns+` FROM node_commands WHERE node_id = $1 ORDER BY kind`)
	EverLinkedQuery   = db.Define("node-commands/linked", `SELECT 1 FROM nodes WHERE node_id = $1 AND `+EverLinkedCondition)
	addCommandQuery   = db.Define("node-commands/add", `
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

// QueueCommand queues and audits a command for a node's agent. policy is the node's present policy.
func (t *Tx) QueueCommand(nodeID string, kind api.CommandKind, policy api.NodePolicy) error {
	return t.queueCommand(nodeID, kind, policy, db.Detail{})
}

func (t *Tx) queueCommand(nodeID string, kind api.CommandKind, policy api.NodePolicy, detail db.Detail) error {
	if _, err := t.Exec(addCommandQuery, nodeID, string(kind), t.Now, cmp.Or(t.Cause.By, t.Caller.String()), string(policy)); err != nil {
		return err
	}
	detail["verb"] = kind
	_, err := t.Audit(ActionCommand, NodeSubject(nodeID), detail)
	return err
}

// BeginCommand records that a node's agent begins a reboot or an installation of updates, and ends the work
// that must make way for that. It does nothing for other commands.
func (t *Tx) BeginCommand(nodeID string, command api.CommandKind) error {
	kind, isWork := CommandWork(command)
	if !isWork {
		return nil
	}
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return err
	}
	cause, err := FindCommandCause(t, nodeID, command)
	if err != nil {
		return err
	}
	defer t.ActFor(cause)() // attributes the audit entries to whoever requested the command
	if command.NeedsDrain() {
		if _, err := t.Audit(ActionBeginOrder, NodeSubject(nodeID), db.Detail{"verb": command}); err != nil {
			return err
		}
	}
	return t.BeginWork(m, kind, "the agent was asked to "+command.Describe())
}

// FindCommandCause returns who asked for a node's newest command of this kind, and why.
func FindCommandCause(from db.Querier, nodeID string, kind api.CommandKind) (api.Cause, error) {
	return db.FindCause(from, NodeSubject(nodeID), ActionCommand, `"verb":"`+string(kind)+`"`)
}

// FindCommands returns the commands that q selects for a node.
func FindCommands(from db.Querier, q *db.Query, nodeID string) ([]api.NodeCommand, error) {
	return db.Collect(from, q, []any{nodeID}, ScanCommand)
}

// ScanCommand reads a row that has the CommandColumns.
func ScanCommand(scan db.Scan) (c api.NodeCommand, err error) {
	var instruction, result string
	if err := scan(&c.Kind, &c.RequestedAt, &c.RequestedBy, &c.DeliveredAt, &instruction, &result); err != nil {
		return c, err
	}
	if c.Kind == api.CommandGiveUp { // its instruction is a list of resources
		return c, nil
	}
	var reported struct {
		WaitsFor string `json:"waits_for"`
		Error    string `json:"error"`
	}
	err = json.Unmarshal([]byte(cmp.Or(result, instruction, "{}")), &reported)
	c.WaitsFor, c.Error = reported.WaitsFor, reported.Error
	c.Unstoppable = c.Kind.NeedsDrain() && c.DeliveredAt != nil && result == ""
	return c, err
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
// decommissioned node, that is all of them. Otherwise it is the order that needs a drain, if that has just ended.
func (t *Tx) cancelObsoleteCommands(n *api.Node, previous api.NodePolicy) error {
	removed := n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned
	if !removed {
		if previous == api.PolicyQuiesce && n.Policy != previous {
			return t.withdrawOrder(n)
		}
		return nil
	}
	all, err := FindCommands(t, NodeCommandsQuery, n.ID)
	if err != nil {
		return err
	}
	for _, o := range all {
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
