package power

import (
	"cmp"
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/status"
)

func validatePowerRequest(r api.PowerRequest) error {
	if err := api.OneOf("action", r.Action, api.PowerActions); err != nil {
		return err
	}
	switch {
	case len(r.Machines) == 0 || len(r.Machines) > api.MaxPowerMachines:
		return api.Invalid("machines", "name 1 to %d machines", api.MaxPowerMachines)
	case r.StaggerSeconds < 0 || r.StaggerSeconds > int(api.MaxPowerStagger/time.Second):
		return api.Invalid("stagger_seconds", "must be between 1 second and %v", api.MaxPowerStagger)
	case r.StaggerSeconds != 0 && !r.Action.PowersOn():
		return api.Invalid("stagger_seconds", "applies only to on and cycle")
	case r.Force && !r.Action.CutsPower():
		return api.Invalid("force", "applies only to off, shutdown and cycle")
	case r.Device != "" && r.Action != api.PowerActionNextBoot:
		return api.Invalid("device", "applies only to next_boot")
	}
	if r.Action == api.PowerActionNextBoot {
		if err := api.OneOf("device", r.Device, api.BootDevices); err != nil {
			return err
		}
	}
	if r.Reason != "" {
		return store.ValidateReason(r.Reason)
	}
	return nil
}

// mayReplace reports whether a new action may replace a machine's pending action. A power-off always may.
// A power-on may replace a cycle, which lets an operator cancel a staggered cycle that has not started yet.
func mayReplace(action, pending api.PowerAction) bool {
	return action == api.PowerActionOff || action == api.PowerActionOn && pending == api.PowerActionCycle
}

func (op Operations) RequestPower(ctx context.Context, r api.PowerRequest) (out api.RequestedPower, err error) {
	if r.Action.CutsPower() {
		// Describe the change, so that a dry run can preview its impact on workloads.
		core.Assume(ctx, planner.WhatIf{Event: planner.WhatIfCutPower, Machines: r.Machines, Force: r.Force})
	}
	// Recovery mode pauses the task that carries out power actions.
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return out, err
	}
	if r.Action == api.PowerActionCycle && !r.Force {
		if err := op.checkMachinesCanBoot(ctx, r.Machines); err != nil {
			return out, err
		}
	}
	var in planner.Input
	if r.Force {
		if in, _, err = op.planning.ReadInput(ctx, false); err != nil {
			return out, err
		}
	}
	impactsOf := func(nodeIDs []string) []api.Impact { return planner.RebootImpacts(in, nodeIDs) }
	return op.QueueRequest(ctx, op.Now(), op.by, r, op.MarkConnected, impactsOf)
}

// QueueRequest queues a power action for all the machines in r, or for none if it fails. The function fill
// marks whether a node's agent is connected. impactsOf returns the effect of stopping the given nodes
// without a drain; it is needed only with r.Force.
func (s *Service) QueueRequest(
	ctx context.Context, now time.Time, by api.Caller, r api.PowerRequest,
	fill store.LinkFiller, impactsOf func(nodeIDs []string) []api.Impact,
) (out api.RequestedPower, err error) {
	if err := validatePowerRequest(r); err != nil {
		return out, err
	}
	if out.OperationID, err = s.NewUUID(now.UnixMilli()); err != nil {
		return out, err
	}
	err = s.Write(ctx, "requesting a power action", now, by, func(t *store.Tx) error {
		stopped, interrupted, err := queuePowerRequest(t, r, out.OperationID)
		if err != nil {
			return err
		}

		// Check the trust quorums even for drained nodes, because another member may have failed since the drain.
		if out.Impacts, err = findQuorumImpacts(t, stopped, fill); err != nil {
			return err
		}
		overridden := interrupted
		if len(out.Impacts) > 0 {
			if !r.Force {
				return quorumRefusal(out.Impacts[0])
			}
			overridden = stopped
		}
		if len(interrupted) > 0 {
			out.Impacts = append(impactsOf(slices.Clone(interrupted)), out.Impacts...)
		}

		// Audit each node for which r.Force overrides a refusal. The operator must have confirmed the impacts.
		override := planning.Override{Impacts: out.Impacts, Confirm: r.Confirm}
		for _, id := range overridden {
			detail := db.Detail{"operation": "power_" + r.Action, "reason": r.Reason, "impacts": override.Describe()}
			if _, err := t.Audit(planning.ActionOverride, store.NodeSubject(id), detail); err != nil {
				return err
			}
		}
		return override.Check()
	})
	return out, err
}

func quorumRefusal(i api.Impact) error {
	return api.Problemf(api.CodeConflict, "cannot cut the power: %s; "+
		"start or uncordon its other members first, or override the disruption budget with --now", i)
}

// queuePowerRequest queues the action of r on each of its machines. The result stopped has the IDs of
// the nodes that lose power. The result interrupted has those among them that have not been drained.
func queuePowerRequest(t *store.Tx, r api.PowerRequest, operationID string) (stopped, interrupted []string, _ error) {
	o := api.PowerOperation{ID: operationID, Action: r.Action, Device: r.Device, Force: r.Force, StartAt: t.Now}
	stagger := cmp.Or(time.Duration(r.StaggerSeconds)*time.Second, api.DefaultPowerStagger)
	for _, id := range r.Machines {
		p, err := findPowerTarget(t, id)
		if err != nil {
			return nil, nil, err
		}
		if err := p.checkControllable(t); err != nil {
			return nil, nil, err
		}
		if err := p.checkAction(t, &o); err != nil {
			return nil, nil, err
		}
		if earlier := p.bmc.Operation; earlier.IsPending() {
			if earlier.ID == o.ID {
				continue // the request names the machine twice
			}
			if !mayReplace(r.Action, earlier.Action) {
				return nil, nil, api.Problemf(api.CodeConflict, "cannot control machine %s now: "+
					"the action %s that %s requested has not finished; see muster machine power status %s",
					p.name, earlier.Action, earlier.RequestedBy, p.id)
			}
		}
		if err := checkBootersKnowErasure(t, p, r.Action); err != nil {
			return nil, nil, err
		}
		if err := queuePower(t, p.bmc, o, r.Reason); err != nil {
			return nil, nil, err
		}
		if r.Action.PowersOn() {
			o.StartAt = o.StartAt.Add(stagger)
		}
		if m := p.registered; r.Action.CutsPower() && m != nil && m.HasLiveNode() {
			stopped = append(stopped, m.Node.ID)
			if r.Force && p.isWorking() {
				interrupted = append(interrupted, m.Node.ID)
			}
		}
	}
	return stopped, interrupted, nil
}

// checkMachinesCanBoot returns a conflict if a machine with a connected agent could not boot again after a
// power cycle. Machines without a connected agent are not checked, because a cycle cannot make them worse.
func (s *Service) checkMachinesCanBoot(ctx context.Context, machines []string) error {
	var ids []string
	for _, uuid := range machines[:min(len(machines), api.MaxPowerMachines)] {
		records, err := s.registration.MachineRecords(ctx, status.Keys{ServerUUID: uuid})
		if err != nil {
			return err
		}
		for _, n := range records.Nodes {
			if n.Link != nil && n.Link.Linked {
				ids = append(ids, n.ID)
			}
		}
	}
	return s.netboot.CheckCanBoot(ctx, ids, "", false)
}
