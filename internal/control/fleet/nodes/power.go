package nodes

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	bmcList            = db.DefineList(&db.List{Name: "bmcs/page", Key: []db.Key{db.TextKey("bmc_id")}, Select: store.SelectBMCs})
	expectedPowerQuery = db.Define("bmcs/expected", `SELECT `+store.ExpectedColumns+` FROM expected_machines WHERE expected_id = $1`)
)

// ActionConfirmBMC is an audit action of power control; package store has the others.
const ActionConfirmBMC = "confirm_bmc"

const maxPowerStagger = 10 * time.Minute

// A powerTarget is a registered or expected machine, as power control sees it.
type powerTarget struct {
	id, name   string
	ownership  api.Ownership
	registered *store.Machine       // nil if it has not appeared
	expected   *api.ExpectedMachine // nil if it was not imported
	bmc        *store.BMC           // nil if none is confirmed
	erasing    bool                 // it boots only to erase its disks
}

// findPowerTarget looks up a server UUID or the ID of an expected machine. It refuses an ID
// that names two machines, which can happen because a machine chooses its own UUID.
func findPowerTarget(from db.Querier, id string) (p powerTarget, err error) {
	xs, err := store.FindExpected(from, expectedPowerQuery, id)
	if err != nil {
		return p, err
	}
	if len(xs) == 0 || xs[0].ServerUUID == id {
		return findRegisteredTarget(from, id)
	}
	x := &xs[0]
	name := inventory.ExpectedName(x.ExpectedRow)
	if m, err := store.FindMachine(from, id); err != nil {
		return p, err
	} else if m.StoredState != lifecycle.NoRegistration || m.Tombstone != nil {
		return p, api.Problemf(api.CodeConflict, "cannot tell which machine %s is: it is the ID of imported machine %s, and another machine reported it as its UUID; delete that registration, or remove the row and import it again", id, name)
	}
	if x.ServerUUID != "" {
		return findRegisteredTarget(from, x.ServerUUID)
	}
	p = powerTarget{id: id, name: name, ownership: api.FleetOwned, expected: x}
	p.bmc, err = store.FindExpectedBMC(from, id)
	return p, err
}

// findRegisteredTarget looks up a server UUID.
func findRegisteredTarget(from db.Querier, id string) (p powerTarget, err error) {
	m, err := store.FindMachine(from, id)
	if err != nil {
		return p, err
	}
	if m.StoredState == lifecycle.NoRegistration && m.Tombstone == nil {
		return p, api.Problemf(api.CodeNotFound, "no registered or expected machine has the ID %.64q; list machines with muster machine ls", id)
	}
	p = powerTarget{id: m.UUID, name: cmp.Or(m.Registration.Hostname, m.Registration.Serial, m.UUID), registered: m}
	if xs, err := store.FindExpected(from, store.MatchedExpectedQuery, m.UUID); err != nil {
		return p, err
	} else if len(xs) > 0 {
		p.expected = &xs[0]
	}
	if p.erasing, err = store.IsErasureDue(from, m.UUID); err != nil {
		return p, err
	}
	if p.bmc, err = store.FindBMC(from, m.UUID); err != nil {
		return p, err
	} else if p.bmc != nil {
		p.name, p.ownership = p.bmc.Name(), p.bmc.Ownership
		return p, nil
	}
	p.ownership, err = store.FindOwnership(from, m.UUID)
	return p, err
}

func publicPower(b *store.BMC, now time.Time) api.MachinePower {
	return api.MachinePower{ID: b.MachineID(), Name: b.Name(), Ownership: b.Ownership, BMC: &b.BMC,
		State: b.StateAt(now), ObservedAt: b.ObservedAt, Error: b.Error, Operation: b.Operation}
}

func findMachinePower(from db.Querier, now time.Time, id string) (api.MachinePower, error) {
	p, err := findPowerTarget(from, id)
	out := api.MachinePower{ID: p.id, Name: p.name, Ownership: p.ownership, State: api.PowerUnknown}
	switch {
	case err != nil:
	case p.bmc != nil:
		out = publicPower(p.bmc, now)
	case p.expected != nil && p.expected.BMC != "":
		out.SuggestedAddress, out.SuggestedBy = p.expected.BMC, api.SuggestedByImport
	case p.registered != nil:
		if out.SuggestedAddress, err = findReportedBMC(from, p.id); out.SuggestedAddress != "" {
			out.SuggestedBy = api.SuggestedByInventory
		}
	}
	return out, err
}

// findReportedBMC returns the BMC address in a machine's newest inventory, if it is well-formed.
func findReportedBMC(from db.Querier, uuid string) (string, error) {
	c, err := store.FindLatestCollection(from, uuid)
	if err != nil {
		return "", err
	}
	h, err := c.Hardware()
	if _, _, malformed := api.SplitBMCAddress(h.BMCAddress); err != nil || malformed != nil {
		return "", err
	}
	return h.BMCAddress, nil
}

