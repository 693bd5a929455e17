package nodes

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/explain"
)

// FenceNode records an operator's assertion that an expunged node is off. It also works
// after the machine was deleted, or has become another node.
func (op Operations) FenceNode(ctx context.Context, nodeID string, r api.FenceRequest) (api.NodeDetail, error) {
	if !r.ConfirmOff {
		return api.NodeDetail{}, api.Invalid("confirm_off", "must be true: manual fencing asserts that the machine is off")
	}
	if err := store.ValidateReason(r.Reason); err != nil {
		return api.NodeDetail{}, err
	}
	err := op.Write(ctx, "fencing a node", op.Now(), op.by, func(t *store.Tx) error {
		n, err := store.FindNodeByID(t, nodeID)
		if err != nil {
			return err
		}
		if n.Policy != api.PolicyExpunged {
			p := api.Problemf(api.CodeConflict, "cannot fence node %s: it is not expunged; "+
				"to do both, run muster machine expunge %s --confirm-off", n.Title(), n.ID)
			p.State = string(n.Policy)
			return p
		}
		return power.Fence(t, n, api.FenceOperator, r.Reason)
	})
	if err != nil {
		return api.NodeDetail{}, err
	}
	return op.Views(op.by).Node(ctx, nodeID)
}

// ConfirmStopped handles the report of an expunged node's agent that it has stopped its workloads. The
// agent authenticates with the key that the expunge revoked.
func (op Operations) ConfirmStopped(ctx context.Context, c api.StopConfirmation) (api.StopReceipt, error) {
	now := op.Now()
	by, err := op.auth.AuthenticateExpunged(ctx, c.APIKey, op.by.Source)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = op.SecretLimiter.Reject(now, op.by.Source, err)
	}
	if err != nil {
		return api.StopReceipt{}, err
	}
	if by.NodeID == "" {
		// The key is older than the one that the node had last. The report is acknowledged, but it does not prove that
		// the node has stopped.
		return api.StopReceipt{}, nil
	}
	return op.SaveStopConfirmation(ctx, now, by)
}

// ExpungeSteps returns the progress of a node's expunge, or nil if there is none to show.
func (s *Service) ExpungeSteps(ctx context.Context, d *api.NodeDetail) ([]api.ExpungeStep, error) {
	if d.Fence == nil {
		return nil, nil
	}
	in := explain.ExpungeInput{Node: d, Placements: map[string][]api.PlacementRecord{}}
	_, target, err := s.planning.LoadTarget(ctx)
	if err != nil {
		return nil, err
	}
	if in.Secrets, err = s.KnownSecrets(ctx, d.ID, true); err != nil {
		return nil, err
	}
	if d.Expunged != nil {
		if in.Power, err = s.power.MachinePower(ctx, d.ServerUUID); err != nil {
			return nil, err
		}
	}
	if target != nil {
		if i := slices.IndexFunc(target.Nodes, func(n api.BlueprintNode) bool { return n.ID == d.ID }); i >= 0 {
			in.Planned = &target.Nodes[i]
		}
	}
	// Load all placements of each service that ran on the node, to show the state of the replacements.
	for _, p := range d.Placements {
		if _, loaded := in.Placements[p.Module]; loaded || p.Kind != api.PlacementService {
			continue
		}
		filter := api.PlacementFilter{Module: p.Module, State: api.PlacementAny}
		if in.Placements[p.Module], err = api.All(ctx, s.planning.ListPlacements, filter); err != nil {
			return nil, err
		}
	}
	return explain.ExpungeSteps(in), nil
}

// SaveStopConfirmation marks the caller's expunged node as fenced (known to run no workloads), because
// its agent has confirmed that they have stopped. The receipt tells the agent whether to power the machine off.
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
		ownership, err := power.FindOwnership(t, n.ServerUUID)
		if err != nil {
			return err
		}
		erasing, err := store.IsErasureDue(t, n.ServerUUID)
		if err != nil {
			return err
		}
		// A machine that was readmitted must stay on to enroll, and one that is to be erased has to reboot.
		// The tombstone, which keeps an expunged machine out of the fleet, is gone after readmission.
		isLockedOut := tombstone != nil && tombstone.NodeID == n.ID
		receipt.PowerOff = isLockedOut && !erasing && ownership == api.FleetOwned
		return power.Fence(t, n, api.FenceAgent, "")
	})
	return receipt, err
}
