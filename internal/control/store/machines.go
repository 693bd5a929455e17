package store

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	listMachines   = define("machines/list", `SELECT `+machineColumns+`, note FROM machines WHERE machine_id > $1 ORDER BY machine_id LIMIT $2`)
	listMachinesIn = define("machines/list-state", `SELECT `+machineColumns+`, note FROM machines WHERE state = $1 AND machine_id > $2 ORDER BY machine_id LIMIT $3`)
)

// Machines returns registered and conflicting machines, sorted by ID.
func (s *Store) Machines(ctx context.Context, f api.MachineFilter) ([]api.Machine, error) {
	if f.State != "" {
		if err := api.OneOf("state", f.State, api.MachineStates); err != nil {
			return nil, err
		}
	}
	var ms []api.Machine
	err := s.read(ctx, "listing machines", func(r *reading) (err error) {
		if f.State != "" {
			ms, err = hardware(r, listMachinesIn, string(f.State), f.After, limit(f.Limit))
		} else {
			ms, err = hardware(r, listMachines, f.After, limit(f.Limit))
		}
		return err
	})
	return ms, err
}

// Newcomers returns the conflicting machines that booted from a NIC, most recently seen
// last.
func (s *Store) Newcomers(ctx context.Context, mac string) ([]api.Machine, error) {
	mac, err := parseMAC(mac)
	if err != nil {
		return nil, err
	}
	var ms []api.Machine
	err = s.read(ctx, "listing conflicting machines", func(r *reading) (err error) {
		ms, err = hardware(r, newcomersBy, mac)
		return err
	})
	return ms, err
}

// Machine returns a machine by ID, with the IDs of the machines that conflict with it.
func (s *Store) Machine(ctx context.Context, id string) (api.Machine, error) {
	var found api.Machine
	err := s.snapshot(ctx, "reading a machine", func(r *reading) error {
		m, err := findHardware(r, getMachine, id)
		if err != nil {
			return err
		}
		if m == nil {
			return noMachine(id)
		}
		found = *m
		if m.ServerUUID == "" {
			return nil
		}
		waiting, err := hardware(r, newcomersTo, m.ServerUUID)
		for _, n := range waiting {
			found.ConflictingMachines = append(found.ConflictingMachines, n.ID)
		}
		return err
	})
	return found, err
}

// Standing returns a machine's lifecycle state and, if it is registered, its machine
// ID.
func (s *Store) Standing(ctx context.Context, uuid string) (is lifecycle.State, machineID string, err error) {
	err = s.snapshot(ctx, "reading a machine's state", func(r *reading) error {
		m, err := findMachine(r, uuid)
		if err != nil {
			return err
		}
		is = m.look()
		h, err := findHardware(r, machineOf, m.uuid)
		if h != nil {
			machineID = h.ID
		}
		return err
	})
	return is, machineID, err
}

func noMachine(id string) error {
	return api.Problemf(api.CodeNotFound, "no machine has the ID %.64s; a conflicting machine loses its ID once it is admitted, forgotten or expired", id)
}

var machineVerbs = map[api.Event]string{
	lifecycle.Accept: inventory.VerbAccept, lifecycle.Separate: inventory.VerbSeparate,
	lifecycle.MoveNIC: inventory.VerbMoveNIC, lifecycle.Forget: inventory.VerbForget,
}

// RaiseMachine applies an operator's resolution to a conflict. It returns the machine
// as it was before, with Reason describing what happens next.
func (s *Store) RaiseMachine(ctx context.Context, now time.Time, by api.Caller, id string, e api.Event) (api.Machine, error) {
	var found api.Machine
	if machineVerbs[e] == "" {
		return found, api.Problemf(api.CodeNotFound, "a machine has no event %s", e)
	}
	err := s.write(ctx, string(e), now, by, func(t *tx) error {
		n, err := findHardware(t, getMachine, id)
		if err != nil {
			return err
		}
		if n == nil {
			return noMachine(id)
		}
		found = *n
		return t.resolve(&found, e)
	})
	return found, err
}

