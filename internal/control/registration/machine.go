package registration

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// ConflictingMachines returns the machines that booted from the given NIC and are blocked because their
// identity conflicts with a registered machine's. The most recently seen comes last.
func (s *Service) ConflictingMachines(ctx context.Context, mac string) ([]api.Machine, error) {
	mac, err := netboot.ParseMAC(mac)
	if err != nil {
		return nil, err
	}
	return db.Load(ctx, s.Read, "listing conflicting machines", func(r *db.ReadTx) ([]api.Machine, error) {
		return store.ListHardware(r, conflictsByNICQuery, mac)
	})
}

// Machine returns a machine by ID, with the IDs of the machines that conflict with it.
func (s *Service) Machine(ctx context.Context, id string) (api.Machine, error) {
	var found api.Machine
	err := s.Snapshot(ctx, "reading a machine", func(r *db.ReadTx) error {
		m, err := store.FindHardware(r, store.HardwareByIDQuery, id)
		if err != nil {
			return err
		}
		if m == nil {
			return store.MachineNotFound(id)
		}
		found = *m
		return addConflicting(r, &found)
	})
	return found, err
}

// addConflicting fills in m.ConflictingMachines.
func addConflicting(from db.Querier, m *api.Machine) error {
	if m.ServerUUID == "" {
		return nil
	}
	waiting, err := store.ListHardware(from, store.ConflictsWithQuery, m.ServerUUID)
	for _, n := range waiting {
		m.ConflictingMachines = append(m.ConflictingMachines, n.ID)
	}
	return err
}

// MachineState returns a machine's lifecycle state and, if it is registered, its machine
// ID.
func (s *Service) MachineState(ctx context.Context, uuid string) (state lifecycle.State, machineID string, err error) {
	err = s.Snapshot(ctx, "reading a machine's state", func(r *db.ReadTx) error {
		m, err := store.FindMachine(r, uuid)
		if err != nil {
			return err
		}
		state = m.State()
		h, err := store.FindHardware(r, store.HardwareByUUIDQuery, m.UUID)
		if h != nil {
			machineID = h.ID
		}
		return err
	})
	return state, machineID, err
}

// MachineVerbs maps each event that resolves an identity conflict to its name in api.Machine.Actions.
var MachineVerbs = map[api.Event]string{
	lifecycle.Accept: inventory.VerbAccept, lifecycle.Separate: inventory.VerbSeparate,
	lifecycle.MoveNIC: inventory.VerbMoveNIC, lifecycle.Forget: inventory.VerbForget,
}

// TransitionMachine applies an operator's decision on an identity conflict. It returns
// the machine as it was before, with Reason describing what happens next.
func (op Operations) TransitionMachine(ctx context.Context, id string, e api.Event) (api.Machine, error) {
	var found api.Machine
	if MachineVerbs[e] == "" {
		return found, api.Problemf(api.CodeNotFound, "a machine has no event %s", e)
	}
	err := op.Write(ctx, string(e), op.Now(), op.by, func(t *store.Tx) error {
		hw, err := store.FindHardware(t, store.HardwareByIDQuery, id)
		if err != nil {
			return err
		}
		if hw == nil {
			return store.MachineNotFound(id)
		}
		found = *hw
		return resolveConflict(t, &found, e)
	})
	return found, err
}

// resolveConflict carries out an operator's decision e about the machine hw, if the lifecycle rules allow
// it. hw is either blocked by an identity conflict, or is registered and has reported unexpected
// hardware (an identity anomaly). resolveConflict sets hw.Reason to what happens next.
func resolveConflict(t *store.Tx, hw *api.Machine, e api.Event) error {
	shared, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	m, macs, err := loadConflictPeer(t, hw, shared)
	if err != nil {
		return err
	}
	f := lifecycle.Facts{
		CaseAllows: slices.Contains(hw.Actions, MachineVerbs[e]),
		Incumbent:  m.StoredState != lifecycle.NoRegistration,
		UniqueUUID: true,
	}
	// Choose the UUID that hw gets if the operator declares it a separate machine. If the registered machine
	// has the same UUID, derive a new one.
	assigned := hw.UUID
	if api.SameUUID(hw.UUID, m.UUID) {
		assigned, f.UniqueUUID = shared.DeriveUUID(hw.Serial, hw.BootMAC)
	}
	// Only check that the rules allow the decision. The code below carries it out.
	if _, err := lifecycle.Apply(lifecycle.State{Machine: hw.State}, e, -1, f); err != nil {
		return explainRejectedResolution(store.RefusalProblem(err, "machine "+hw.ID), hw)
	}
	d := db.Detail{"uuid": hw.UUID, "serial": hw.Serial, "macs": hw.MACs, "case": hw.Case, "incumbent": m.UUID}
	if e == lifecycle.Separate && hw.State == api.MachineConflict {
		d["own_uuid"] = assigned
	}
	seq, err := t.Audit(string(e), store.MachineSubject(hw.ID), d)
	if err != nil {
		return err
	}

	otherUUID := m.UUID
	if hw.State == api.MachineKnown {
		return resolveAnomaly(t, hw, e, otherUUID, macs, seq)
	}
	if err := deleteConflict(t, hw); err != nil {
		return err
	}
	switch e {
	case lifecycle.Accept:
		return acceptMachine(t, hw, otherUUID)
	case lifecycle.Separate:
		return separateMachine(t, hw, otherUUID, assigned)
	case lifecycle.MoveNIC:
		return moveNIC(t, hw, otherUUID)
	}
	hw.Reason = "it is forgotten; if it announces itself again, the conflict is recorded again"
	return nil
}

