package power

import (
	"cmp"
	"context"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	bmcList            = db.DefineList(&db.List{Name: "bmcs/page", Key: []db.Key{db.TextKey("bmc_id")}, Select: store.SelectBMCs})
	expectedPowerQuery = db.Define("bmcs/expected", `SELECT `+store.ExpectedColumns+` FROM expected_machines WHERE expected_id = $1`)
	PutOwnershipQuery  = db.Define("ownership/put", `
INSERT INTO machine_ownership (server_uuid, ownership) VALUES ($1, $2) ON CONFLICT (server_uuid) DO UPDATE SET ownership = $2`)
)

// A powerTarget holds what power control needs to know about a machine. The machine has registered, or
// is only expected: an operator has imported it with "muster machine import".
type powerTarget struct {
	id, name   string
	ownership  api.Ownership
	registered *store.Machine       // nil if the machine was imported and has not booted yet
	expected   *api.ExpectedMachine // nil if it was not imported
	bmc        *store.BMC           // nil until an operator has confirmed the machine's BMC
	erasing    bool                 // the machine is due to boot and erase its disks
}

// findPowerTarget looks up a server UUID or the ID of an imported machine. It refuses an ID
// that names two machines, which can happen because a machine chooses its own UUID.
func findPowerTarget(from db.Querier, id string) (p powerTarget, err error) {
	rows, err := store.FindExpected(from, expectedPowerQuery, id)
	if err != nil {
		return p, err
	}
	if len(rows) == 0 || rows[0].ServerUUID == id {
		return findRegisteredTarget(from, id)
	}
	expected := &rows[0]
	name := inventory.ExpectedName(expected.ExpectedRow)
	m, err := store.FindMachine(from, id)
	if err != nil {
		return p, err
	}
	if m.StoredState != lifecycle.NoRegistration || m.Tombstone != nil {
		return p, api.Problemf(api.CodeConflict, "cannot tell which machine %s is: "+
			"it is the ID of imported machine %s, and another machine reported it as its UUID; "+
			"delete that registration, or remove the row and import it again", id, name)
	}
	if expected.ServerUUID != "" {
		return findRegisteredTarget(from, expected.ServerUUID)
	}
	p = powerTarget{id: id, name: name, ownership: api.FleetOwned, expected: expected}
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
	matched, err := store.FindExpected(from, store.MatchedExpectedQuery, m.UUID)
	if err != nil {
		return p, err
	}
	if len(matched) > 0 {
		p.expected = &matched[0]
	}
	if p.erasing, err = store.IsErasureDue(from, m.UUID); err != nil {
		return p, err
	}
	if p.bmc, err = store.FindBMC(from, m.UUID); err != nil {
		return p, err
	}
	if p.bmc != nil {
		p.name, p.ownership = p.bmc.Name(), p.bmc.Ownership
		return p, nil
	}
	p.ownership, err = FindOwnership(from, m.UUID)
	return p, err
}

// findMachinePower returns a machine's power state. If the machine has no confirmed BMC, the result suggests
// the address from its import or its inventory.
func findMachinePower(from db.Querier, now time.Time, id string) (api.MachinePower, error) {
	p, err := findPowerTarget(from, id)
	if err != nil {
		return api.MachinePower{}, err
	}
	out := api.MachinePower{ID: p.id, Name: p.name, Ownership: p.ownership, State: api.PowerUnknown}
	if p.bmc != nil {
		out = p.bmc.Power(now)
		out.RunsStep, err = p.runsStep(from)
		return out, err
	}
	if out.Account, err = p.describeAccount(from); err != nil {
		return out, err
	}
	switch {
	case p.expected != nil && p.expected.BMC != "":
		out.SuggestedAddress, out.SuggestedBy = p.expected.BMC, api.SuggestedByImport
	case p.registered != nil:
		out.SuggestedAddress, err = findReportedBMC(from, p.id)
		if out.SuggestedAddress != "" {
			out.SuggestedBy = api.SuggestedByInventory
		}
	}
	return out, err
}

func (p powerTarget) runsStep(from db.Querier) (bool, error) {
	if p.registered == nil {
		return false, nil
	}
	step, err := store.FindStepWork(from, p.registered)
	return step != nil, err
}

// findReportedBMC returns the BMC address in a machine's newest inventory, if it is well-formed.
func findReportedBMC(from db.Querier, uuid string) (string, error) {
	c, err := store.FindLatestCollection(from, uuid)
	if err != nil {
		return "", err
	}
	h, err := c.Hardware()
	if err != nil {
		return "", err
	}
	if _, _, malformed := api.SplitBMCAddress(h.BMCAddress); malformed != nil {
		return "", nil
	}
	return h.BMCAddress, nil
}

