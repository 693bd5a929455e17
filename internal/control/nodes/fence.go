package nodes

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

// SaveFence records an operator's assertion that an expunged node is off. It also works
// after the machine was deleted, or has become another node.
func (s *Service) SaveFence(ctx context.Context, now time.Time, by api.Caller, nodeID string, r api.FenceRequest) error {
	if !r.ConfirmOff {
		return api.Invalid("confirm_off", "must be true: manual fencing asserts that the machine is off")
	}
	if err := store.ValidateReason(r.Reason); err != nil {
		return err
	}
	return s.Write(ctx, "fencing a node", now, by, func(t *store.Tx) error {
		n, err := store.FindNodeByID(t, nodeID)
		if err != nil {
			return err
		}
		if n.Policy != api.PolicyExpunged {
			p := api.Problemf(api.CodeConflict, "cannot fence node %s: it is not expunged; to do both, run muster node expunge %s --confirm-off", n.Title(), n.ID)
			p.State = string(n.Policy)
			return p
		}
		return t.Fence(n, api.FenceOperator, r.Reason)
	})
}

// SaveStopConfirmation records the confirmation of an expunged node's agent. by is that node.
func (s *Service) SaveStopConfirmation(ctx context.Context, now time.Time, by api.Caller) (receipt api.StopReceipt, err error) {
	err = s.Write(ctx, "recording an agent's stop", now, by, func(t *store.Tx) error {
		n, err := store.FindNodeByID(t, by.NodeID)
		if err != nil {
			return err
		}
		tombstone, err := store.FindTombstone(t, n.ServerUUID)
		if err != nil {
			return err
		}
		ownership, err := store.FindOwnership(t, n.ServerUUID)
		if err != nil {
			return err
		}
		erasing, err := store.IsErasureDue(t, n.ServerUUID)
		if err != nil {
			return err
		}
		// A readmitted machine must stay on to enroll, and one that is to be erased reboots.
		receipt.PowerOff = !erasing && ownership == api.FleetOwned && tombstone != nil && tombstone.NodeID == n.ID
		return t.Fence(n, api.FenceAgent, "")
	})
	return receipt, err
}