// PowerStates returns one page of the machines that have a BMC.
func (s *Service) PowerStates(ctx context.Context, now time.Time, f api.PowerFilter) (api.Page[api.MachinePower], error) {
	return db.QueryPage(ctx, s.DB, "listing power states", bmcList.Page(f.Paging), func(scan func(...any) error) (api.MachinePower, error) {
		b, err := store.ScanBMC(scan)
		if err != nil {
			return api.MachinePower{}, err
		}
		return publicPower(b, now), nil
	})
}

// MachinePower returns the ownership, BMC and power state of one machine.
func (s *Service) MachinePower(ctx context.Context, now time.Time, id string) (out api.MachinePower, err error) {
	err = s.Snapshot(ctx, "reading a power state", func(r *db.ReadTx) error {
		out, err = findMachinePower(r, now, id)
		return err
	})
	return out, err
}

// SetOwnership marks a registered machine as fleet-owned or shared.
func (s *Service) SetOwnership(ctx context.Context, now time.Time, by api.Caller, id string, o api.Ownership) (out api.MachinePower, err error) {
	if err := api.OneOf("ownership", o, api.Ownerships); err != nil {
		return out, err
	}
	err = s.Write(ctx, "setting a machine's ownership", now, by, func(t *store.Tx) error {
		p, err := findPowerTarget(t, id)
		if err != nil {
			return err
		}
		if p.registered == nil {
			return api.Problemf(api.CodeConflict, "cannot set the ownership of machine %s: it has not registered yet; until then it counts as fleet-owned", p.name)
		}
		if o == api.SharedMachine {
			const reason = "the machine was marked as shared"
			if err := t.RemoveBMC(p.bmc, reason); err != nil {
				return err
			}
			if err := t.WithdrawNodeErasures(p.registered.Node.ID, reason); err != nil {
				return err
			}
		}
		if _, err := t.Exec(store.PutOwnershipQuery, p.id, string(o)); err != nil {
			return err
		}
		if o != p.ownership {
			if _, err := t.Audit(store.ActionSetOwnership, store.PowerSubject(p.id), db.Detail{"ownership": o}); err != nil {
				return err
			}
		}
		out, err = findMachinePower(t, now, p.id)
		return err
	})
	return out, err
}