// loadConflictPeer returns the registered machine that hw conflicts with. If hw is itself registered and
// reports NICs of that other machine, it also returns their MAC addresses. If hw is registered and its
// problem involves no second machine, it returns hw's own registration.
func loadConflictPeer(t *store.Tx, hw *api.Machine, shared *inventory.Shared) (m *store.Machine, macs []string, err error) {
	switch {
	case hw.State == api.MachineConflict:
		m, err = t.LoadMachine(hw.Incumbent, hw.MACs...)
	case hw.Case == string(inventory.NICTwice):
		return findDuplicateNICOwner(t, hw, shared)
	default:
		m, err = t.LoadMachine(hw.ServerUUID)
	}
	return m, nil, err
}

// explainRejectedResolution adds the valid resolutions to the error for a rejected one.
func explainRejectedResolution(err error, hw *api.Machine) error {
	p, ok := err.(*api.Problem)
	if !ok {
		return err
	}
	p.Allowed = hw.Actions
	if hw.Case == "" {
		p.Detail = "machine " + hw.ID + " is registered and has no identity anomaly, " +
			"so there is nothing to resolve (muster machine identity ls --state conflict lists conflicts)"
	}
	return p
}

// resolveAnomaly applies an operator's decision e to the registered machine hw, which has one of three
// anomalies: it differs from the data that an operator imported for it, its API key is used on different
// hardware, or it reports NICs of another machine. In the last case, otherUUID and macs identify that
// machine and those NICs. seq is the number of the decision's audit entry.
func resolveAnomaly(t *store.Tx, hw *api.Machine, e api.Event, otherUUID string, macs []string, seq int64) error {
	importDiffers := hw.Case == string(inventory.ImportDiffers)
	keyMoved := hw.Case == string(inventory.KeyMoved)
	hw.Case, hw.Reason, hw.Actions = "", "", nil
	if _, err := t.Exec(store.SetAnomalyQuery, hw.ServerUUID, "", "", seq); err != nil {
		return err
	}
	if importDiffers && e != lifecycle.Forget {
		return resolveImportMismatch(t, hw, e == lifecycle.Accept)
	}
	if keyMoved {
		if e == lifecycle.Forget {
			hw.Reason = "the anomaly is cleared; it is recorded again if the machine reports that hardware again"
		}
		return resolvePendingSerial(t, hw.ServerUUID, e == lifecycle.Accept, seq)
	}
	switch e {
	case lifecycle.Separate:
		hw.Reason = "both machines may report the NIC; it no longer counts as a conflict between them"
		if otherUUID == "" {
			return nil
		}
		_, err := t.Exec(markSeparatedQuery, otherUUID, inventory.UUIDKey(hw.ServerUUID))
		return err
	case lifecycle.MoveNIC:
		return moveNICsToRegistered(t, hw, otherUUID, macs)
	case lifecycle.Forget:
		hw.Reason = "the anomaly is cleared; it is recorded again if the machine reports the NIC again"
	}
	return nil
}

// acceptMachine records that the conflicting machine hw is really the machine registered under otherUUID,
// with changed hardware. The registration takes hw's NICs and serial number, and keeps its node. If hw
// reports a different UUID, it is told to use the registered UUID at its next network boot.
func acceptMachine(t *store.Tx, hw *api.Machine, otherUUID string) error {
	m, err := t.LoadMachine(otherUUID, hw.MACs...)
	if err != nil {
		return err
	}
	for _, mac := range hw.MACs {
		m.Registration.AddMAC(mac)
	}
	m.Registration.Serial = hw.Serial
	seq, err := t.Audit("evidence", store.RegistrationSubject(m.UUID), db.Detail{
		"macs": m.Registration.MACs, "serial": m.Registration.Serial, "from": hw.ID,
	})
	if err != nil {
		return err
	}
	m.Registration.Seq = seq
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	hw.Reason = "it is machine " + m.UUID + " and will be admitted at its next announcement"
	if hw.UUID != m.UUID {
		hw.Reason = "it is machine " + m.UUID + "; restart it so that it uses that UUID"
		if err := assignUUIDToNICs(t, hw, m.UUID, "an operator accepted it as machine "+m.UUID); err != nil {
			return err
		}
	}
	return enrollNewNICs(t, m.UUID, machineMACs(hw))
}

