package control

import (
	"context"
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

func (s session) FenceNode(ctx context.Context, nodeID string, r api.FenceRequest) (api.NodeDetail, error) {
	if err := s.store.SaveFence(ctx, s.now(), s.by, nodeID, r); err != nil {
		return api.NodeDetail{}, err
	}
	return s.Node(ctx, nodeID)
}

func (s session) ConfirmStopped(ctx context.Context, c api.StopConfirmation) (api.StopReceipt, error) {
	now := s.now()
	by, err := s.store.AuthenticateExpunged(ctx, c.APIKey, s.by.Source)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = s.secretLimiter.Reject(now, s.by.Source, err)
	}
	if err != nil || by.NodeID == "" { // an earlier key is acknowledged, but proves nothing
		return api.StopReceipt{}, err
	}
	return s.store.SaveStopConfirmation(ctx, now, by)
}

func (c *Control) enforceFences(ctx context.Context) error {
	return errors.Join(c.store.EnforceFences(ctx, c.now()), c.store.PowerErasingMachines(ctx, c.now()))
}

// expungeSteps returns the progress of a node's expunge, or nil if there is none to show.
func (s session) expungeSteps(ctx context.Context, d *api.NodeDetail) ([]api.ExpungeStep, error) {
	if d.Fence == nil {
		return nil, nil
	}
	in := explain.ExpungeInput{Node: d, Placements: map[string][]api.PlacementRecord{}}
	_, target, err := s.store.LoadTarget(ctx)
	if err != nil {
		return nil, err
	}
	if d.Expunged != nil {
		if in.Power, err = s.store.MachinePower(ctx, s.now(), d.ServerUUID); err != nil {
			return nil, err
		}
	}
	if target != nil {
		if i := slices.IndexFunc(target.Nodes, func(n api.BlueprintNode) bool { return n.ID == d.ID }); i >= 0 {
			in.Planned = &target.Nodes[i]
		}
	}
	for _, p := range d.Placements {
		if _, read := in.Placements[p.Module]; read || p.Kind != api.PlacementService {
			continue
		}
		if in.Placements[p.Module], err = api.All(ctx, s.store.ListPlacements, api.PlacementFilter{Module: p.Module, State: api.PlacementAny}); err != nil {
			return nil, err
		}
	}
	return explain.ExpungeSteps(in), nil
}