// resolve validates a conflict resolution against the lifecycle rules and carries it
// out.
func (t *tx) resolve(n *api.Machine, e api.Event) error {
	sh, err := t.shared()
	if err != nil {
		return err
	}
	m, cards, err := t.against(n, sh)
	if err != nil {
		return err
	}
	f := lifecycle.Facts{CaseAllows: slices.Contains(n.Actions, machineVerbs[e]), Incumbent: m.had != lifecycle.NoRegistration}
	own := n.UUID
	f.UniqueUUID = true
	if api.SameUUID(n.UUID, m.uuid) {
		own, f.UniqueUUID = sh.Own(n.Serial, n.BootMAC)
	}
	if _, err := lifecycle.Apply(lifecycle.State{Machine: n.State}, e, -1, f); err != nil {
		return unresolved(refusal(err, "machine "+n.ID), n)
	}
	d := detail{"uuid": n.UUID, "serial": n.Serial, "macs": n.MACs, "case": n.Case, "incumbent": m.uuid}
	if e == lifecycle.Separate && n.State == api.MachineConflict {
		d["own_uuid"] = own
	}
	seq, err := t.record(string(e), machineSubject(n.ID), d)
	if err != nil {
		return err
	}
	of := m.uuid
	if n.State == api.MachineKnown {
		return t.resolveKnown(n, e, of, cards, seq)
	}
	if err := t.forgetNewcomer(n); err != nil {
		return err
	}
	switch e {
	case lifecycle.Accept:
		return t.acceptNewcomer(n, of)
	case lifecycle.Separate:
		return t.separate(n, of, own)
	case lifecycle.MoveNIC:
		return t.moveNIC(n, of)
	}
	n.Reason = "it is forgotten; if it announces itself again, the conflict is recorded again"
	return nil
}

// against returns the machine that n conflicts with and, if n is itself registered, the
// disputed NICs.
func (t *tx) against(n *api.Machine, sh *inventory.Shared) (m *machine, cards []string, err error) {
	switch {
	case n.State == api.MachineConflict:
		m, err = t.load(n.Incumbent, n.MACs...)
	case n.Case == string(inventory.NICTwice):
		return t.twice(n, sh)
	default:
		m, err = t.load(n.ServerUUID)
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
func (t *tx) resolveKnown(n *api.Machine, e api.Event, of string, cards []string, seq int64) error {
	imported := n.Case == string(inventory.ImportDiffers)
	n.Case, n.Reason, n.Actions = "", "", nil
	if _, err := t.exec(setOddity, n.ServerUUID, "", "", seq); err != nil {
		return err
	}
	if imported && e != lifecycle.Forget {
		return t.settleExpected(n, e == lifecycle.Accept)
	}
	switch e {
	case lifecycle.Separate:
		n.Reason = "both machines may report the NIC; it no longer counts as a conflict between them"
		if of == "" {
			return nil
		}
		_, err := t.exec(setApart, of, inventory.UUIDKey(n.ServerUUID))
		return err
	case lifecycle.MoveNIC:
		return t.moveToKnown(n, of, cards)
	case lifecycle.Forget:
		n.Reason = "the anomaly is cleared; it is recorded again if the machine reports the NIC again"
	}
	return nil
}

// acceptNewcomer merges a conflicting machine's evidence into the registered machine,
// which keeps its node and registration. The NICs are assigned the registered UUID.
func (t *tx) acceptNewcomer(n *api.Machine, of string) error {
	m, err := t.load(of, n.MACs...)
	if err != nil {
		return err
	}
	for _, mac := range n.MACs {
		m.reg.addMAC(mac)
	}
	m.reg.Serial = n.Serial
	seq, err := t.record("evidence", subject(m.uuid), detail{"macs": m.reg.MACs, "serial": m.reg.Serial, "from": n.ID})
	if err != nil {
		return err
	}
	m.reg.seq = seq
	if err := t.putRegistration(m.reg, m.had); err != nil {
		return err
	}
	n.Reason = "it is machine " + m.uuid + " and will be admitted at its next announcement"
	if n.UUID != m.uuid {
		n.Reason = "it is machine " + m.uuid + "; restart it so that it uses that UUID"
		if err := t.giveCards(n, m.uuid, "an operator accepted it as machine "+m.uuid); err != nil {
			return err
		}
	}
	return t.joinCards(m.uuid, cardsOf(n))
}

// separate admits a conflicting machine as a distinct machine. It gets a new UUID if it
// had another machine's, takes the NICs that it reports, and no longer conflicts with
// the other machine.
func (t *tx) separate(n *api.Machine, of, own string) error {
	if held, err := findRegistration(t, own); err != nil {
		return err
	} else if held != nil && own != n.UUID {
		return api.Problemf(api.CodeConflict, "its derived UUID %s is already registered; accept it as that machine, or assign another with muster boot set %s --uuid UUID", own, n.BootMAC)
	}
	if _, err := t.exec(setApart, of, inventory.UUIDKey(own)); err != nil {
		return err
	}
	// If two machines share a MAC address, the boot record stays where it is. Otherwise
	// the NIC has moved to the new machine.
	if n.Case != string(inventory.NICTwice) {
		if err := t.takeCards(n, of); err != nil {
			return err
		}
	}
	if own == n.UUID {
		n.Reason = "it is a separate machine and will be admitted at its next announcement"
		return nil
	}
	n.Reason = "it is a separate machine; restart it so that it uses the UUID " + own + " (if it does not boot from the network, run muster-host register --uuid " + own + ")"
	return t.giveCards(&api.Machine{BootMAC: n.BootMAC}, own, "an operator separated it from machine "+of)
}
