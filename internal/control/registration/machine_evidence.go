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

// findConflict returns a registered machine whose identity conflicts with that of the machine with the
// given UUID, and a description of the conflict. It returns nil if there is none. The argument evidence
// holds the identifiers that the machine has reported. The candidates are the owners of the reported NICs
// and disks, and the machines for which the storage pools on those disks were created. It ignores the
// UUIDs listed in except, and machines that an operator has declared to be different from this one.
func findConflict(
	t *store.Tx, uuid string, shared *inventory.Shared, evidence inventory.Evidence, except ...string,
) (*store.Machine, inventory.Verdict, error) {
	var holders []string
	addHolder := func(scan db.Scan) error {
		holder, err := db.Row[string](scan)
		holders = append(holders, holder)
		return err
	}
	// Check every NIC, without the limit that applies to disks below, because an accepted machine becomes
	// the owner of every NIC that it reports.
	macs := db.ColumnOf(evidence.MACs, func(mac string) string { return mac })
	if err := t.EachBatch(macHoldersQuery, macs, addHolder); err != nil {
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
	for _, holder := range slices.Compact(holders) {
		if api.SameUUID(holder, uuid) || slices.Contains(except, holder) {
			continue
		}
		separated, err := t.Get(store.SeparatedMachinesQuery, []any{holder, inventory.UUIDKey(uuid)}, new(string))
		if err != nil {
			return nil, inventory.Verdict{}, err
		}
		if separated {
			continue
		}
		m, err := t.LoadMachine(holder)
		if err != nil {
			return nil, inventory.Verdict{}, err
		}
		if m.StoredState == lifecycle.NoRegistration {
			continue
		}
		if v := inventory.Judge(shared.EvidenceOf(m.Registration.Registration), evidence); v.Outcome == inventory.Conflict {
			return m, v, nil
		}
	}
	return nil, inventory.Verdict{}, nil
}

// recordConflict records that the identity of a new machine, which has the given UUID, conflicts with that
// of an already registered machine (the incumbent). The argument verdict describes the conflict, mac is
// the new machine's boot NIC, and source is its network address. The new machine gets no registration, and
// waits for an operator's decision. If the caller has an API key, as a booter does, the conflict is also
// listed on the incumbent's registration.
func recordConflict(
	t *store.Tx, incumbent *store.Machine, uuid string, info store.Sysinfo, verdict inventory.Verdict, mac, source string,
) error {
	// Anonymous callers may not write to another machine's registration.
	if t.Caller.KeyID != "" {
		entry := api.Conflict{MAC: mac, Serial: info.Facts.Serial, Source: source, Reason: verdict.Reason, At: t.Now}
		if err := addConflictEntry(t, incumbent, entry); err != nil {
			return err
		}
	}

	hw, err := store.FindHardware(t, conflictByUUIDQuery, inventory.UUIDKey(uuid), mac)
	if err != nil {
		return err
	}
	// If the serial number or the NICs have changed, the machine gets a new ID. An operator accepts a
	// machine by its ID, and must not thereby accept values that were never shown.
	if hw != nil && (hw.Serial != info.Facts.Serial || !slices.Equal(hw.MACs, info.Facts.MACs)) {
		if err := t.DeleteHardware(hw.ID); err != nil {
			return err
		}
		hw = nil
	}
	state := lifecycle.State{}
	if hw != nil {
		state.Machine = hw.State
	}
	// Only check that the lifecycle allows the event. It concerns no boot record, hence the index -1.
	if _, err := lifecycle.Apply(state, lifecycle.DetectConflict, -1, lifecycle.Facts{}); err != nil {
		return err
	}
	isNew := hw == nil
	if isNew {
		allowed, err := makeRoomForConflict(t, mac)
		if err != nil {
			return err
		}
		if !allowed {
			return nil
		}
		id, err := t.Store.NewUUID(t.Now.UnixMilli())
		if err != nil {
			return err
		}
		hw = &api.Machine{ID: id, State: api.MachineConflict, FirstSeen: t.Now}
	}

	prev := *hw
	hw.UUID, hw.Serial, hw.Product = uuid, info.Facts.Serial, info.Facts.Product
	hw.MACs, hw.BootMAC = info.Facts.MACs, mac
	hw.Disks = store.DiskIdentities(info.Facts.Disks)
	hw.Source, hw.LastSeen = source, t.Now
	hw.Case, hw.Reason = string(verdict.Case), verdict.Reason
	hw.Incumbent = incumbent.UUID

	// The machine announces itself every minute, so an unchanged conflict is audited again only if the
	// machine has been silent for conflictAuditInterval.
	seq, err := hardwareSeq(t, hw.ID)
	if err != nil {
		return err
	}
	hasChanged := isNew || prev.Case != hw.Case || prev.Incumbent != hw.Incumbent
	if hasChanged || t.Now.Sub(prev.LastSeen) >= conflictAuditInterval {
		seq, err = t.Audit(string(lifecycle.DetectConflict), store.MachineSubject(hw.ID), db.Detail{
			"uuid": uuid, "serial": hw.Serial, "macs": hw.MACs, "mac": mac, "address": source,
			"case": hw.Case, "reason": hw.Reason, "incumbent": hw.Incumbent,
		})
		if err != nil {
			return err
		}
	}
	if err := t.PutHardware(hw, seq, isNew); err != nil {
		return err
	}
	if hw.State != api.MachineConflict {
		return nil
	}
	return t.ChargeConflict(hw)
}

// makeRoomForConflict reports whether another conflicting machine may be stored for the given boot NIC.
// At MaxConflictsPerMAC, it makes room by deleting the NIC's machine that was seen least recently. At the
// fleet-wide limit it returns false; the new machine is then still rejected, but is not recorded.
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

// clearOwnConflict deletes the conflict that was recorded for the machine m when it booted from the given
// NIC, if there is one. Call it when a machine that was rejected as conflicting is accepted after all.
func clearOwnConflict(t *store.Tx, m *store.Machine, mac string) error {
	hw, err := store.FindHardware(t, conflictByUUIDQuery, inventory.UUIDKey(m.UUID), mac)
	if err != nil {
		return err
	}
	if hw == nil {
		return nil
	}
	if hw.Incumbent != m.UUID {
		return deleteConflict(t, hw)
	}
	// The conflict is listed on m's own registration. The caller has loaded that and will save it, so
	// change it in memory.
	m.Registration.Conflicts = withoutConflict(m.Registration.Conflicts, hw)
	return t.DeleteHardware(hw.ID)
}

// withoutConflict returns a copy of a registration's conflicts without the entries of the machine hw.
func withoutConflict(cs []api.Conflict, hw *api.Machine) []api.Conflict {
	return slices.DeleteFunc(slices.Clone(cs), func(c api.Conflict) bool { return c.MAC == hw.BootMAC })
}

// deleteConflict deletes the conflicting machine hw. It also removes hw from the list of conflicts on
// the registration with which it conflicted.
func deleteConflict(t *store.Tx, hw *api.Machine) error {
	if err := t.DeleteHardware(hw.ID); err != nil {
		return err
	}
	reg, err := store.FindRegistration(t, hw.Incumbent)
	if err != nil {
		return err
	}
	if reg == nil {
		return nil
	}
	remaining := withoutConflict(reg.Conflicts, hw)
	if len(remaining) == len(reg.Conflicts) {
		return nil
	}
	reg.Conflicts = remaining
	return t.PutRegistration(reg, reg.State)
}

var (
	conflictByUUIDQuery = db.Define("machines/conflict", `
SELECT `+store.HardwareColumns+` FROM machines WHERE uuid_key = $1 AND boot_mac = $2 AND state = 'conflict'`)
	conflictsByNICQuery = db.Define("machines/by-nic", `
SELECT `+store.HardwareColumns+` FROM machines WHERE boot_mac = $1 AND state = 'conflict' ORDER BY last_seen`)
	ExpiredConflictsQuery = db.Define("expiry/conflicts", `
SELECT machine_id FROM machines WHERE state = 'conflict' AND last_seen <= $1 ORDER BY last_seen, machine_id`)
	markSeparatedQuery = db.Define("machines/distinct-set", `
INSERT INTO distinct_machines (server_uuid, uuid_key) VALUES ($1, $2) ON CONFLICT DO NOTHING`)
)

// hardwareSeq returns the change feed position of a machine's last change, or 0 if it is not stored.
func hardwareSeq(t *store.Tx, id string) (seq int64, err error) {
	err = t.Each(store.HardwareByIDQuery, []any{id}, func(scan db.Scan) error {
		_, seq, err = store.ScanHardware(scan)
		return err
	})
	return seq, err
}
