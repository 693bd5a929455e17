package store

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// Audit actions for requests that leave a machine's present state as it is.
const (
	actionKeepDrained = "keep_drained"
	actionRequest     = "request"
)

var keepDrainedQuery = db.Define("node-commands/keep-drained", `
UPDATE node_commands SET policy = 'quiesce' WHERE node_id = $1 AND kind IN ('reboot_drained', 'patch_drained') AND policy <> 'quiesce'`)

// withRequestAudit wraps the transaction f, so that no operator's request changes a machine without an
// audit entry. If f loads a machine and changes rows but audits nothing, the wrapper adds an entry.
// The argument name describes the transaction in that entry.
func withRequestAudit(name string, f func(*Tx) error) func(*Tx) error {
	return func(t *Tx) error {
		if err := f(t); err != nil {
			return err
		}
		isAuthenticated := t.Caller.Operator != "" || t.Caller.KeyID != ""
		isRequest := isAuthenticated && t.Caller != api.SystemCaller && !t.Caller.IsMachine()
		isSilent := t.ChangedRows > 0 && !t.LastSeenOnly && len(t.Audited()) == 0
		if !isRequest || !isSilent || t.loaded == nil {
			return nil
		}
		var err error
		if node := t.loaded.Node.ID; node != "" {
			_, err = t.Audit(actionRequest, NodeSubject(node), db.Detail{"operation": name})
		} else {
			_, err = t.Audit(actionRequest, RegistrationSubject(t.loaded.UUID), db.Detail{"operation": name})
		}
		return err
	}
}

// RequestNodeEvent is ApplyNodeEvent for an operator's request. Ending a drain or a removal also
// cancels the node's retirement. Requesting a drain during a reboot or patch keeps the node drained
// afterward. So the request can change something even if the node's
// policy stays the same.
func (t *Tx) RequestNodeEvent(m *Machine, e api.Event) error {
	wasDrained := m.Node.Policy == api.PolicyQuiesce
	cordonEndsDrain := e == lifecycle.NoProvision && wasDrained
	if e == lifecycle.Resume || cordonEndsDrain {
		if err := t.cancelRetirement(m.Node); err != nil {
			return err
		}
	}
	if err := t.ApplyNodeEvent(m, e, lifecycle.Facts{}); err != nil {
		return err
	}
	if e != lifecycle.Quiesce {
		return nil
	}
	// The operator asks for a drain. If a reboot or patch is pending, make the node stay drained after it,
	// instead of returning to its earlier policy.
	kept, err := t.Exec(keepDrainedQuery, m.Node.ID)
	if err != nil {
		return err
	}
	if kept > 0 && wasDrained { // if the node was not drained, ApplyNodeEvent has audited the drain
		_, err = t.Audit(actionKeepDrained, NodeSubject(m.Node.ID), db.Detail{"server_uuid": m.UUID})
	}
	return err
}

// cancelRetirement cancels the command to retire a node. It refuses if the agent has already received it.
func (t *Tx) cancelRetirement(n api.Node) error {
	c, err := FindCommand(t, n.ID, api.CommandRetire)
	if err != nil {
		return err
	}
	if c == nil {
		return nil
	}
	if c.DeliveredAt == nil {
		return t.CancelCommand(&n, *c)
	}
	p := api.Problemf(api.CodeConflict, "cannot resume node %s: its agent received the retire command at %s and cannot be stopped; "+
		"after the removal, enroll its machine as a new node with a token", n.Title(), c.DeliveredAt.Format(time.RFC3339))
	p.State = string(n.State)
	return p
}
