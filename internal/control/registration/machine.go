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

// ConflictingMachines returns the conflicting machines that booted from a NIC, most recently seen
// last.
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

// MachineVerbs maps the events that resolve a conflict to their verbs.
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
		n, err := store.FindHardware(t, store.HardwareByIDQuery, id)
		if err != nil {
			return err
		}
		if n == nil {
			return store.MachineNotFound(id)
		}
		found = *n
		return resolveConflict(t, &found, e)
	})
	return found, err
}

// resolveConflict validates a decision on an identity conflict against the lifecycle
// rules and carries it out.
func resolveConflict(t *store.Tx, n *api.Machine, e api.Event) error {
	sh, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	m, macs, err := loadConflictPeer(t, n, sh)
	if err != nil {
		return err
	}
	f := lifecycle.Facts{CaseAllows: slices.Contains(n.Actions, MachineVerbs[e]), Incumbent: m.StoredState != lifecycle.NoRegistration}
	assigned := n.UUID
	f.UniqueUUID = true
	if api.SameUUID(n.UUID, m.UUID) {
		assigned, f.UniqueUUID = sh.DeriveUUID(n.Serial, n.BootMAC)
	}
	if _, err := lifecycle.Apply(lifecycle.State{Machine: n.State}, e, -1, f); err != nil {
		return explainRejectedResolution(store.RefusalProblem(err, "machine "+n.ID), n)
	}
	d := db.Detail{"uuid": n.UUID, "serial": n.Serial, "macs": n.MACs, "case": n.Case, "incumbent": m.UUID}
	if e == lifecycle.Separate && n.State == api.MachineConflict {
		d["own_uuid"] = assigned
	}
	seq, err := t.Audit(string(e), store.MachineSubject(n.ID), d)
	if err != nil {
		return err
	}
	otherUUID := m.UUID
	if n.State == api.MachineKnown {
		return resolveAnomaly(t, n, e, otherUUID, macs, seq)
	}
	if err := deleteConflict(t, n); err != nil {
		return err
	}
	switch e {
	case lifecycle.Accept:
		return acceptMachine(t, n, otherUUID)
	case lifecycle.Separate:
		return separateMachine(t, n, otherUUID, assigned)
	case lifecycle.MoveNIC:
		return moveNIC(t, n, otherUUID)
	}
	n.Reason = "it is forgotten; if it announces itself again, the conflict is recorded again"
	return nil
}

// loadConflictPeer returns the machine that n conflicts with and, if n is itself registered, the
// disputed NICs.
func loadConflictPeer(t *store.Tx, n *api.Machine, sh *inventory.Shared) (m *store.Machine, macs []string, err error) {
	switch {
	case n.State == api.MachineConflict:
		m, err = t.LoadMachine(n.Incumbent, n.MACs...)
	case n.Case == string(inventory.NICTwice):
		return findDuplicateNICOwner(t, n, sh)
	default:
		m, err = t.LoadMachine(n.ServerUUID)
	}
	return m, nil, err
}

// explainRejectedResolution adds the valid resolutions to the error for a rejected one.
func explainRejectedResolution(err error, n *api.Machine) error {
	p, ok := err.(*api.Problem)
	if !ok {
		return err
	}
	if p.Allowed = n.Actions; n.Case == "" {
		p.Detail = "machine " + n.ID + " is registered and has no identity anomaly, so there is nothing to resolve (muster machine identity ls --state conflict lists conflicts)"
	}
	return p
}

// resolveAnomaly resolves a registered machine's identity anomaly, such as its key on
// different hardware or another machine's NICs.
func resolveAnomaly(t *store.Tx, n *api.Machine, e api.Event, otherUUID string, macs []string, seq int64) error {
	imported, keyMoved := n.Case == string(inventory.ImportDiffers), n.Case == string(inventory.KeyMoved)
	n.Case, n.Reason, n.Actions = "", "", nil
	if _, err := t.Exec(store.SetAnomalyQuery, n.ServerUUID, "", "", seq); err != nil {
		return err
	}
	if imported && e != lifecycle.Forget {
		return resolveImportMismatch(t, n, e == lifecycle.Accept)
	}
	if keyMoved {
		if e == lifecycle.Forget {
			n.Reason = "the anomaly is cleared; it is recorded again if the machine reports that hardware again"
		}
		return resolvePendingSerial(t, n.ServerUUID, e == lifecycle.Accept, seq)
	}
	switch e {
	case lifecycle.Separate:
		n.Reason = "both machines may report the NIC; it no longer counts as a conflict between them"
		if otherUUID == "" {
			return nil
		}
		_, err := t.Exec(markSeparatedQuery, otherUUID, inventory.UUIDKey(n.ServerUUID))
		return err
	case lifecycle.MoveNIC:
		return moveNICsToRegistered(t, n, otherUUID, macs)
	case lifecycle.Forget:
		n.Reason = "the anomaly is cleared; it is recorded again if the machine reports the NIC again"
	}
	return nil
}

