package power

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/domain/work"
)

// restartByAgentQuery marks a node's revoked key, so that an agent that presents it is told to restart its
// machine. The machine's older keys are not marked, because they may have been revoked for having leaked.
var restartByAgentQuery = db.Define("revoked-keys/restart", `UPDATE revoked_keys SET restart = TRUE WHERE server_uuid = $1 AND node_id = $2`)

func (s *Service) PlanReset(ctx context.Context, serverUUID string) (plan api.ResetPlan, err error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return plan, err
	}
	connected, err := s.isConnected(ctx, uuid)
	if err != nil {
		return plan, err
	}
	err = s.Snapshot(ctx, "planning a factory reset", func(r *db.ReadTx) error {
		p, err := findResetTarget(r, uuid)
		if err != nil {
			return err
		}
		if plan, err = s.registration.DescribeReset(r, p.registered); err != nil {
			return err
		}
		plan.Restart, err = p.chooseRestart(r, connected)
		if refusal, refused := errors.AsType[*api.Problem](err); refused && refusal.Code == api.CodeConflict {
			plan.NoRestart = refusal.Detail
			return nil
		}
		return err
	})
	return plan, err
}

// ResetMachine resets a machine and requests its restart in one transaction, so that it does both or neither.
func (op Operations) ResetMachine(ctx context.Context, serverUUID string, restart api.RestartMethod) (reset api.Registration, err error) {
	if restart == "" {
		return op.registration.As(op.by).TransitionRegistration(ctx, serverUUID, lifecycle.FactoryReset)
	}
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return reset, err
	}
	// If this is a dry run, tell the planner which change to preview.
	core.Assume(ctx, planner.WhatIf{Event: lifecycle.FactoryReset, Machines: []string{uuid}, Restart: restart})
	if err := op.by.Require(api.ActPower, "restart a machine"); err != nil {
		return reset, err
	}
	// In recovery mode the restart would not be carried out.
	if err := op.History.CheckNotRecovering(ctx); err != nil {
		return reset, err
	}
	connected, err := op.isConnected(ctx, uuid)
	if err != nil {
		return reset, err
	}
	err = op.Write(ctx, string(lifecycle.FactoryReset), op.Now(), op.by, func(t *store.Tx) error {
		p, err := findResetTarget(t, uuid)
		if err != nil {
			return err
		}
		// Check whether the restart is allowed before resetting the machine. Running work, such as a
		// patch, must block the restart, but the reset would cancel that work and so hide it.
		possible, err := p.chooseRestart(t, connected)
		if err != nil {
			return err
		}
		if possible != restart {
			return api.Problemf(api.CodeConflict, "cannot restart machine %s through %s: that is possible only through %s now; "+
				"run muster machine factory-reset %s --restart again", p.name, restart.Describe(), possible.Describe(), p.id)
		}
		m, err := t.LoadMachine(uuid)
		if err != nil {
			return err
		}
		if err := registration.FactoryReset(t, m, restart); err != nil {
			return err
		}
		reset = m.Registration.Registration
		return requestRestart(t, m, restart)
	})
	return reset, err
}

func findResetTarget(from db.Querier, uuid string) (powerTarget, error) {
	p, err := findRegisteredTarget(from, uuid)
	if err != nil {
		return p, err
	}
	if p.registered.StoredState == lifecycle.NoRegistration {
		return p, store.RegistrationNotFound(uuid)
	}
	return p, nil
}

// isConnected reports whether the agent of a machine's node is connected.
func (s *Service) isConnected(ctx context.Context, uuid string) (bool, error) {
	records, err := s.registration.MachineRecords(ctx, status.Keys{ServerUUID: uuid})
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(records.Nodes, func(n api.Node) bool { return n.Link != nil && n.Link.Linked && n.Held == "" }), nil
}

// chooseRestart returns how the machine can be restarted into enrollment, or a conflict that says what to do
// instead. It prefers the BMC to the agent, because a BMC works in any state of the machine, and the
// result of its power action can be verified.
func (p powerTarget) chooseRestart(from db.Querier, agentConnected bool) (api.RestartMethod, error) {
	operation := "restart machine " + p.name
	refuse := func(format string, args ...any) (api.RestartMethod, error) {
		return "", api.Problemf(api.CodeConflict, "cannot %s: %s", operation, fmt.Sprintf(format, args...))
	}
	const manualRestart = "after the reset, restart it yourself so that it boots from the network"
	m := p.registered
	if reason := enrollmentBlocker(m); reason != "" {
		return refuse("%s; %s", reason, manualRestart)
	}
	if p.ownership != api.FleetOwned {
		return refuse("it is shared, and muster never restarts a shared machine; %s", manualRestart)
	}
	if err := store.CheckWork(from, m, work.PowerCut, operation); err != nil {
		return "", err
	}
	// An agent can restart its machine into enrollment only if it knows the machine's booter. It does
	// if muster set the machine up, in which case the registration has a disk layout.
	agentCanRestart := agentConnected && m.Registration.DiskLayout != nil
	switch {
	case p.bmc != nil && p.bmc.Operation.IsPending():
		return refuse("the action %s has not finished; see muster machine power status %s", p.bmc.Operation.Action, p.id)
	case p.bmc != nil && (p.bmc.Error == "" || !agentCanRestart):
		if err := p.checkControllable(from); err != nil {
			return "", err
		}
		return api.RestartByBMC, nil
	case agentCanRestart:
		return api.RestartByAgent, nil
	}
	return refuse("it has no confirmed BMC, and no connected agent that can do that; %s", manualRestart)
}

// enrollmentBlocker returns why a network boot would not enroll the machine after its reset, or "".
func enrollmentBlocker(m *store.Machine) string {
	reason := "muster has not booted it from the network"
	for _, r := range m.BootRecords {
		switch {
		case r.ServerUUID != m.UUID: // skip a record that is not assigned to this machine
		case r.Mode == api.RescueMode:
			return "it would boot into rescue mode, which muster boot show " + r.MAC + " describes"
		case r.State == api.Enrolled, r.State == api.Enrolling:
			return ""
		case r.State == api.BootDecommissioned:
			reason = "its NIC is not served until you run muster boot enable " + r.MAC
		}
	}
	return reason
}

// requestRestart restarts a machine that has just been reset.
func requestRestart(t *store.Tx, m *store.Machine, restart api.RestartMethod) error {
	if restart == api.RestartByAgent {
		_, err := t.Exec(restartByAgentQuery, m.UUID, m.Node.ID)
		return err
	}
	id, err := t.Store.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return err
	}
	cycle := api.PowerRequest{Machines: []string{m.UUID}, Action: api.PowerActionCycle, Reason: "the machine was reset"}
	_, _, err = queuePowerRequest(t, cycle, id)
	return err
}