// separateMachine records that the conflicting machine hw is distinct from the machine registered under
// otherUUID, so that the two no longer conflict. hw takes the NICs that it reports. assignedUUID is the
// UUID that hw uses from now on, which is a new one if hw had the other machine's.
func separateMachine(t *store.Tx, hw *api.Machine, otherUUID, assignedUUID string) error {
	existing, err := store.FindRegistration(t, assignedUUID)
	if err != nil {
		return err
	}
	if existing != nil && assignedUUID != hw.UUID {
		return api.Problemf(api.CodeConflict, "its derived UUID %s is already registered; "+
			"accept it as that machine, or assign another with muster boot set %s --uuid UUID", assignedUUID, hw.BootMAC)
	}
	if _, err := t.Exec(markSeparatedQuery, otherUUID, inventory.UUIDKey(assignedUUID)); err != nil {
		return err
	}
	// If two machines share a MAC address, the boot record stays where it is. Otherwise
	// the NIC has moved to the new machine.
	if hw.Case != string(inventory.NICTwice) {
		if err := detachNICs(t, hw, otherUUID); err != nil {
			return err
		}
	}
	if assignedUUID == hw.UUID {
		hw.Reason = "it is a separate machine and will be admitted at its next announcement"
		return nil
	}
	hw.Reason = "it is a separate machine; restart it so that it uses the UUID " + assignedUUID +
		" (if it does not boot from the network, run muster-host register --uuid " + assignedUUID + ")"
	return assignUUIDToNICs(t, &api.Machine{BootMAC: hw.BootMAC}, assignedUUID, "an operator separated it from machine "+otherUUID)
}

// checkMachineQuota returns an error if the quotas do not allow another unapproved machine, in total or
// for the NIC from which it booted. mac is that NIC's address, or empty
// if the machine did not boot from the network.
func checkMachineQuota(t *store.Tx, mac string) error {
	n, err := t.WaitingMachines()
	if err != nil {
		return err
	}
	if n >= netboot.MaxUnapprovedMachines {
		p := api.Problemf(api.CodeTooMany, "%d machines are already waiting for approval, which is the limit; "+
			"approve or delete some, or wait: inactive ones expire after %s", n, store.FormatDays(lifecycle.UnapprovedDeadline))
		p.RetryAfter = 600
		return p
	}
	if mac == "" {
		return nil
	}
	if _, err := t.Get(countUnapprovedByMACQuery, []any{mac}, &n); err != nil {
		return err
	}
	if n < MaxUnapprovedPerMAC {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "%d machines that booted from NIC %s are already waiting for approval, "+
		"which is the limit per NIC", n, mac)
	p.RetryAfter = 600
	return p
}

// MaxUnapprovedPerMAC limits the machines that await setup and have booted from the same MAC address.
// Several machines do that if one USB network adapter is moved between them.
const MaxUnapprovedPerMAC = 64

var (
	// countUnapprovedByMACQuery tests the state outside its WHERE clause. Otherwise the database could
	// choose the index on the state, and scan every waiting machine.
	countUnapprovedByMACQuery = db.Define("unapproved/by-mac", `
SELECT count(CASE WHEN state = 'awaiting_setup' THEN 1 END) FROM registrations WHERE boot_mac = $1 AND boot_mac <> ''`)
	machineList = db.DefineList(&db.List{
		Name:   "machines/list",
		Key:    []db.Key{db.TextKey("machine_id")},
		Within: store.OfLimitedMachines,
		Select: `SELECT ` + store.HardwareColumns + ` FROM machines`,
	})
)

// Machines returns one page of registered and conflicting machines.
func (s *Service) Machines(ctx context.Context, f api.MachineFilter) (api.Page[api.Machine], error) {
	q := machineList.Page(f.Paging)
	if f.State == api.MachineConflict {
		q.Where("state = 'conflict'") // with a literal instead of a parameter, the partial index can be used
	} else {
		db.EqualOneOf(q, "state", "state", f.State, api.MachineStates)
	}
	q.Search(f.Search, "machine_id", "server_uuid", "uuid", "serial", "product", "macs")
	return db.QueryPage(ctx, s.DB, "listing machines", q, func(scan db.Scan) (api.Machine, error) {
		m, _, err := store.ScanHardware(scan)
		return m, err
	})
}
