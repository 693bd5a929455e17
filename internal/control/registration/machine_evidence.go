package registration

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

const (
	MaxConflictsPerMAC = 4  // maximum number of conflicting machines per boot NIC
	maxEvidenceLookups = 64 // maximum disks per machine checked for conflicts
)

var macHoldersQuery = db.DefineLookup("evidence/mac-holders", `
SELECT m.server_uuid FROM evidence e JOIN machines m ON m.machine_id = e.machine_id
WHERE e.kind = 'mac' AND e.value IN %s AND m.state = 'known'`)

// findConflict returns the registered machine that already has NICs or disks reported
// by an unregistered machine, or nil. Machines whose UUID is in the trailing arguments
// are ignored.
func findConflict(t *store.Tx, uuid string, sh *inventory.Shared, evidence inventory.Evidence, except ...string) (*store.Machine, inventory.Verdict, error) {
	var holders []string
	addHolder := func(scan db.Scan) error {
		holders = append(holders, "")
		return scan(&holders[len(holders)-1])
	}
	// Check every NIC, because the machine becomes the owner of all that it reports.
	if err := t.EachBatch(macHoldersQuery, db.ColumnOf(evidence.MACs, func(mac string) string { return mac }), addHolder); err != nil {
		return nil, inventory.Verdict{}, err
	}
	for kind, values := range map[string][]string{"disk": evidence.Disks, "uuid": evidence.Stamps} {
		for _, v := range values[:min(len(values), maxEvidenceLookups)] {
			if kind == "uuid" {
				v = inventory.UUIDKey(v)
			}
			if err := t.Each(store.EvidenceHoldersQuery, []any{kind, v}, addHolder); err != nil {
				return nil, inventory.Verdict{}, err
			}
		}
	}
	slices.Sort(holders) // map iteration order is random
	for _, h := range slices.Compact(holders) {
		if api.SameUUID(h, uuid) || slices.Contains(except, h) {
			continue
		}
		var key string
		if separated, err := t.Get(store.SeparatedMachinesQuery, []any{h, inventory.UUIDKey(uuid)}, &key); err != nil || separated {
			if err != nil {
				return nil, inventory.Verdict{}, err
			}
			continue
		}
		m, err := t.LoadMachine(h)
		if err != nil {
			return nil, inventory.Verdict{}, err
		}
		if m.StoredState == lifecycle.NoRegistration {
			continue
		}
		if v := inventory.Judge(sh.EvidenceOf(m.Registration.Registration), evidence); v.Outcome == inventory.Conflict {
			return m, v, nil
		}
	}
	return nil, inventory.Verdict{}, nil
}

// recordConflict records a machine whose identity conflicts with a registered one; it
// waits without a registration. If a booter relayed the announcement, the conflict is
// also listed on the existing registration, which is otherwise unchanged.
func recordConflict(t *store.Tx, m *store.Machine, uuid string, info store.Sysinfo, v inventory.Verdict, mac, from string) error {
	// Anonymous callers may not write to another machine's registration.
	if t.Caller.KeyID != "" {
		if err := addConflictEntry(t, m, api.Conflict{MAC: mac, Serial: info.Facts.Serial, Source: from, Reason: v.Reason, At: t.Now}); err != nil {
			return err
		}
	}
	n, err := store.FindHardware(t, conflictByUUIDQuery, inventory.UUIDKey(uuid), mac)
	if err != nil {
		return err
	}
	// An operator accepts the serial number and NICs that were shown under an ID, so others get a new ID.
	if n != nil && (n.Serial != info.Facts.Serial || !slices.Equal(n.MACs, info.Facts.MACs)) {
		if err := t.DeleteHardware(n.ID); err != nil {
			return err
		}
		n = nil
	}
	state := lifecycle.State{}
	if n != nil {
		state.Machine = n.State
	}
	if _, err := lifecycle.Apply(state, lifecycle.Contest, -1, lifecycle.Facts{}); err != nil {
		return err
	}
	isNew := n == nil
	if isNew {
		allowed, err := makeRoomForConflict(t, mac)
		if err != nil || !allowed {
			return err
		}
		id, err := t.Store.NewUUID(t.Now.UnixMilli())
		if err != nil {
			return err
		}
		n = &api.Machine{ID: id, State: api.MachineConflict, FirstSeen: t.Now}
	}
	prev := *n
	n.UUID, n.Serial, n.MACs, n.Disks = uuid, info.Facts.Serial, info.Facts.MACs, store.DiskIdentities(info.Facts.Disks)
	n.Product, n.BootMAC, n.Source, n.LastSeen = info.Facts.Product, mac, from, t.Now
	n.Case, n.Reason, n.Incumbent = string(v.Case), v.Reason, m.UUID
	_, seq, err := hardwareSeq(t, n.ID)
	if err != nil {
		return err
	}
	if isNew || prev.Case != n.Case || prev.Incumbent != n.Incumbent || t.Now.Sub(prev.LastSeen) >= conflictAuditInterval {
		if seq, err = t.Audit(string(lifecycle.Contest), store.MachineSubject(n.ID), db.Detail{"uuid": uuid, "serial": n.Serial, "macs": n.MACs, "mac": mac,
			"address": from, "case": n.Case, "reason": n.Reason, "incumbent": n.Incumbent}); err != nil {
			return err
		}
	}
	if err := t.PutHardware(n, seq, isNew); err != nil || n.State != api.MachineConflict {
		return err
	}
	return t.ChargeConflict(n)
}