// acceptMachine merges a conflicting machine's hardware identifiers into the registered
// machine, which keeps its node and registration. The NICs are assigned the registered
// UUID.
func acceptMachine(t *store.Tx, n *api.Machine, otherUUID string) error {
	m, err := t.LoadMachine(otherUUID, n.MACs...)
	if err != nil {
		return err
	}
	for _, mac := range n.MACs {
		m.Registration.AddMAC(mac)
	}
	m.Registration.Serial = n.Serial
	seq, err := t.Audit("evidence", store.RegistrationSubject(m.UUID), db.Detail{"macs": m.Registration.MACs, "serial": m.Registration.Serial, "from": n.ID})
	if err != nil {
		return err
	}
	m.Registration.Seq = seq
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	n.Reason = "it is machine " + m.UUID + " and will be admitted at its next announcement"
	if n.UUID != m.UUID {
		n.Reason = "it is machine " + m.UUID + "; restart it so that it uses that UUID"
		if err := assignUUIDToNICs(t, n, m.UUID, "an operator accepted it as machine "+m.UUID); err != nil {
			return err
		}
	}
	return enrollNewNICs(t, m.UUID, machineMACs(n))
}

// separateMachine admits a conflicting machine as a distinct machine. It gets a new UUID if it
// had another machine's, takes the NICs that it reports, and no longer conflicts with
// the other machine.
func separateMachine(t *store.Tx, n *api.Machine, otherUUID, assigned string) error {
	if existing, err := store.FindRegistration(t, assigned); err != nil {
		return err
	} else if existing != nil && assigned != n.UUID {
		return api.Problemf(api.CodeConflict, "its derived UUID %s is already registered; accept it as that machine, or assign another with muster boot set %s --uuid UUID", assigned, n.BootMAC)
	}
	if _, err := t.Exec(markSeparatedQuery, otherUUID, inventory.UUIDKey(assigned)); err != nil {
		return err
	}
	// If two machines share a MAC address, the boot record stays where it is. Otherwise
	// the NIC has moved to the new machine.
	if n.Case != string(inventory.NICTwice) {
		if err := detachNICs(t, n, otherUUID); err != nil {
			return err
		}
	}
	if assigned == n.UUID {
		n.Reason = "it is a separate machine and will be admitted at its next announcement"
		return nil
	}
	n.Reason = "it is a separate machine; restart it so that it uses the UUID " + assigned + " (if it does not boot from the network, run muster-host register --uuid " + assigned + ")"
	return assignUUIDToNICs(t, &api.Machine{BootMAC: n.BootMAC}, assigned, "an operator separated it from machine "+otherUUID)
}

// checkMachineQuota returns an error if the quotas do not allow another unapproved
// machine.
func checkMachineQuota(t *store.Tx, mac string) error {
	n, err := t.WaitingMachines()
	if err != nil {
		return err
	}
	if n >= netboot.MaxUnapprovedMachines {
		p := api.Problemf(api.CodeTooMany, "%d machines are already waiting for approval, which is the limit; approve or delete some, or wait: inactive ones expire after %s", n, store.FormatDays(lifecycle.UnapprovedDeadline))
		p.RetryAfter = 600
		return p
	}
	if mac == "" {
		return nil
	}
	if _, err := t.Get(countUnapprovedByMACQuery, []any{mac}, &n); err != nil || n < MaxUnapprovedPerMAC {
		return err
	}
	p := api.Problemf(api.CodeTooMany, "%d machines that booted from NIC %s are already waiting for approval, which is the limit per NIC", n, mac)
	p.RetryAfter = 600
	return p
}

const MaxUnapprovedPerMAC = 64 // such machines per boot NIC, as with a shared dongle

var (
	// The state is not in the WHERE clause, where it could select an index that has every waiting machine.
	countUnapprovedByMACQuery = db.Define("unapproved/by-mac", `
SELECT count(CASE WHEN state = 'awaiting_setup' THEN 1 END) FROM registrations WHERE boot_mac = $1 AND boot_mac <> ''`)
	machineList = db.DefineList(&db.List{Name: "machines/list", Key: []db.Key{db.TextKey("machine_id")},
		Within: store.OfLimitedMachines,
		Select: `SELECT ` + store.HardwareColumns + ` FROM machines`})
)

// Machines returns one page of registered and conflicting machines.
func (s *Service) Machines(ctx context.Context, f api.MachineFilter) (api.Page[api.Machine], error) {
	q := machineList.Page(f.Paging)
	if f.State == api.MachineConflict {
		q.Where("state = 'conflict'") // a literal, for the partial index
	} else {
		db.EqualOneOf(q, "state", "state", f.State, api.MachineStates)
	}
	q.Search(f.Search, "machine_id", "server_uuid", "uuid", "serial", "product", "macs")
	return db.QueryPage(ctx, s.DB, "listing machines", q, func(scan db.Scan) (api.Machine, error) {
		m, _, err := store.ScanHardware(scan)
		return m, err
	})
}
