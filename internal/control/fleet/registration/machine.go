package registration

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Newcomers returns the conflicting machines that booted from a NIC, most recently seen
// last.
func (s *Service) Newcomers(ctx context.Context, mac string) ([]api.Machine, error) {
	mac, err := store.ParseMAC(mac)
	if err != nil {
		return nil, err
	}
	var ms []api.Machine
	err = s.Read(ctx, "listing conflicting machines", func(r *db.ReadTx) (err error) {
		ms, err = store.ListHardware(r, newcomersBy, mac)
		return err
	})
	return ms, err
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
		if m.ServerUUID == "" {
			return nil
		}
		waiting, err := store.ListHardware(r, store.ConflictsWithQuery, m.ServerUUID)
		for _, n := range waiting {
			found.ConflictingMachines = append(found.ConflictingMachines, n.ID)
		}
		return err
	})
	return found, err
}

// Standing returns a machine's lifecycle state and, if it is registered, its machine
// ID.
func (s *Service) Standing(ctx context.Context, uuid string) (is lifecycle.State, machineID string, err error) {
	err = s.Snapshot(ctx, "reading a machine's state", func(r *db.ReadTx) error {
		m, err := store.FindMachine(r, uuid)
		if err != nil {
			return err
		}
		is = m.State()
		h, err := store.FindHardware(r, store.HardwareByUUIDQuery, m.UUID)
		if h != nil {
			machineID = h.ID
		}
		return err
	})
	return is, machineID, err
}

var MachineVerbs = map[api.Event]string{
	lifecycle.Accept: inventory.VerbAccept, lifecycle.Separate: inventory.VerbSeparate,
	lifecycle.MoveNIC: inventory.VerbMoveNIC, lifecycle.Forget: inventory.VerbForget,
}

// RaiseMachine applies an operator's resolution to a conflict. It returns the machine
// as it was before, with Reason describing what happens next.
func (s *Service) RaiseMachine(ctx context.Context, now time.Time, by api.Caller, id string, e api.Event) (api.Machine, error) {
	var found api.Machine
	if MachineVerbs[e] == "" {
		return found, api.Problemf(api.CodeNotFound, "a machine has no event %s", e)
	}
	err := s.Write(ctx, string(e), now, by, func(t *store.Tx) error {
		n, err := store.FindHardware(t, store.HardwareByIDQuery, id)
		if err != nil {
			return err
		}
		if n == nil {
			return store.MachineNotFound(id)
		}
		found = *n
		return resolve(t, &found, e)
	})
	return found, err
}

// resolve validates a conflict resolution against the lifecycle rules and carries it
// out.
func resolve(t *store.Tx, n *api.Machine, e api.Event) error {
	sh, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	m, cards, err := against(t, n, sh)
	if err != nil {
		return err
	}
	f := lifecycle.Facts{CaseAllows: slices.Contains(n.Actions, MachineVerbs[e]), Incumbent: m.StoredState != lifecycle.NoRegistration}
	own := n.UUID
	f.UniqueUUID = true
	if api.SameUUID(n.UUID, m.UUID) {
		own, f.UniqueUUID = sh.Own(n.Serial, n.BootMAC)
	}
	if _, err := lifecycle.Apply(lifecycle.State{Machine: n.State}, e, -1, f); err != nil {
		return unresolved(store.RefusalProblem(err, "machine "+n.ID), n)
	}
	d := db.Detail{"uuid": n.UUID, "serial": n.Serial, "macs": n.MACs, "case": n.Case, "incumbent": m.UUID}
	if e == lifecycle.Separate && n.State == api.MachineConflict {
		d["own_uuid"] = own
	}
	seq, err := t.Audit(string(e), store.MachineSubject(n.ID), d)
	if err != nil {
		return err
	}
	of := m.UUID
	if n.State == api.MachineKnown {
		return resolveKnown(t, n, e, of, cards, seq)
	}
	if err := forgetNewcomer(t, n); err != nil {
		return err
	}
	switch e {
	case lifecycle.Accept:
		return acceptNewcomer(t, n, of)
	case lifecycle.Separate:
		return separate(t, n, of, own)
	case lifecycle.MoveNIC:
		return moveNIC(t, n, of)
	}
	n.Reason = "it is forgotten; if it announces itself again, the conflict is recorded again"
	return nil
}