func (p powerTarget) checkFleetOwned(operation string) error {
	if p.ownership == api.FleetOwned {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot %s machine %s: it is shared, and muster never powers a shared machine; if it belongs to the fleet, run muster machine ownership %s fleet", operation, p.name, p.id)
}

func (p powerTarget) checkControllable(from db.Querier) error {
	if err := p.checkFleetOwned("control"); err != nil {
		return err
	} else if p.bmc != nil {
		return p.checkNoOtherMachine(from, p.bmc)
	}
	return api.Problemf(api.CodeConflict, "cannot control machine %s: it has no confirmed BMC; run muster bmc confirm %s", p.name, p.id)
}

// isWorking reports whether cutting the power would interrupt a node or a setup. A drained node
// has already passed the disruption budget.
func (p powerTarget) isWorking() bool {
	m := p.registered
	if m == nil {
		return false
	}
	drained := m.Node.Policy == api.PolicyQuiesce && m.Node.State == api.NodeQuiesced
	return m.StoredState == api.SettingUp || m.HasLiveNode() && m.Node.Policy != api.PolicyExpunged && !drained
}

// checkAction returns a conflict if the machine's state forbids an action. It runs when the
// action is requested, and again when it starts.
func (p powerTarget) checkAction(action api.PowerAction, force bool) error {
	switch m := p.registered; {
	case action.PowersOn() && m != nil && m.Tombstone != nil && !p.erasing:
		return api.Problemf(api.CodeConflict, "cannot power on machine %s: it was expunged and may still hold old workloads; run muster registration readmit %s first", p.name, p.id)
	case !action.CutsPower() || force || !p.isWorking():
		return nil
	case m.StoredState == api.SettingUp:
		return api.Problemf(api.CodeConflict, "cannot cut the power of machine %s: it is being set up; wait for that, or force it with --now", p.name)
	}
	return api.Problemf(api.CodeConflict, "cannot cut the power of node %s: it is not drained; run muster node drain %s --wait first, or override the disruption budget with --now", p.name, p.id)
}

// checkNoOtherMachine returns a conflict if p's BMC, having been chosen by a serial number, may
// belong to another registration that needs protection. That is so for a node that conflicts with
// its imported row, and for one that came back under a new UUID.
func (p powerTarget) checkNoOtherMachine(from db.Querier, b *store.BMC) error {
	if b.UUID != "" && b.ServerUUID != "" {
		return nil
	}
	var others []string
	if err := from.Each(store.EvidenceHoldersQuery, []any{"serial", strings.ToLower(b.Serial)}, func(scan func(...any) error) error {
		others = append(others, "")
		return scan(&others[len(others)-1])
	}); err != nil {
		return err
	}
	for _, uuid := range others {
		if uuid == b.ServerUUID {
			continue
		}
		m, err := store.FindMachine(from, uuid)
		if err != nil {
			return err
		}
		ownership, err := store.FindOwnership(from, uuid)
		if err != nil {
			return err
		}
		inUse := m.StoredState == api.SettingUp || m.HasLiveNode() && m.Node.Policy != api.PolicyExpunged
		offLimits := m.Tombstone != nil || m.StoredState != lifecycle.NoRegistration && ownership != api.FleetOwned
		if inUse || b.ServerUUID == "" && offLimits {
			return api.Problemf(api.CodeConflict, "cannot control machine %s: its BMC is known only by serial number %s, which machine %s also has; if the BMC is that machine's, run muster bmc confirm %s and control it by that ID", p.name, b.Serial, uuid, uuid)
		}
	}
	return nil
}

func validatePowerRequest(r api.PowerRequest) error {
	if err := api.OneOf("action", r.Action, api.PowerActions); err != nil {
		return err
	}
	switch {
	case len(r.Machines) == 0 || len(r.Machines) > api.MaxPowerMachines:
		return api.Invalid("machines", "name 1 to %d machines", api.MaxPowerMachines)
	case r.StaggerSeconds < 0 || r.StaggerSeconds > int(maxPowerStagger/time.Second):
		return api.Invalid("stagger_seconds", "must be between 1 second and %v", maxPowerStagger)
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

// mayReplace reports whether an action takes the place of a pending one. Powering on is the way
// to call off a staggered cycle.
func mayReplace(action, pending api.PowerAction) bool {
	return action == api.PowerActionOff || action == api.PowerActionOn && pending == api.PowerActionCycle
}

// RequestPower queues an action for all the machines or for none. impactsOf returns the effect
// of stopping nodes at once; it is needed only with r.Force.
func (s *Service) RequestPower(ctx context.Context, now time.Time, by api.Caller, r api.PowerRequest, fill store.LinkFiller, impactsOf func(nodeIDs []string) []api.Impact) (out api.RequestedPower, err error) {
	if err := validatePowerRequest(r); err != nil {
		return out, err
	}
	if out.OperationID, err = s.NewUUID(now.UnixMilli()); err != nil {
		return out, err
	}
	err = s.Write(ctx, "requesting a power action", now, by, func(t *store.Tx) error {
		o := api.PowerOperation{ID: out.OperationID, Action: r.Action, Device: r.Device, Force: r.Force, StartAt: t.Now}
		var stopped, interrupted []string
		for _, id := range r.Machines {
			p, err := findPowerTarget(t, id)
			if err != nil {
				return err
			}
			if err := cmp.Or(p.checkControllable(t), p.checkAction(r.Action, r.Force)); err != nil {
				return err
			}
			if earlier := p.bmc.Operation; earlier.IsPending() && earlier.ID == o.ID {
				continue // named twice
			} else if earlier.IsPending() && !mayReplace(r.Action, earlier.Action) {
				return api.Problemf(api.CodeConflict, "cannot control machine %s now: the action %s that %s requested has not finished; see muster power status %s", p.name, earlier.Action, earlier.RequestedBy, p.id)
			}
			if err := t.QueuePower(p.bmc, o, r.Reason); err != nil {
				return err
			}
			if r.Action.PowersOn() {
				o.StartAt = o.StartAt.Add(cmp.Or(time.Duration(r.StaggerSeconds)*time.Second, api.DefaultPowerStagger))
			}
			if m := p.registered; r.Action.CutsPower() && m != nil && m.HasLiveNode() {
				stopped = append(stopped, m.Node.ID)
			}
			if r.Force && p.isWorking() && p.registered.HasLiveNode() {
				interrupted = append(interrupted, p.registered.Node.ID)
			}
		}
		// A member of the quorum may have failed since the node was drained.
		if out.Impacts, err = store.FindQuorumImpacts(t, stopped, fill); err != nil {
			return err
		}
		if len(out.Impacts) == 0 {
			stopped = interrupted
		} else if !r.Force {
			return api.Problemf(api.CodeConflict, "cannot cut the power: %s; start or resume its other members first, or override the disruption budget with --now", out.Impacts[0])
		}
		if len(interrupted) > 0 {
			out.Impacts = append(impactsOf(slices.Clone(interrupted)), out.Impacts...)
		}
		override := store.Override{Impacts: out.Impacts, Confirm: r.Confirm}
		for _, id := range stopped {
			if _, err := t.Audit(store.ActionOverride, store.NodeSubject(id), db.Detail{"operation": "power_" + r.Action, "reason": r.Reason, "impacts": override.Describe()}); err != nil {
				return err
			}
		}
		return override.Check()
	})
	return out, err
}
