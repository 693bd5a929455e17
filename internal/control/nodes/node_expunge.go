package nodes

import (
	"cmp"
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/erasure"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Tombstone returns the record that locks out the expunged machine with the given UUID, or nil if
// there is none. It tries both byte orders in which an SMBIOS UUID can be reported.
func (s *Service) Tombstone(ctx context.Context, uuid string) (*api.Expunged, error) {
	var found *api.Expunged
	err := s.Snapshot(ctx, "reading a tombstone", func(r *db.ReadTx) error {
		found = nil
		for _, form := range []string{uuid, api.SwapUUID(uuid)} {
			x, err := store.FindTombstone(r, form)
			if err != nil {
				return err
			}
			if x != nil {
				found = &x.Expunged
				return nil
			}
		}
		return nil
	})
	return found, err
}

// ExpungeNode expunges a node, and returns it with the progress of the steps that follow, such as
// powering it off. It is refused if the node still works and has the last copy of a module's data,
// unless x.AbandonData names the module.
func (op Operations) ExpungeNode(ctx context.Context, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	// Describe the change, so that a dry run can preview its effect on workloads.
	core.Assume(ctx, planner.WhatIf{Event: lifecycle.Expunge, Nodes: []string{nodeID}, ConfirmOff: x.ConfirmOff})
	if err := op.erasure.CheckMayErase(ctx, x.Erase); err != nil {
		return api.NodeDetail{}, err
	}
	// A transaction with the returned context fails if it would lose the last copy of a module's data.
	guarded, err := op.planning.GuardLoss(ctx, []string{nodeID}, nil, x.AbandonData)
	if err != nil {
		return api.NodeDetail{}, err
	}
	d, err := op.SaveExpunge(guarded, op.Now(), op.by, nodeID, x)
	if err != nil {
		return d, err
	}
	if d.Erasure, err = op.erasure.MachineErasure(ctx, d.Node); err != nil {
		return d, err
	}
	if d.ExpungeSteps, err = op.ExpungeSteps(ctx, &d); err != nil {
		return d, err
	}
	err = op.quorums.AddQuorum(ctx, &d)
	return d, err
}

// SaveExpunge permanently removes a node. In one transaction it updates the policy,
// registration, keys, boot records, disks and placements, and adds a tombstone that
// locks the machine out until an operator readmits it.
func (s *Service) SaveExpunge(ctx context.Context, now time.Time, by api.Caller, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	if err := store.ValidateReason(x.Reason); err != nil {
		return api.NodeDetail{}, err
	}
	err := s.Write(ctx, "expunging a node", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckConfirmation(x.Confirm); err != nil {
			return err
		}
		next, changed, err := m.TransitionNode(lifecycle.Expunge, lifecycle.Facts{})
		if err != nil {
			return err
		}
		m.ConfirmedOff = x.ConfirmOff
		if changed {
			err = expungeMachine(t, m, next, x.Reason)
		} else {
			// The node is already gone. Accept the request only as a retry of the original expunge.
			err = store.CheckRepeatedExpunge(t, lifecycle.Expunge, store.NodeSubject(nodeID), x.Reason)
		}
		if err != nil {
			return err
		}
		if x.Erase != nil {
			erase := *x.Erase
			erase.Reason = cmp.Or(erase.Reason, x.Reason)
			if err := erasure.ApproveMachineErasure(t, m, &erase); err != nil {
				return err
			}
		}
		if !x.ConfirmOff {
			return nil
		}
		// Record the operator's word that the machine is off, so that its placements can be replaced.
		return power.Fence(t, m.Node, api.FenceOperator, x.Reason)
	})
	if err != nil {
		return api.NodeDetail{}, err
	}
	return s.LoadNode(ctx, nodeID)
}

// expungeMachine marks the node's placements as lost, and saves the machine in the given expunged
// state. It writes one audit entry for the node and one for the registration.
func expungeMachine(t *store.Tx, m *store.Machine, next lifecycle.State, reason string) error {
	d := db.Detail{
		"from": m.Node.Policy, "node_id": m.Node.ID, "server_uuid": m.UUID,
		"registration": m.StoredState, "serial": m.Registration.Serial, "reason": reason,
	}
	if m.Registration.BoundKeyID != "" {
		d["revoked_key"] = m.Registration.BoundKeyID
	}
	if _, err := t.Audit(string(lifecycle.Expunge), store.NodeSubject(m.Node.ID), d); err != nil {
		return err
	}
	if err := t.EndPlacements(m, api.PlacementLost); err != nil {
		return err
	}
	seq, err := t.Audit(string(lifecycle.Expunge), store.RegistrationSubject(m.UUID), d)
	if err != nil {
		return err
	}
	m.ExpungeReason = reason
	return t.SaveMachine(m, next, seq)
}
