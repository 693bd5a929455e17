package nodes

import (
	"cmp"
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

var setReservoirQuery = db.Define("nodes/reservoir", `UPDATE nodes SET reservoir = $2, seq = $3 WHERE node_id = $1`)

// actionReservoir is the audit action for a change of a node's reservoir: the part of its capacity
// that the planner may not give to placements.
const actionReservoir = "reservoir"

// ChangeMachines applies a change of settings to all the given machines, or to none if any part of it
// fails. It is idempotent, apart from setting a root password.
func (op Operations) ChangeMachines(ctx context.Context, c api.MachineChange) (all []api.MachineSettings, err error) {
	if err := op.checkChange(c); err != nil {
		return nil, err
	}
	if c.RootPassword != nil || c.ClearRootPassword {
		// While the control plane is in recovery mode, machines' secrets may not be accessed.
		if err := op.History.CheckNotRecovering(ctx); err != nil {
			return nil, err
		}
	}
	var passwordHash string
	if c.RootPassword != nil { // hashing is slow, so it stays outside the transaction
		if passwordHash, err = op.netboot.HashRootPassword(*c.RootPassword); err != nil {
			return nil, err
		}
	}
	err = op.Write(ctx, "changing the settings of machines", op.Now(), op.by, func(t *store.Tx) error {
		targets, before := make([]settingsTarget, len(c.IDs)), make([]api.MachineSettings, len(c.IDs))
		for i, id := range c.IDs {
			if targets[i], err = findSettingsTarget(t, id); err != nil {
				return err
			}
			if err := targets[i].checkHas(c); err != nil {
				return err
			}
			if api.IsDryRun(ctx) {
				if before[i], err = targets[i].settings(t); err != nil {
					return err
				}
			}
			if err := targets[i].change(t, c, passwordHash); err != nil {
				return err
			}
		}
		assumeSettings(ctx, targets, c)
		// A change that only lacks its confirmation has been made in this transaction, and still has a diff.
		refusal := changeVariables(t, targets, c)
		if refusal != nil && api.ImpactsOf(refusal) == nil {
			return refusal
		}
		all = make([]api.MachineSettings, len(targets))
		for i := range targets {
			if all[i], err = targets[i].settings(t); err != nil {
				return err
			}
			t.ShowChange(store.DiffMachine, cmp.Or(before[i].Hostname, before[i].Serial, c.IDs[i]), before[i], all[i])
		}
		return refusal
	})
	return all, err
}

// changeVariables changes the names and labels of all the targets' nodes, and checks the combined effect
// on placements.
func changeVariables(t *store.Tx, targets []settingsTarget, c api.MachineChange) error {
	if c.Hostname == nil && c.Labels.IsEmpty() {
		return nil
	}
	return planning.GuardChange(t, c.Labels.Confirm, func() error {
		for i := range targets {
			if c.Hostname != nil {
				if err := rename(t, &targets[i].node, *c.Hostname); err != nil {
					return err
				}
			}
			if err := t.LabelNode(&targets[i].node, c.Labels); err != nil {
				return err
			}
		}
		return nil
	})
}

// assumeSettings tells a dry run which change of hostname or labels to preview the impact of. The
// other settings are left out of the preview.
func assumeSettings(ctx context.Context, targets []settingsTarget, c api.MachineChange) {
	if c.Hostname == nil && c.Labels.IsEmpty() {
		return
	}
	w := planner.WhatIf{Labels: map[string]api.LabelChange{}}
	if c.Hostname != nil {
		w.Hostname = *c.Hostname
	}
	for _, s := range targets {
		if s.isNode() {
			w.Nodes = append(w.Nodes, s.node.ID)
			w.Labels[s.node.ID] = c.Labels
		}
	}
	if len(w.Nodes) > 0 {
		core.Assume(ctx, w)
	}
}

// checkChange checks the permissions and values that do not depend on the machines.
func (op Operations) checkChange(c api.MachineChange) error {
	for _, field := range []struct {
		given     bool
		needs     api.Action
		operation string
	}{
		{c.Hostname != nil, api.ActNodeChange, "rename a node"},
		{c.Note != nil, api.ActMachineChange, "set a machine's note"},
		{!c.Labels.IsEmpty(), api.ActPlanChange, "label a node"},
		{c.Reservoir != api.ReservoirChange{}, api.ActNodeChange, "reserve a node's capacity"},
		{c.Ownership != "", api.ActBMCManage, "set a machine's ownership"},
		{c.RootPassword != nil || c.ClearRootPassword, api.ActRootPassword, "change a root password"},
	} {
		if !field.given {
			continue
		}
		if err := op.by.Require(field.needs, field.operation); err != nil {
			return err
		}
	}
	const maxReservoir = 1 << 50
	r := c.Reservoir.Apply(module.Capacity{}) // the values that c sets, and 0 for the others
	switch {
	case len(c.IDs) == 0:
		return api.Invalid("ids", "name at least one machine")
	case c.RootPassword != nil && c.ClearRootPassword:
		return api.Invalid("root_password", "cannot be both set and cleared")
	case min(r.CPUMillis, r.MemoryMiB, r.DiskMiB) < 0, max(r.CPUMillis, r.MemoryMiB, r.DiskMiB) > maxReservoir:
		return api.Invalid("reservoir", "values must be between 0 and %d", int64(maxReservoir))
	case c.Ownership != "":
		return api.OneOf("ownership", c.Ownership, api.Ownerships)
	}
	return nil
}

// A settingsTarget groups the database records in which one machine's settings are stored.
type settingsTarget struct {
	id       string       // as the request gives it
	uuid     string       // empty while the machine's identifiers conflict with another machine's
	identity *api.Machine // the row of the table machines; nil if it was deleted
	node     api.Node     // the machine's live or newest node; zero if it never had one
}

// findSettingsTarget looks up a machine by the ID of its node, by its machine ID, or by its server UUID.
func findSettingsTarget(t *store.Tx, id string) (s settingsTarget, err error) {
	s.id = id
	m, err := t.LoadMachineByNode(id)
	if api.IsCode(err, api.CodeNotFound) {
		return findTargetByMachine(t, id)
	}
	if err != nil {
		return s, err
	}
	s.uuid, s.node = m.UUID, m.Node
	s.identity, err = store.FindHardware(t, store.HardwareByUUIDQuery, m.UUID)
	return s, err
}

// findTargetByMachine looks up a machine by its machine ID or server UUID.
func findTargetByMachine(t *store.Tx, id string) (s settingsTarget, err error) {
	s.id = id
	if s.identity, err = store.FindHardware(t, store.HardwareByIDQuery, id); err != nil {
		return s, err
	}
	if s.identity != nil && s.identity.State == api.MachineConflict {
		return s, nil
	}
	uuid := strings.ToLower(id)
	if s.identity != nil {
		uuid = s.identity.ServerUUID
	}
	m, err := store.FindMachine(t, uuid)
	if err != nil {
		return s, err
	}
	if m.StoredState == lifecycle.NoRegistration && m.Tombstone == nil {
		return s, api.Problemf(api.CodeNotFound, "no node or registered machine has the ID %.64q; list machines with muster machine ls", id)
	}
	s.uuid, s.node = m.UUID, m.Node
	s.identity, err = store.FindHardware(t, store.HardwareByUUIDQuery, m.UUID)
	return s, err
}

func (s *settingsTarget) isNode() bool {
	return s.node.ID != "" && s.node.State != api.NodeDecommissioned
}

// checkHas returns a CodeConflict error if the machine lacks the record that holds one of the settings in c. For
// example, only a node has labels, and only a registered machine has a root password.
func (s *settingsTarget) checkHas(c api.MachineChange) error {
	needsNode := c.Hostname != nil || !c.Labels.IsEmpty() || c.Reservoir != api.ReservoirChange{}
	needsRegistration := c.Ownership != "" || c.RootPassword != nil || c.ClearRootPassword
	switch {
	case needsNode && s.node.ID == "":
		return api.Problemf(api.CodeConflict, "cannot set the name, labels or reserved capacity of machine %s: it is not a node yet", s.id)
	case needsNode && !s.isNode():
		p := api.Problemf(api.CodeConflict, "cannot update node %s: it is decommissioned; "+
			"to name or label its machine, add --hostname or --label when you approve its next setup", s.node.Title())
		p.State = string(s.node.State)
		return p
	case needsRegistration && s.uuid == "":
		return api.Problemf(api.CodeConflict, "cannot change machine %s: it has an identity conflict; run muster machine explain %[1]s", s.id)
	case c.Note != nil && s.identity == nil:
		return api.Problemf(api.CodeConflict, "cannot set the note of machine %s: it is no longer registered", s.id)
	}
	return nil
}

// change applies all of c to the machine except the name and the labels; see changeVariables.
func (s *settingsTarget) change(t *store.Tx, c api.MachineChange, passwordHash string) error {
	if c.Note != nil {
		if err := s.setNote(t, *c.Note); err != nil {
			return err
		}
	}
	if err := setReservoir(t, &s.node, c.Reservoir); err != nil {
		return err
	}
	if c.Ownership != "" {
		if err := power.SetOwnership(t, s.uuid, c.Ownership); err != nil {
			return err
		}
	}
	if c.RootPassword != nil {
		return netboot.SetRootPassword(t, s.uuid, passwordHash)
	}
	if c.ClearRootPassword {
		_, err := netboot.DeleteRootPassword(t, s.uuid)
		return err
	}
	return nil
}

func (s *settingsTarget) setNote(t *store.Tx, note string) error {
	if s.isNode() {
		if err := t.Caller.Require(api.ActNodeChange, "set a node's note"); err != nil {
			return err
		}
	}
	return t.SetNote(s.identity, note)
}

func setReservoir(t *store.Tx, n *api.Node, c api.ReservoirChange) error {
	r := c.Apply(n.Reservoir)
	if n.Reservoir == r {
		return nil
	}
	d := db.Detail{"from": n.Reservoir, "to": r}
	n.Reservoir = r
	return t.SetAuditedField(actionReservoir, store.NodeSubject(n.ID), d, setReservoirQuery, n.ID, r)
}

// settings returns the machine's current settings.
func (s *settingsTarget) settings(t *store.Tx) (out api.MachineSettings, err error) {
	out.ServerUUID = s.uuid
	if s.identity != nil {
		out.MachineID, out.Note = s.identity.ID, s.identity.Note
	}
	if n := s.node; s.isNode() {
		out.NodeID, out.Hostname, out.Serial = n.ID, n.Hostname, n.Serial
		out.Labels, out.Reservoir = n.Labels, n.Reservoir
	}
	if s.uuid == "" {
		return out, nil
	}
	if out.Ownership, err = power.FindOwnership(t, s.uuid); err != nil {
		return out, err
	}
	out.RootPassword, err = netboot.FindRootPassword(t, s.uuid)
	return out, err
}
