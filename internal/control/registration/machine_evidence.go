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

// findConflict returns the registered machine that conflicts with the evidence that the machine uuid has
// reported, or nil. It looks for the owners of the reported NICs and disks, and for the machines whose
// pools are on those disks. It ignores the UUIDs in except, and machines that an operator has declared
// separate from this one.
func findConflict(
	t *store.Tx, uuid string, shared *inventory.Shared, evidence inventory.Evidence, except ...string,
) (*store.Machine, inventory.Verdict, error) {
	var holders []string
	addHolder := func(scan db.Scan) error {
		holder, err := db.Row[string](scan)
		holders = append(holders, holder)
		return err
	}
	// Check every NIC, because the machine becomes the owner of all that it reports.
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

// recordConflict records that the machine uuid conflicts with the registered machine incumbent, as verdict
// describes. The conflicting machine waits for an operator's decision, without a registration. mac is its
// boot NIC, and source its network address. If a booter relayed the announcement, the conflict is also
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

	// The machine announces itself every minute, so an unchanged conflict is not audited again.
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

// makeRoomForConflict reports whether another conflicting machine with the boot NIC mac may be stored. At
// the limit per NIC, it makes room by deleting the machine that was seen least recently. At the overall
// limit it returns false; the machine is then rejected with the usual reason, but not recorded.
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

// clearOwnConflict deletes the conflict that was recorded for the machine m with the boot NIC mac, if there
// is one. Call it when the machine is accepted after all.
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
	// The conflict was with this same registration, which the caller has loaded and
	// will save.
	m.Registration.Conflicts = withoutConflict(m.Registration.Conflicts, hw)
	return t.DeleteHardware(hw.ID)
}

// withoutConflict returns a copy of a registration's conflicts without the entries of the machine hw.
func withoutConflict(cs []api.Conflict, hw *api.Machine) []api.Conflict {
	return slices.DeleteFunc(slices.Clone(cs), func(c api.Conflict) bool { return c.MAC == hw.BootMAC })
}

// deleteConflict deletes a conflicting machine and its entry on the existing
// registration.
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