// against returns the machine that n conflicts with and, if n is itself registered, the
// disputed NICs.
func against(t *store.Tx, n *api.Machine, sh *inventory.Shared) (m *store.Machine, cards []string, err error) {
	switch {
	case n.State == api.MachineConflict:
		m, err = t.LoadMachine(n.Incumbent, n.MACs...)
	case n.Case == string(inventory.NICTwice):
		return twice(t, n, sh)
	default:
		m, err = t.LoadMachine(n.ServerUUID)
	}
	return m, nil, err
}

// unresolved adds the valid resolutions to the error for a rejected one.
func unresolved(err error, n *api.Machine) error {
	p, ok := err.(*api.Problem)
	if !ok {
		return err
	}
	if p.Allowed = n.Actions; n.Case == "" {
		p.Detail = "machine " + n.ID + " is registered and has no identity anomaly, so there is nothing to resolve (muster machine ls --state conflict lists conflicts)"
	}
	return p
}

// resolveKnown resolves a registered machine's identity anomaly, such as its key on
// different hardware or another machine's NICs.
func resolveKnown(t *store.Tx, n *api.Machine, e api.Event, of string, cards []string, seq int64) error {
	imported := n.Case == string(inventory.ImportDiffers)
	n.Case, n.Reason, n.Actions = "", "", nil
	if _, err := t.Exec(store.SetAnomalyQuery, n.ServerUUID, "", "", seq); err != nil {
		return err
	}
	if imported && e != lifecycle.Forget {
		return settleExpected(t, n, e == lifecycle.Accept)
	}
	switch e {
	case lifecycle.Separate:
		n.Reason = "both machines may report the NIC; it no longer counts as a conflict between them"
		if of == "" {
			return nil
		}
		_, err := t.Exec(setApart, of, inventory.UUIDKey(n.ServerUUID))
		return err
	case lifecycle.MoveNIC:
		return moveToKnown(t, n, of, cards)
	case lifecycle.Forget:
		n.Reason = "the anomaly is cleared; it is recorded again if the machine reports the NIC again"
	}
	return nil
}

// acceptNewcomer merges a conflicting machine's evidence into the registered machine,
// which keeps its node and registration. The NICs are assigned the registered UUID.
func acceptNewcomer(t *store.Tx, n *api.Machine, of string) error {
	m, err := t.LoadMachine(of, n.MACs...)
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
		if err := giveCards(t, n, m.UUID, "an operator accepted it as machine "+m.UUID); err != nil {
			return err
		}
	}
	return joinCards(t, m.UUID, cardsOf(n))
}

// separate admits a conflicting machine as a distinct machine. It gets a new UUID if it
// had another machine's, takes the NICs that it reports, and no longer conflicts with
// the other machine.
func separate(t *store.Tx, n *api.Machine, of, own string) error {
	if held, err := store.FindRegistration(t, own); err != nil {
		return err
	} else if held != nil && own != n.UUID {
		return api.Problemf(api.CodeConflict, "its derived UUID %s is already registered; accept it as that machine, or assign another with muster boot set %s --uuid UUID", own, n.BootMAC)
	}
	if _, err := t.Exec(setApart, of, inventory.UUIDKey(own)); err != nil {
		return err
	}
	// If two machines share a MAC address, the boot record stays where it is. Otherwise
	// the NIC has moved to the new machine.
	if n.Case != string(inventory.NICTwice) {
		if err := takeCards(t, n, of); err != nil {
			return err
		}
	}
	if own == n.UUID {
		n.Reason = "it is a separate machine and will be admitted at its next announcement"
		return nil
	}
	n.Reason = "it is a separate machine; restart it so that it uses the UUID " + own + " (if it does not boot from the network, run muster-host register --uuid " + own + ")"
	return giveCards(t, &api.Machine{BootMAC: n.BootMAC}, own, "an operator separated it from machine "+of)
}

// roomForMachine returns an error if the quotas do not allow another unapproved
// machine.
func roomForMachine(t *store.Tx, mac string) error {
	n, err := t.WaitingMachines()
	if err != nil {
		return err
	}
	if n >= store.MaxUnapprovedMachines {
		p := api.Problemf(api.CodeTooMany, "%d machines are already waiting for approval, which is the limit; approve or delete some, or wait: inactive ones expire after %s", n, store.FormatDays(lifecycle.UnapprovedDeadline))
		p.RetryAfter = 600
		return p
	}
	if mac == "" {
		return nil
	}
	if _, err := t.Get(store.CountUnapprovedByMACQuery, []any{mac}, &n); err != nil || n < store.MaxUnapprovedPerMAC {
		return err
	}
	p := api.Problemf(api.CodeTooMany, "%d machines that booted from NIC %s are already waiting for approval, which is the limit per NIC", n, mac)
	p.RetryAfter = 600
	return p
}
