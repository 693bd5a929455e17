package status

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/planner"
)

// Explain explains the current state of a machine, node, disk, module or placement.
func (op Operations) Explain(ctx context.Context, kind api.Subject, id string) (api.Explanation, error) {
	if kind == api.SubjectModule {
		return op.explainModule(ctx, id)
	}
	if kind == api.SubjectMachine {
		k, err := op.loadMachineInput(ctx, id)
		if err != nil {
			return api.Explanation{}, err
		}
		return explain.Machine(k), nil
	}
	k, err := op.loadFleetInput(ctx, kind, id)
	if err != nil {
		return api.Explanation{}, err
	}
	in, _, err := op.planning.ReadInput(ctx, false)
	if err != nil {
		return api.Explanation{}, err
	}
	_, k.Preview = planner.Plan(in)
	k.Last = op.planning.LastRun()
	if k.Fitness, err = op.loadFitness(ctx, k.Node.ServerUUID); err == nil && k.Fitness.Critical() != nil {
		k.Budget, err = op.planning.Budget(ctx)
	}
	if err != nil {
		return api.Explanation{}, err
	}
	if k.Target, _, err = op.planning.LoadTarget(ctx); err != nil {
		return api.Explanation{}, err
	}
	if d, err := op.delivery.LoadDeclaration(ctx, k.Node.ID); err == nil { // many nodes have none
		reported, _ := op.delivery.LoadReport(ctx, d.NodeID) // nor a report
		k.Reverted, k.OwnResources = describeReverts(d, reported.Report), len(d.OwnResources())
		k.Unapplied = reported.Report.Generation < d.Generation
		k.Remedies = explain.Remedies(d.NodeID, reported.Report)
	}
	if k.Power, err = op.power.KnownPower(ctx, k.Node.ServerUUID); err != nil {
		return api.Explanation{}, err
	}
	if k.LastChange, err = op.planning.LastChange(ctx, kind, id); err != nil {
		return api.Explanation{}, err
	}
	x := explain.Fleet(k)
	if kind == api.SubjectNode {
		err = op.addChoices(ctx, &x, k.Node.Node)
	}
	return x, err
}

// describeReverts says which changes a node's agent has reverted, or returns "".
func describeReverts(d api.NodeDeclaration, r resource.Report) string {
	if len(r.Reverts) == 0 && d.Own != nil && d.Own.Reverted {
		return explain.Reverted(d.NodeID, "")
	}
	return explain.Reverts(r.Reverts)
}

// loadFleetInput loads the facts needed to explain a node, disk or placement.
func (op Operations) loadFleetInput(ctx context.Context, kind api.Subject, id string) (k explain.FleetInput, err error) {
	node := id
	switch kind {
	case api.SubjectNode:
	case api.SubjectDisk:
		all, err := api.All(ctx, op.hardware.ListDisks, api.DiskFilter{Search: id})
		if err != nil {
			return k, err
		}
		for i := range all {
			if all[i].ID == id {
				k.Disk, node = &all[i], all[i].NodeID
			}
		}
		if k.Disk == nil {
			return k, api.Problemf(api.CodeNotFound, "disk %.64q not found", id)
		}
		if k.OnDisk, err = api.All(ctx, op.planning.ListPlacements, api.PlacementFilter{Node: node}); err != nil {
			return k, err
		}
	case api.SubjectPlacement:
		p, err := op.Placement(ctx, id)
		if err != nil {
			return k, err
		}
		k.Placed, node = &p, p.NodeID
		wanted, err := op.planning.DesiredModules(ctx)
		if err != nil {
			return k, err
		}
		for _, m := range wanted {
			if m.Name == p.Module {
				k.DesiredVersion = m.Version
			}
		}
	default:
		return k, api.OneOf("kind", kind, api.Subjects)
	}
	k.Node, err = op.Node(ctx, node)
	return k, err
}

// loadMachineInput loads the facts needed to explain a machine, given any of its IDs.
func (s *Service) loadMachineInput(ctx context.Context, id string) (k explain.MachineInput, err error) {
	switch m, err := s.registration.Machine(ctx, id); {
	case err == nil && m.ServerUUID == "":
		return explain.MachineInput{ID: id, Evidence: &m}, nil
	case err == nil:
		return s.loadMachineInputByUUID(ctx, m.ServerUUID)
	case !api.IsCode(err, api.CodeNotFound):
		return k, err
	}
	all, err := api.All(ctx, s.registration.ExpectedMachines, api.ExpectedMachineFilter{Search: id})
	if err != nil {
		return k, err
	}
	for _, x := range all {
		if x.ID == id && x.ServerUUID == "" {
			return explain.MachineInput{ID: id, Expected: &x}, nil
		} else if x.ID == id {
			return s.loadMachineInputByUUID(ctx, x.ServerUUID)
		}
	}
	uuid, err := api.ParseUUID(id)
	if err != nil {
		return k, api.Problemf(api.CodeNotFound, "no machine has the UUID or ID %.64q", id)
	}
	return s.loadMachineInputByUUID(ctx, uuid)
}

// loadMachineInputByUUID loads the facts about a machine that is or was registered.
func (s *Service) loadMachineInputByUUID(ctx context.Context, uuid string) (k explain.MachineInput, err error) {
	k.ID = uuid
	if k.History, err = s.registration.StateHistory(ctx, uuid); err != nil {
		return k, err
	}
	if k.Tombstone, err = s.nodes.Tombstone(ctx, uuid); err != nil {
		return k, err
	}
	var machineID string
	if k.State, machineID, err = s.registration.MachineState(ctx, uuid); err != nil || machineID == "" {
		return k, err
	}
	r, err := s.registration.Registration(ctx, uuid)
	if err != nil {
		return k, err
	}
	if k.Fitness, err = s.loadFitness(ctx, r.ServerUUID); err != nil {
		return k, err
	}
	if k.Power, err = s.power.KnownPower(ctx, r.ServerUUID); err != nil {
		return k, err
	}
	m, err := s.registration.Machine(ctx, machineID)
	k.ID, k.Registration, k.Evidence = r.ServerUUID, &r, &m
	return k, err
}

func (s *Service) loadFitness(ctx context.Context, uuid string) (explain.Fitness, error) {
	return db.Load(ctx, s.Snapshot, "reading conditions", func(r *db.ReadTx) (explain.Fitness, error) {
		return store.FindFitness(r, uuid)
	})
}
