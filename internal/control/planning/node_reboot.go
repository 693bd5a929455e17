package planning

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

var undeliveredRebootQuery = db.Define("node-commands/undelivered-reboot", `
SELECT policy FROM node_commands WHERE node_id = $1 AND kind = 'reboot_drained' AND delivered_at IS NULL`)

// ActionOverride is the audit action for an emergency override of the disruption budget.
const ActionOverride = "override_budget"

// QueueDrainedReboot drains a node and has its agent reboot it afterwards. It does nothing if such a
// reboot is already queued. It does not check the disruption budget; a reboot rollout does that.
func QueueDrainedReboot(t *store.Tx, m *store.Machine) error {
	queued, err := store.FindCommand(t, m.Node.ID, api.CommandRebootDrained)
	if err != nil {
		return err
	}
	if queued != nil {
		return nil
	}
	before := m.Node.Policy
	if err := t.ApplyNodeEvent(m, lifecycle.Quiesce, lifecycle.Facts{}); err != nil {
		return err
	}
	return t.QueueCommand(m.Node.ID, api.CommandRebootDrained, before)
}

// queueRebootOnce queues a reboot for a node that is already being drained, unless one is queued.
// The node returns to policyBeforeDrain after the reboot.
func queueRebootOnce(t *store.Tx, nodeID string, policyBeforeDrain api.NodePolicy) error {
	queued, err := store.FindCommand(t, nodeID, api.CommandRebootDrained)
	if err != nil {
		return err
	}
	if queued != nil {
		return nil
	}
	return t.QueueCommand(nodeID, api.CommandRebootDrained, policyBeforeDrain)
}

// cancelDrainedReboot cancels the reboot that waits for a node's drain, and ends the drain. It does nothing
// if there is no such reboot, or if the agent has already received the command.
func cancelDrainedReboot(t *store.Tx, m *store.Machine) error {
	var before api.NodePolicy
	found, err := t.Get(undeliveredRebootQuery, []any{m.Node.ID}, &before)
	if err != nil {
		return err
	}
	if !found {
		return nil
	}
	if err := t.CancelCommand(&m.Node, api.NodeCommand{Kind: api.CommandRebootDrained}); err != nil {
		return err
	}
	return EndRebootDrain(t, m, before)
}

// EndRebootDrain ends the drain of a node that was drained for a reboot. It restores the given policy,
// which the node had before the drain, unless an operator has changed the node's policy since then.
func EndRebootDrain(t *store.Tx, m *store.Machine, before api.NodePolicy) error {
	if before == api.PolicyQuiesce || m.Node.Policy != api.PolicyQuiesce {
		return nil
	}
	if err := t.ApplyNodeEvent(m, lifecycle.Resume, lifecycle.Facts{}); err != nil {
		return err
	}
	if before != api.PolicyNoProvision {
		return nil
	}
	// The node was cordoned before the drain, so it is cordoned again.
	return t.ApplyNodeEvent(m, lifecycle.NoProvision, lifecycle.Facts{})
}

// assignImage assigns an image to the machine's enrolled boot records. If oldImage is not
// zero, it changes only the records that have oldImage.
func assignImage(t *store.Tx, m *store.Machine, image, oldImage api.ImageRef) error {
	for i, r := range m.BootRecords {
		if r.ServerUUID != m.UUID || r.State != api.Enrolled {
			continue
		}
		assigned := store.ImageRefOrZero(r.AssignedImage)
		hasOtherImage := oldImage.Digest != "" && assigned.Digest != oldImage.Digest
		if assigned == image || hasOtherImage {
			continue
		}
		c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: i, Record: r}
		if _, err := c.Transition(lifecycle.Pin, lifecycle.Facts{}); err != nil {
			return err
		}
		r.AssignedImage, c.Changed = &image, true
		if err := c.Save(lifecycle.SetRecord, db.Detail{"assigned_pi": image}); err != nil {
			return err
		}
	}
	return nil
}

// CheckCommandable returns a conflict unless the machine's node is active and its agent
// has connected before.
func CheckCommandable(t *store.Tx, m *store.Machine) error {
	if err := m.CheckNodeActive(); err != nil {
		return err
	}
	everConnected, err := t.Get(store.EverLinkedQuery, []any{m.Node.ID}, new(int))
	if err != nil {
		return err
	}
	if everConnected {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "cannot send a command to node %s: its agent has never connected; "+
		"power-cycle the machine to restart it, or use muster machine remove to remove the node", m.Node.Title())
	p.State = string(m.Node.State)
	return p
}
