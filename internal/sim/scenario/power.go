package scenario

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/power"
)

// This file has the steps and checks for power requests. The simulation takes the place of the
// BMCs and their drivers; it carries out the actions that the control plane returns from LeaseBMCs.

// requestPower has the operator request a power action for the machine. It registers the machine's
// BMC with the control plane only at the first such request, so that the control plane does not have
// to poll the BMCs of all other machines.
func (m *machine) requestPower(action api.PowerAction, force bool) error {
	w, uuid := m.w, m.node.Facts.UUID
	s := w.plane.as(operator)
	known, err := s.MachinePower(w.ctx, uuid)
	if err != nil {
		return err
	}
	if known.BMC == nil {
		if err := m.confirmBMC(); err != nil {
			return err
		}
	}
	return acceptImpacts(func(confirm []string) error {
		_, err := s.RequestPower(w.ctx, api.PowerRequest{
			Machines: []string{uuid}, Action: action, Force: force, Reason: "scenario step", Confirm: confirm,
		})
		return err
	})
}

// confirmBMC marks the machine as owned by the fleet, and stores a BMC for it as if the control plane had
// logged in to that BMC and verified it.
func (m *machine) confirmBMC() error {
	w, p := m.w, &m.w.plane
	uuid := m.node.Facts.UUID
	change := api.MachineChange{IDs: []string{uuid}, Ownership: api.FleetOwned}
	if _, err := p.as(operator).ChangeMachines(w.ctx, change); err != nil {
		return err
	}
	m.fleetOwned = true
	identity, err := p.c.Power.BMCIdentity(w.ctx, uuid)
	if err != nil {
		return err
	}
	login := api.ConfirmBMCRequest{Protocol: api.BMCIPMI, Address: m.node.Address, Username: "root", Password: "simulated"}
	v := power.VerifiedBMC{ConfirmBMCRequest: login, Identity: identity, PowerObservation: m.observePower()}
	_, err = p.c.Power.SaveVerifiedBMC(w.ctx, p.now(), operator, uuid, v)
	return err
}

func (m *machine) observePower() power.PowerObservation {
	seen := power.PowerObservation{State: api.PowerOff, At: m.w.plane.now()}
	if m.on {
		seen.State = api.PowerOn
	}
	return seen
}

// callBMCs runs one round of the control plane's power management. It has expunged machines kept off,
// reports the power state of each BMC that is due for a poll, and schedules the pending power actions.
func (p *controlPlane) callBMCs(ctx context.Context) error {
	w, c := p.w, p.c
	if !slices.ContainsFunc(w.machines, func(m *machine) bool { return m.fleetOwned }) {
		return nil
	}
	w.must(c.Power.EnforceFences(ctx, p.now()))
	leases, err := c.Power.LeaseBMCs(ctx, p.now(), c.Core.MarkConnected)
	for _, l := range leases {
		m := w.names[w.replaceIDs(l.ServerUUID)]
		if l.Run == nil { // the lease has no action, and only asks for the power state
			w.must(c.Power.ReleaseBMC(ctx, p.now(), l, m.observePower(), ""))
			continue
		}
		w.scheduleAfter(w.randomDuration(time.Second, power.BMCLeaseTerm/2), func() {
			if p.c != c {
				return // the control plane was killed after it leased the BMC, so the lease is left to expire
			}
			failure := m.runPowerAction(l)
			w.must(c.Power.ReleaseBMC(ctx, p.now(), l, m.observePower(), failure))
			p.auditPending = true
		})
	}
	return err
}

// runPowerAction carries out the power action for which the control plane has leased the machine's
// BMC. It returns why the action failed, or "" after success.
func (m *machine) runPowerAction(l power.BMCLease) (failure string) {
	w, p := m.w, &m.w.plane
	action := l.Run.Action
	if err := p.c.Power.CheckPowerAction(w.ctx, l.BMC, p.c.Core.MarkConnected); err != nil {
		return err.Error()
	}
	w.logf("the BMC of %s carries out: %s", m.name, action)
	if action.CutsPower() {
		m.checkPowerCut(l.Run)
		m.powerOff()
	}
	if action == api.PowerActionCycle {
		proceed, err := p.c.Power.SaveCycleOff(w.ctx, p.now(), l, m.observePower())
		w.must(err)
		if !proceed {
			return "the cycle was canceled"
		}
	}
	if action.PowersOn() {
		m.powerOn()
	}
	return ""
}

// checkPowerCut fails if a power cut that nobody has forced interrupts a workload or the installation
// of updates.
func (m *machine) checkPowerCut(o *api.PowerOperation) {
	if o.Force || m.hasLeftFleet || m.w.recovering {
		return
	}
	if m.installing {
		m.w.fail("the power of %s is cut while it installs updates", m.name)
	}
	m.checkDrained("loses its power")
}

// checkPowerRequestsEnded fails if a power request is still pending.
func (p *controlPlane) checkPowerRequestsEnded() {
	all, err := api.All(p.w.ctx, p.c.Power.PowerStates, api.PowerFilter{})
	p.w.must(err)
	for _, m := range all {
		if m.Operation.IsPending() {
			p.w.fail("the power action %s of %s has not ended", m.Operation.Action, m.Name)
		}
	}
}
