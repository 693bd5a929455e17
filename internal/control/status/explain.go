package status

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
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
		facts, err := op.loadMachineInput(ctx, id)
		if err != nil {
			return api.Explanation{}, err
		}
		return explain.Machine(facts), nil
	}
	facts, err := op.loadFleetInput(ctx, kind, id)
	if err != nil {
		return api.Explanation{}, err
	}

	// A fresh plan, which is not stored, shows what the planner would do next and what it waits for.
	in, _, err := op.planning.ReadInput(ctx, false)
	if err != nil {
		return api.Explanation{}, err
	}
	_, facts.Preview = planner.Plan(in)
	facts.Last = op.planning.LastRun()
	// Fitness holds the faults (conditions) that have been found on the machine.
	if facts.Fitness, err = op.loadFitness(ctx, facts.Node.ServerUUID); err != nil {
		return api.Explanation{}, err
	}
	if facts.Fitness.Critical() != nil {
		if facts.Budget, err = op.planning.Budget(ctx); err != nil {
			return api.Explanation{}, err
		}
	}
	if facts.Target, _, err = op.planning.LoadTarget(ctx); err != nil {
		return api.Explanation{}, err
	}
	// Errors are ignored here, because many nodes have no declaration or no report.
	if d, err := op.delivery.LoadDeclaration(ctx, facts.Node.ID); err == nil {
		reported, _ := op.delivery.LoadReport(ctx, d.NodeID)
		facts.Reverted, facts.OwnResources = describeReverts(d, reported.Report), len(d.OwnResources())
		facts.Unapplied = reported.Report.Generation < d.Generation
		facts.Remedies = explain.Remedies(d.NodeID, reported.Report)
	}
	if facts.Power, err = op.power.KnownPower(ctx, facts.Node.ServerUUID); err != nil {
		return api.Explanation{}, err
	}
	if facts.LastChange, err = op.planning.LastChange(ctx, kind, id); err != nil {
		return api.Explanation{}, err
	}

	if facts.Placed != nil {
		health, err := op.FleetHealth(ctx)
		if err != nil {
			return api.Explanation{}, err
		}
		facts.PlacedStatus = health.Placements[facts.Placed.ID]
	}

	x := explain.Fleet(facts)
	if kind == api.SubjectNode {
		// If the node is disconnected, add what an operator can do about that.
		err = op.addChoices(ctx, &x, facts.Node.Node)
	}
	return x, err
}

// describeReverts says which changes a node's agent has reverted, or returns "".
func describeReverts(d api.NodeDeclaration, r resource.Report) string {
	// The control plane may have recorded a revert of the resources declared directly on the node,
	// although the agent's latest report lists none.
	if len(r.Reverts) == 0 && d.Own != nil && d.Own.Reverted {
		return explain.Reverted(d.NodeID, "")
	}
	return explain.Reverts(r.Reverts)
}

// loadFleetInput loads the facts needed to explain a node, disk or placement.
func (op Operations) loadFleetInput(ctx context.Context, kind api.Subject, id string) (facts explain.FleetInput, err error) {
	node := id
	switch kind {
	case api.SubjectNode: // only the node is needed, which is loaded below
	case api.SubjectDisk:
		all, err := api.All(ctx, op.hardware.ListDisks, api.DiskFilter{Search: id})
		if err != nil {
			return facts, err
		}
		for i := range all {
			if all[i].ID == id {
				facts.Disk, node = &all[i], all[i].NodeID
			}
		}
		if facts.Disk == nil {
			return facts, api.Problemf(api.CodeNotFound, "disk %.64q not found", id)
		}
		if facts.OnDisk, err = api.All(ctx, op.planning.ListPlacements, api.PlacementFilter{Node: node}); err != nil {
			return facts, err
		}
		err = op.Snapshot(ctx, "reading a node's pool", func(r *db.ReadTx) (err error) {
			facts.Pool, _, err = hardware.FindPool(r, node)
			return err
		})
		if err != nil {
			return facts, err
		}
	case api.SubjectPlacement:
		p, err := op.Placement(ctx, id)
		if err != nil {
			return facts, err
		}
		facts.Placed, node = &p, p.NodeID
		desired, err := op.planning.DesiredModules(ctx)
		if err != nil {
			return facts, err
		}
		for _, m := range desired {
			if m.Name == p.Module {
				facts.DesiredVersion = m.Version
			}
		}
	default:
		return facts, api.OneOf("kind", kind, api.Subjects)
	}
	facts.Node, err = op.Node(ctx, node)
	return facts, err
}

// loadMachineInput loads the facts needed to explain a machine, given any of its IDs.
func (s *Service) loadMachineInput(ctx context.Context, id string) (facts explain.MachineInput, err error) {
	m, err := s.registration.Machine(ctx, id)
	if err == nil {
		if m.ServerUUID == "" { // the machine has no registration
			return explain.MachineInput{ID: id, Evidence: &m}, nil
		}
		return s.loadMachineInputByUUID(ctx, m.ServerUUID)
	}
	if !api.IsCode(err, api.CodeNotFound) {
		return facts, err
	}

	// The ID may be that of a machine that was imported in advance, or the UUID of a deleted machine.
	all, err := api.All(ctx, s.registration.ExpectedMachines, api.ExpectedMachineFilter{Search: id})
	if err != nil {
		return facts, err
	}
	for _, x := range all {
		if x.ID != id {
			continue
		}
		if x.ServerUUID == "" { // the machine has not appeared yet
			return explain.MachineInput{ID: id, Expected: &x}, nil
		}
		return s.loadMachineInputByUUID(ctx, x.ServerUUID)
	}
	uuid, err := api.ParseUUID(id)
	if err != nil {
		return facts, api.Problemf(api.CodeNotFound, "no machine has the UUID or ID %.64q", id)
	}
	return s.loadMachineInputByUUID(ctx, uuid)
}

// loadMachineInputByUUID loads the facts about a machine that is or was registered.
func (s *Service) loadMachineInputByUUID(ctx context.Context, uuid string) (facts explain.MachineInput, err error) {
	facts.ID = uuid
	if facts.History, err = s.registration.StateHistory(ctx, uuid); err != nil {
		return facts, err
	}
	if facts.Tombstone, err = s.nodes.Tombstone(ctx, uuid); err != nil {
		return facts, err
	}
	var machineID string
	if facts.State, machineID, err = s.registration.MachineState(ctx, uuid); err != nil {
		return facts, err
	}
	if machineID == "" {
		return facts, nil // the machine was deleted, so only its history and any record of an expunge remain
	}
	r, err := s.registration.Registration(ctx, uuid)
	if err != nil {
		return facts, err
	}
	if facts.Fitness, err = s.loadFitness(ctx, r.ServerUUID); err != nil {
		return facts, err
	}
	if facts.Power, err = s.power.KnownPower(ctx, r.ServerUUID); err != nil {
		return facts, err
	}
	m, err := s.registration.Machine(ctx, machineID)
	facts.ID = r.ServerUUID
	facts.Registration, facts.Evidence = &r, &m
	return facts, err
}

func (s *Service) loadFitness(ctx context.Context, uuid string) (explain.Fitness, error) {
	return db.Load(ctx, s.Snapshot, "reading conditions", func(r *db.ReadTx) (explain.Fitness, error) {
		return store.FindFitness(r, uuid)
	})
}
