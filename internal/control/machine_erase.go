package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

func (s session) PlanMachineErasure(ctx context.Context, nodeID string) (api.MachineErasurePlan, error) {
	return s.store.PlanMachineErasure(ctx, nodeID)
}

func (s session) EraseMachine(ctx context.Context, nodeID string, r api.EraseMachineRequest) (api.NodeDetail, error) {
	if err := s.checkMayErase(ctx, &r); err != nil {
		return api.NodeDetail{}, err
	}
	if err := s.store.EraseMachine(ctx, s.now(), s.by, nodeID, r); err != nil {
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
	nodeID, err := s.store.RegisterErasureKey(ctx, s.now(), s.by, mac, r)
	if err != nil {
		return api.ErasureContact{}, err
	}
	return api.ErasureContact{NodeID: nodeID, URLs: append([]string{s.url}, others...), CA: string(s.authority.PEM())}, nil
}

func (s session) ReportMachineErasure(ctx context.Context, r api.MachineErasureReport) (api.MachineErasureReceipt, error) {
	if r.Erasure != nil {
		cleanStartReport(r.Erasure)
	}
	if r.Machine != nil {
		r.Machine.Disks = normalizeDisks(r.Machine.Disks...)
	}
	now := s.now()
	receipt, err := s.store.SaveMachineErasureReport(ctx, now, s.by, r)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = s.secretLimiter.Reject(now, s.by.Source, err)
	}
	return receipt, err
}

// normalizeDisks normalizes disks in the same way as an inventory, so that the two can be
// compared. It returns nil if they are invalid.
func normalizeDisks(disks ...api.Disk) (cleaned []api.Disk) {
	var h api.Hardware
	for _, d := range disks {
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: d})
	}
	if inventory.CleanHardware(&h) != nil {
		return nil
	}
	for _, d := range h.Disks {
		cleaned = append(cleaned, d.Disk)
	}
	return cleaned
}

func cleanStartReport(r *api.ErasureReport) {
	if r.Start == nil || r.Start.Path == "" {
		return
	}
	if d := normalizeDisks(*r.Start); len(d) == 1 {
		d[0].Paths = r.Start.Paths
		r.Start = &d[0]
	}
}