// PowerStates returns one page of the machines that have a BMC.
func (s *Service) PowerStates(ctx context.Context, f api.PowerFilter) (api.Page[api.MachinePower], error) {
	now := s.Now()
	stepRuns, err := db.Load(ctx, s.Snapshot, "reading the runs of steps", store.FindWaitingStepRuns)
	if err != nil {
		return api.Page[api.MachinePower]{}, err
	}
	return db.QueryPage(ctx, s.DB, "listing power states", bmcList.Page(f.Paging), func(scan db.Scan) (api.MachinePower, error) {
		b, err := store.ScanBMC(scan)
		if err != nil {
			return api.MachinePower{}, err
		}
		p := b.Power(now)
		if run := stepRuns[p.ID]; run != nil {
			p.RunsStep = run.State.IsOpen()
		}
		return p, nil
	})
}

// MachinePower returns the ownership, BMC and power state of one machine.
func (s *Service) MachinePower(ctx context.Context, id string) (api.MachinePower, error) {
	now := s.Now()
	return db.Load(ctx, s.Snapshot, "reading a power state", func(r *db.ReadTx) (api.MachinePower, error) {
		return findMachinePower(r, now, id)
	})
}

// SetOwnership marks a registered machine as fleet-owned or shared. muster must not power or erase
// a shared machine, so marking one also deletes its BMC record and withdraws its erasures.
func SetOwnership(t *store.Tx, serverUUID string, to api.Ownership) error {
	p, err := findRegisteredTarget(t, serverUUID)
	if err != nil {
		return err
	}
	if to == api.SharedMachine {
		const reason = "the machine was marked as shared"
		if err := t.RemoveMachineBMC(p.id, reason); err != nil {
			return err
		}
		if err := t.WithdrawNodeErasures(p.registered.Node.ID, reason); err != nil {
			return err
		}
	}
	if _, err := t.Exec(PutOwnershipQuery, p.id, string(to)); err != nil {
		return err
	}
	if to == p.ownership {
		return nil
	}
	_, err = t.Audit(ActionSetOwnership, store.PowerSubject(p.id), db.Detail{"ownership": to})
	return err
}

func (p powerTarget) checkFleetOwned(operation string) error {
	if p.ownership == api.FleetOwned {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot %s machine %s: it is shared, and muster never powers a shared machine; "+
		"if it belongs to the fleet, run muster machine set %s --ownership fleet", operation, p.name, p.id)
}

func (p powerTarget) checkControllable(from db.Querier) error {
	if err := p.checkFleetOwned("control"); err != nil {
		return err
	}
	if p.bmc != nil {
		return p.checkNoOtherMachine(from, p.bmc)
	}
	return api.Problemf(api.CodeConflict, "cannot control machine %s: it has no confirmed BMC; run muster machine bmc confirm %s", p.name, p.id)
}

// isWorking reports whether cutting the power would interrupt a node. It is false for a drained node,
// because the disruption budget has already allowed it to stop.
func (p powerTarget) isWorking() bool {
	m := p.registered
	return m != nil && hasUnexpungedNode(m) && !isDrained(m)
}

func hasUnexpungedNode(m *store.Machine) bool {
	return m.HasLiveNode() && m.Node.Policy != api.PolicyExpunged
}

func isDrained(m *store.Machine) bool {
	return m.Node.Policy == api.PolicyQuiesce && m.Node.State == api.NodeQuiesced
}

// checkAction returns a conflict if the machine's state forbids an action. It runs when the
// action is requested, and again when it starts.
func (p powerTarget) checkAction(from db.Querier, o *api.PowerOperation) error {
	m := p.registered
	if m == nil {
		return nil
	}
	if o.Action.PowersOn() && m.Tombstone != nil && !p.erasing {
		return api.Problemf(api.CodeConflict,
			"cannot power on machine %s: it was expunged and may still hold old workloads; run muster machine readmit %s first", p.name, p.id)
	}
	kind, cutsPower := store.PowerWork(o)
	if !cutsPower {
		return nil
	}
	// Refuse if the machine is busy with work that the power cut must not interrupt.
	if err := store.CheckWork(from, m, kind, "cut the power of machine "+p.name+" without --now"); err != nil {
		return err
	}
	if o.Force {
		return nil
	}
	if p.erasing && o.RequestedBy != api.SystemCaller.String() {
		return p.checkNoDiskIsBeingErased(from)
	}
	if !p.isWorking() {
		return nil
	}
	if m.Node.Policy == api.PolicyQuiesce {
		return api.Problemf(api.CodeConflict, "cannot cut the power of node %s: its drain has not finished; "+
			"see what it waits for with muster machine explain %s, or override the disruption budget with --now", p.name, m.Node.Ref())
	}
	return api.Problemf(api.CodeConflict, "cannot cut the power of node %s: it is not drained; "+
		"run muster machine drain %s --wait first, or override the disruption budget with --now", p.name, m.Node.Ref())
}

