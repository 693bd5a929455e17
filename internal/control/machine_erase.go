package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

func (s session) PlanMachineErasure(ctx context.Context, nodeID string) (api.MachineErasurePlan, error) {
	return s.store.PlanMachineErasure(ctx, nodeID)
}

func (s session) EraseMachine(ctx context.Context, nodeID string, r api.EraseMachineRequest) (api.NodeDetail, error) {
	if err := s.checkMayErase(ctx, &r); err != nil {
		return api.NodeDetail{}, err
	}
	if err := s.store.SaveMachineApproval(ctx, s.now(), s.by, nodeID, r); err != nil {
		return api.NodeDetail{}, err
	}
	return s.Node(ctx, nodeID)
}

// checkMayErase refuses an erasure in recovery mode. r is nil for a removal without one.
func (s session) checkMayErase(ctx context.Context, r *api.EraseMachineRequest) error {
	if r == nil {
		return nil
	}
	return s.checkNotRecovering(ctx)
}

// machineErasure returns the newest erasure of a node's machine with its steps, or nil.
func (s session) machineErasure(ctx context.Context, n api.Node) (*api.MachineErasure, error) {
	x, behind, err := s.store.MachineErasure(ctx, n.ID)
	if err != nil || x == nil {
		return nil, err
	}
	power, err := s.knownPower(ctx, x.ServerUUID)
	if err != nil {
		return nil, err
	}
	x.Steps = explain.ErasureSteps(explain.ErasureInput{Node: n, Erasure: x, Power: power, BootersBehind: behind, Now: s.now()})
	return x, nil
}

func (s session) RegisterErasureKey(ctx context.Context, mac string, r api.ErasureKeyRequest) (api.ErasureContact, error) {
	if err := checkBooter(r.Booter); err != nil {
		return api.ErasureContact{}, err
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, r.Booter); err != nil {
		return api.ErasureContact{}, err
	}
	others, err := s.otherAddresses(ctx)
	if err != nil {
		return api.ErasureContact{}, err
	}
	nodeID, err := s.store.SaveErasureKey(ctx, s.now(), s.by, mac, r)
	if err != nil {
		return api.ErasureContact{}, err
	}
	return api.ErasureContact{NodeID: nodeID, URLs: append([]string{s.url}, others...), CA: string(s.authority.PEM())}, nil
}

func (s session) ReportMachineErasure(ctx context.Context, r api.MachineErasureReport) (api.MachineErasureReceipt, error) {
	now := s.now()
	receipt, err := s.store.SaveMachineErasureReport(ctx, now, s.by, r)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = s.secretLimiter.Reject(now, s.by.Source, err)
	}
	return receipt, err
}
