package store

import (
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

const (
	newcomersKept  = 1000 // maximum number of conflicting machines in total
	newcomersOfMAC = 4    // maximum number of conflicting machines per boot NIC
	evidenceAsked  = 64   // maximum NICs, and disks, per machine checked for conflicts
)

// evidenceText encodes a registration's identity evidence as one string, for change
// detection.
func (r *registration) evidenceText() string {
	var ids []string
	for _, d := range r.Disks {
		ids = append(ids, d.Identity())
	}
	return strings.Join([]string{r.ServerUUID, r.Serial, strings.Join(r.MACs, " "), strings.Join(ids, "\x00"), r.BoundKeyID, r.Product, r.bootMAC, r.source}, "\x01")
}

func diskIdentities(ds []api.Disk) []string {
	ids := []string{}
	for _, d := range ds {
		if id := d.Identity(); id != "" && !d.Removable && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// keepMachine updates the machine row of a registration if its evidence changed. Each
// registration has exactly one machine row.
func (t *tx) keepMachine(r *registration) error {
	now := r.evidenceText()
	if now == r.evidence {
		return nil
	}
	r.evidence = now
	m, err := findHardware(t, machineOf, r.ServerUUID)
	if err != nil {
		return err
	}
	fresh := m == nil
	if fresh {
		id, err := t.s.newUUID(t.now.UnixMilli())
		if err != nil {
			return err
		}
		m = &api.Machine{ID: id, State: api.MachineKnown, ServerUUID: r.ServerUUID, FirstSeen: r.RegisteredAt}
	}
	m.UUID, m.Serial, m.MACs, m.Disks = r.ServerUUID, r.Serial, r.MACs, diskIdentities(r.Disks)
	m.KeyID, m.Product, m.BootMAC, m.Source, m.LastSeen = r.BoundKeyID, r.Product, r.bootMAC, r.source, r.LastSeen
	if err := t.putHardware(m, r.seq, fresh); err != nil {
		return err
	}
	return t.meet(m.ID, r)
}

// dropMachine deletes the machine row of a registration that is ending, and the
// machines that conflicted with it. Those are admitted at their next announcement.
func (t *tx) dropMachine(uuid string) error {
	m, err := findHardware(t, machineOf, uuid)
	if err != nil {
		return err
	}
	waiting, err := hardware(t, newcomersTo, uuid)
	if err != nil {
		return err
	}
	if m != nil {
		waiting = append(waiting, *m)
	}
	for _, m := range waiting {
		if err := t.dropHardware(m.ID); err != nil {
			return err
		}
	}
	if _, err = t.exec(dropApart, uuid); err != nil {
		return err
	}
	_, err = t.exec(unsetExpectedMet, uuid)
	return err
}

// rival returns the registered machine whose NICs or disks conflict with an
// unregistered machine's evidence, or nil. Machines whose UUID is in the trailing
// arguments are ignored.
func (t *tx) rival(uuid string, sh *inventory.Shared, new inventory.Evidence, but ...string) (*machine, inventory.Verdict, error) {
	var holders []string
	ask := func(kind, value string) error {
		return t.each(evidenceHolders, []any{kind, value}, func(scan func(...any) error) error {
			var u string
			if err := scan(&u); err != nil {
				return err
			}
			if !slices.Contains(holders, u) {
				holders = append(holders, u)
			}
			return nil
		})
	}
	for kind, values := range map[string][]string{"mac": new.MACs, "disk": new.Disks, "uuid": new.Stamps} {
		for _, v := range values[:min(len(values), evidenceAsked)] {
			if kind == "uuid" {
				v = inventory.UUIDKey(v)
			}
			if err := ask(kind, v); err != nil {
				return nil, inventory.Verdict{}, err
			}
		}
	}
	slices.Sort(holders) // map iteration order is random
	for _, h := range holders {
		if api.SameUUID(h, uuid) || slices.Contains(but, h) {
			continue
		}
		var key string
		if apart, err := t.get(getApart, []any{h, inventory.UUIDKey(uuid)}, &key); err != nil || apart {
			if err != nil {
				return nil, inventory.Verdict{}, err
			}
			continue
		}
		m, err := t.load(h)
		if err != nil {
			return nil, inventory.Verdict{}, err
		}
		if m.had == lifecycle.NoRegistration {
			continue
		}
		if v := inventory.Judge(sh.EvidenceOf(m.reg.Registration), new); v.Outcome == inventory.Conflict {
			return m, v, nil
		}
	}
	return nil, inventory.Verdict{}, nil
}

// contest records a conflicting machine, which waits without a registration. If a
// booter relayed the announcement, the conflict is also listed on the existing
// registration, which is otherwise unchanged.
func (t *tx) contest(m *machine, uuid string, what said, v inventory.Verdict, mac, from string) error {
	// Anonymous callers may not write to another machine's registration.
	if t.by.KeyID != "" {
		if err := t.noteConflict(m, api.Conflict{MAC: mac, Serial: what.facts.Serial, Source: from, Reason: v.Reason, At: t.now}); err != nil {
			return err
		}
	}
	n, err := findHardware(t, newcomerOf, inventory.UUIDKey(uuid), mac)
	if err != nil {
		return err
	}
	state := lifecycle.State{}
	if n != nil {
		state.Machine = n.State
	}
	if _, err := lifecycle.Apply(state, lifecycle.Contest, -1, lifecycle.Facts{}); err != nil {
		return err
	}
	fresh := n == nil
	if fresh {
		room, err := t.roomForNewcomer(mac)
		if err != nil || !room {
			return err
		}
		id, err := t.s.newUUID(t.now.UnixMilli())
		if err != nil {
			return err
		}
		n = &api.Machine{ID: id, State: api.MachineConflict, FirstSeen: t.now}
	}
	was := *n
	n.UUID, n.Serial, n.MACs, n.Disks = uuid, what.facts.Serial, what.facts.MACs, diskIdentities(what.facts.Disks)
	n.Product, n.BootMAC, n.Source, n.LastSeen = what.facts.Product, mac, from, t.now
	n.Case, n.Reason, n.Incumbent = string(v.Case), v.Reason, m.uuid
	_, seq, err := t.hardwareSeq(n.ID)
	if err != nil {
		return err
	}
	if fresh || was.Case != n.Case || was.Incumbent != n.Incumbent || t.now.Sub(was.LastSeen) >= conflictAgain {
		if seq, err = t.record(string(lifecycle.Contest), machineSubject(n.ID), detail{"uuid": uuid, "serial": n.Serial, "macs": n.MACs, "mac": mac,
			"address": from, "case": n.Case, "reason": n.Reason, "incumbent": n.Incumbent}); err != nil {
			return err
		}
	}
	return t.putHardware(n, seq, fresh)
}

// roomForNewcomer enforces the limits on conflicting machines and reports whether
// another may be stored. At the per-NIC limit it evicts the least recently seen. At the
// overall limit nothing is stored, but the rejection still gives the reason.
func (t *tx) roomForNewcomer(mac string) (bool, error) {
	same, err := hardware(t, newcomersBy, mac)
	if err != nil {
		return false, err
	}
	if len(same) >= newcomersOfMAC {
		for _, old := range same[:len(same)-newcomersOfMAC+1] {
			if err := t.dropHardware(old.ID); err != nil {
				return false, err
			}
		}
		return true, nil
	}
	var n int
	_, err = t.get(newcomerCount, nil, &n)
	return n < newcomersKept, err
}

// settledIn deletes the pending conflict of a machine that now has a registration.
func (t *tx) settledIn(m *machine, mac string) error {
	n, err := findHardware(t, newcomerOf, inventory.UUIDKey(m.uuid), mac)
	if err != nil || n == nil {
		return err
	}
	if n.Incumbent != m.uuid {
		return t.forgetNewcomer(n)
	}
	// The conflict was with this same registration, which the caller has loaded and
	// will save.
	m.reg.Conflicts = withoutNewcomer(m.reg.Conflicts, n)
	return t.dropHardware(n.ID)
}

func withoutNewcomer(cs []api.Conflict, n *api.Machine) []api.Conflict {
	return slices.DeleteFunc(slices.Clone(cs), func(c api.Conflict) bool { return c.MAC == n.BootMAC })
}

// forgetNewcomer deletes a conflicting machine and its entry on the existing
// registration.
func (t *tx) forgetNewcomer(n *api.Machine) error {
	if err := t.dropHardware(n.ID); err != nil {
		return err
	}
	reg, err := findRegistration(t, n.Incumbent)
	if err != nil || reg == nil {
		return err
	}
	kept := withoutNewcomer(reg.Conflicts, n)
	if len(kept) == len(reg.Conflicts) {
		return nil
	}
	reg.Conflicts = kept
	return t.putRegistration(reg, reg.State)
}

// knowMachines backfills machine rows for registrations that predate the machines
// table.
func (s *Store) knowMachines(ctx context.Context) error {
	var uuids []string
	if err := s.read(ctx, "finding registrations without a machine row", func(r *reading) error {
		uuids = uuids[:0]
		return r.each(unknownYet, nil, func(scan func(...any) error) error {
			uuids = append(uuids, "")
			return scan(&uuids[len(uuids)-1])
		})
	}); err != nil {
		return err
	}
	for chunk := range slices.Chunk(uuids, 500) {
		if err := s.write(ctx, "backfilling machine rows", timeZero, api.SystemCaller, func(t *tx) error {
			for _, u := range chunk {
				r, err := findRegistration(t, u)
				if err != nil {
					return err
				}
				if r == nil {
					continue
				}
				t.now, r.evidence = r.RegisteredAt, ""
				if err := t.keepMachine(r); err != nil {
					return err
				}
			}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}