// checkNoOtherMachine returns a conflict if the BMC b might control another machine than p. That is the
// case if only a serial number ties b to p, and another machine has the same number. The other machine
// counts if it is a node, is being set up or runs a step; if p has not registered, it also counts if it is expunged
// or shared. Serial numbers repeat when a node does not match the row that was imported for it, or has
// returned under a new UUID.
func (p powerTarget) checkNoOtherMachine(from db.Querier, b *store.BMC) error {
	isRegistered := b.ServerUUID != ""
	if isRegistered && (b.UUID != "" || b.AcceptedIdentity != "") {
		return nil
	}
	others, err := db.Select[string](from, store.EvidenceHoldersQuery, "serial", strings.ToLower(b.Serial))
	if err != nil {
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
		ownership, err := FindOwnership(from, uuid)
		if err != nil {
			return err
		}
		step, err := store.FindStepWork(from, m)
		if err != nil {
			return err
		}
		isInUse := m.StoredState == api.SettingUp || hasUnexpungedNode(m) || step != nil
		isShared := m.StoredState != lifecycle.NoRegistration && ownership != api.FleetOwned
		isExpungedOrShared := m.Tombstone != nil || isShared
		if isInUse || !isRegistered && isExpungedOrShared {
			return api.Problemf(api.CodeConflict, "cannot control machine %s: "+
				"its BMC is known only by serial number %s, which machine %s also has; "+
				"if the BMC is that machine's, run muster machine bmc confirm %s and control it by that ID",
				p.name, b.Serial, uuid, uuid)
		}
	}
	return nil
}

// KnownPower returns the last reading of a machine's power, or a zero value if uuid does not name
// exactly one machine.
func (s *Service) KnownPower(ctx context.Context, uuid string) (api.MachinePower, error) {
	if uuid == "" {
		return api.MachinePower{}, nil
	}
	p, err := s.MachinePower(ctx, uuid)
	if api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeConflict) {
		return api.MachinePower{}, nil
	}
	return p, err
}

// ActionSetOwnership is the audit action that marks a machine as fleet-owned or shared.
const ActionSetOwnership = "set_ownership"

// FindOwnership returns whether a machine is fleet-owned or shared. An unknown machine counts as shared.
func FindOwnership(from db.Querier, uuid string) (o api.Ownership, err error) {
	_, err = from.Get(store.OwnershipQuery, []any{uuid}, &o)
	return o, err
}

// queuePower makes o the BMC's pending operation, in place of any other, and audits it.
func queuePower(t *store.Tx, b *store.BMC, o api.PowerOperation, reason string) error {
	d := db.Detail{"operation_id": o.ID, "action": o.Action}
	if o.Device != "" {
		d["device"] = o.Device
	}
	if reason != "" {
		d["reason"] = reason
	}
	if b.Operation.IsPending() {
		d["replaces"] = b.Operation.ID
	}
	if _, err := t.Audit(store.ActionRequestPower, store.PowerSubject(b.MachineID()), d); err != nil {
		return err
	}
	o.RequestedBy = t.Caller.String()
	o.Outcome = api.PowerPending
	b.Operation, b.DueAt = &o, o.StartAt
	if b.Polling {
		// A replica has reserved the BMC to read its state. End that reservation, so that the operation
		// need not wait. The result of the reading is discarded.
		b.LeasedUntil, b.Polling = t.Now, false
	}
	return t.PutBMC(b)
}

// QueueAutomaticPower queues an action that muster chose itself. It starts at once, regardless of
// the disruption budget.
func QueueAutomaticPower(t *store.Tx, b *store.BMC, action api.PowerAction, reason string) error {
	id, err := t.Store.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return err
	}
	return queuePower(t, b, api.PowerOperation{ID: id, Action: action, Force: action.CutsPower(), StartAt: t.Now}, reason)
}

// powerOffRetryInterval is how long RequestPowerOff does nothing after a power-off has failed, so that
// a background task that calls it on every run does not hammer a broken BMC.
const powerOffRetryInterval = time.Minute

// RequestPowerOff queues a power-off regardless of the disruption budget, in place of any other
// action. It does nothing if the machine has no BMC that muster may use, or if such a request is
// pending or has just failed. store.BMC.OffSince reports the result. Call OffSince before this
// function, because OffSince is false while a request is pending.
func RequestPowerOff(t *store.Tx, uuid, reason string) error {
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if !b.Controllable() {
		return nil
	}
	if o := b.Operation; isForcedPowerOff(o) {
		justFailed := o.Outcome == api.PowerFailed && clock.Since(o.FinishedAt, t.Now) < powerOffRetryInterval
		if o.IsPending() || justFailed {
			return nil
		}
	}
	return QueueAutomaticPower(t, b, api.PowerActionOff, reason)
}

// isForcedPowerOff reports whether o, which may be nil, is a power-off that ignores the disruption budget.
func isForcedPowerOff(o *api.PowerOperation) bool {
	return o != nil && o.Action == api.PowerActionOff && o.Force
}