// makeRoomForConflict enforces the limits on conflicting machines and reports whether
// another may be stored. At the per-NIC limit it evicts the least recently seen. At the
// overall limit nothing is stored, but the rejection still gives the reason.
func makeRoomForConflict(t *store.Tx, mac string) (bool, error) {
	same, err := store.ListHardware(t, conflictsByNICQuery, mac)
	if err != nil {
		return false, err
	}
	if len(same) >= MaxConflictsPerMAC {
		for _, old := range same[:len(same)-MaxConflictsPerMAC+1] {
			if err := t.DeleteHardware(old.ID); err != nil {
				return false, err
			}
		}
		return true, nil
	}
	var n int
	_, err = t.Get(store.CountConflictsQuery, nil, &n)
	return n < store.MaxConflictingMachines, err
}

// clearOwnConflict deletes the pending conflict of a machine that now has a registration.
func clearOwnConflict(t *store.Tx, m *store.Machine, mac string) error {
	n, err := store.FindHardware(t, conflictByUUIDQuery, inventory.UUIDKey(m.UUID), mac)
	if err != nil || n == nil {
		return err
	}
	if n.Incumbent != m.UUID {
		return deleteConflict(t, n)
	}
	// The conflict was with this same registration, which the caller has loaded and
	// will save.
	m.Registration.Conflicts = withoutConflict(m.Registration.Conflicts, n)
	return t.DeleteHardware(n.ID)
}

func withoutConflict(cs []api.Conflict, n *api.Machine) []api.Conflict {
	return slices.DeleteFunc(slices.Clone(cs), func(c api.Conflict) bool { return c.MAC == n.BootMAC })
}

// deleteConflict deletes a conflicting machine and its entry on the existing
// registration.
func deleteConflict(t *store.Tx, n *api.Machine) error {
	if err := t.DeleteHardware(n.ID); err != nil {
		return err
	}
	reg, err := store.FindRegistration(t, n.Incumbent)
	if err != nil || reg == nil {
		return err
	}
	remaining := withoutConflict(reg.Conflicts, n)
	if len(remaining) == len(reg.Conflicts) {
		return nil
	}
	reg.Conflicts = remaining
	return t.PutRegistration(reg, reg.State)
}

var (
	conflictByUUIDQuery   = db.Define("machines/conflict", `SELECT `+store.HardwareColumns+` FROM machines WHERE uuid_key = $1 AND boot_mac = $2 AND state = 'conflict'`)
	conflictsByNICQuery   = db.Define("machines/by-nic", `SELECT `+store.HardwareColumns+` FROM machines WHERE boot_mac = $1 AND state = 'conflict' ORDER BY last_seen`)
	ExpiredConflictsQuery = db.Define("expiry/conflicts", `SELECT machine_id FROM machines WHERE state = 'conflict' AND last_seen <= $1 ORDER BY last_seen, machine_id`)
	markSeparatedQuery    = db.Define("machines/distinct-set", `INSERT INTO distinct_machines (server_uuid, uuid_key) VALUES ($1, $2) ON CONFLICT DO NOTHING`)
)

func hardwareSeq(t *store.Tx, id string) (found bool, seq int64, err error) {
	err = t.Each(store.HardwareByIDQuery, []any{id}, func(scan db.Scan) error {
		found = true
		_, seq, err = store.ScanHardware(scan)
		return err
	})
	return found, seq, err
}
