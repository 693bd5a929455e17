package registration

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// assignUUIDToNICs writes the given UUID into the boot records of hw, a machine whose identifiers conflict
// with another machine's. It does so for the NIC from which hw booted, and for each of its other NICs that
// has a boot record and does not belong to another machine.
func assignUUIDToNICs(t *store.Tx, hw *api.Machine, uuid, reason string) error {
	for _, mac := range machineMACs(hw) {
		r, err := store.FindBootRecord(t, mac)
		if err != nil {
			return err
		}
		isForeign := r.ServerUUID != "" && r.ServerUUID != uuid
		if mac != hw.BootMAC && (r.StoredState == lifecycle.Unseen || isForeign) {
			continue
		}
		if r.AssignedUUID == uuid {
			continue
		}
		if isForeign && r.State == api.Enrolled {
			return api.Problemf(api.CodeConflict, "NIC %s boots machine %s; "+
				"first run muster boot disable %s and muster boot enable %s", mac, r.ServerUUID, mac, mac)
		}
		if r.StoredState == lifecycle.Unseen {
			next, err := r.Transition(lifecycle.SetRecord, lifecycle.Facts{})
			if err != nil {
				return err
			}
			r.ApplyState(next, "", nil)
		}
		// This is an operator's change, so it also resolves the record's conflict.
		r.Touched, r.Conflict = true, nil
		r.SeenUUID = cmp.Or(hw.UUID, r.SeenUUID)
		if err := assignUUID(t, r, uuid, reason); err != nil {
			return err
		}
	}
	return nil
}

// machineMACs returns the MAC addresses that a machine reported, including its boot NIC.
func machineMACs(hw *api.Machine) []string {
	if hw.BootMAC == "" || slices.Contains(hw.MACs, hw.BootMAC) {
		return hw.MACs
	}
	return append(slices.Clone(hw.MACs), hw.BootMAC)
}

// moveNIC resolves a conflict over NICs in favor of the machine hw. It removes the NICs that hw reports
// from their previous owner, the registered machine with the UUID otherUUID.
func moveNIC(t *store.Tx, hw *api.Machine, otherUUID string) error {
	hw.Reason = "it now owns its NICs and will be admitted at its next announcement"
	return detachNICs(t, hw, otherUUID)
}

// moveNICsToRegistered transfers the NICs with the given MAC addresses from the machine with the UUID
// otherUUID to hw, a registered machine that now reports them.
func moveNICsToRegistered(t *store.Tx, hw *api.Machine, otherUUID string, macs []string) error {
	hw.MACs = macs
	if err := detachNICs(t, hw, otherUUID); err != nil {
		return err
	}
	m, err := t.LoadMachine(hw.ServerUUID, macs...)
	if err != nil {
		return err
	}
	for _, mac := range macs {
		m.Registration.AddMAC(mac)
	}
	detail := db.Detail{"macs": m.Registration.MACs, "from": otherUUID}
	if m.Registration.Seq, err = t.Audit("evidence", store.RegistrationSubject(m.UUID), detail); err != nil {
		return err
	}
	hw.MACs = m.Registration.MACs
	hw.Reason = "it now owns the NIC"
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	return enrollNewNICs(t, m.UUID, macs)
}

// ownsNIC reports whether m has reported a NIC, or the NIC's boot record is bound to m.
func ownsNIC(m *store.Machine, mac string) bool {
	if slices.Contains(m.Registration.MACs, mac) {
		return true
	}
	i := m.BootRecordIndex(mac)
	return i >= 0 && m.BootRecords[i].ServerUUID == m.UUID
}

// detachNICs removes the NICs that hw reports from their previous owner. Their boot
// records are reset and keep their addresses.
func detachNICs(t *store.Tx, hw *api.Machine, otherUUID string) error {
	m, err := t.LoadMachine(otherUUID, hw.MACs...)
	if err != nil {
		return err
	}
	var moved []string
	for _, mac := range hw.MACs {
		if !ownsNIC(m, mac) {
			continue
		}
		moved = append(moved, mac)
		m.Registration.MACs = slices.DeleteFunc(slices.Clone(m.Registration.MACs), func(s string) bool { return s == mac })
	}
	if len(moved) == 0 {
		return nil
	}
	seq, err := t.Audit(string(lifecycle.MoveNIC), store.RegistrationSubject(m.UUID), db.Detail{"macs": moved, "to": hw.UUID})
	if err != nil {
		return err
	}
	m.Registration.Seq = seq
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	for _, mac := range moved {
		if err := resetBootRecord(t, mac, m.UUID); err != nil {
			return err
		}
	}
	return nil
}

// resetBootRecord detaches a NIC's boot record from the machine with the UUID otherUUID. It clears the
// record's assigned UUID. If the record is bound to that machine, it also returns the record to the
// discovered state, by decommissioning and reactivating it.
func resetBootRecord(t *store.Tx, mac, otherUUID string) error {
	m, i, err := netboot.LoadMachineByMAC(t, mac)
	if err != nil {
		return err
	}
	c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
	refersToOther := c.Record.ServerUUID == otherUUID || c.Record.AssignedUUID == otherUUID
	if c.Record.StoredState == lifecycle.Unseen || !refersToOther {
		return nil
	}
	c.Record.AssignedUUID = ""
	c.Changed = true
	if c.Record.ServerUUID == otherUUID {
		for _, e := range []api.Event{lifecycle.Decommission, lifecycle.Reactivate} {
			if _, err := c.Transition(e, lifecycle.Facts{}); err != nil {
				return err
			}
		}
	}
	return c.Save(lifecycle.MoveNIC, db.Detail{"state": c.Record.State, "address": c.Record.Address, "from": otherUUID})
}

// isEnabledByApproval reports whether the approval of m's setup enables the boot record r. It does so if
// the machine has booted from that NIC, and the record was disabled since, as by forgetting the machine.
// The records of other NICs may have been disabled on purpose.
func isEnabledByApproval(m *store.Machine, r *store.BootRecord) bool {
	hasBootedFromIt := r.MAC == m.Registration.AnnouncedMAC && r.Address != ""
	isOfOtherMachine := r.ServerUUID != "" && r.ServerUUID != m.UUID
	return r.State == api.BootDecommissioned && hasBootedFromIt && !isOfOtherMachine
}

// enableBootNIC makes sure that a machine whose setup has just been approved is served at its next boot.
func enableBootNIC(t *store.Tx, m *store.Machine) error {
	i := slices.IndexFunc(m.BootRecords, func(r *store.BootRecord) bool { return isEnabledByApproval(m, r) })
	if i < 0 {
		return nil
	}
	c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
	if _, err := c.Transition(lifecycle.Reactivate, lifecycle.Facts{}); err != nil {
		return err
	}
	if err := c.Enroll(); err != nil {
		return err
	}
	return c.Save(lifecycle.Enroll, db.Detail{"state": c.Record.State, "address": c.Record.Address})
}

// enrollNewNICs enrolls new NICs of a machine that is already set up, with the same image
// as its other NICs. Nothing else would enroll them, because setup does not run again.
// It skips a NIC that has no boot record, or whose MAC address is known to be used by many machines.
func enrollNewNICs(t *store.Tx, uuid string, macs []string) error {
	shared, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	m, err := t.LoadMachine(uuid, macs...)
	if err != nil {
		return err
	}
	image := bootImage(m)
	for _, mac := range macs {
		i := m.BootRecordIndex(mac)
		c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
		if _, isShared := shared.MAC(mac); isShared || c.Record.StoredState == lifecycle.Unseen {
			continue
		}
		if _, err := c.Transition(lifecycle.JoinNIC, lifecycle.Facts{}); err != nil {
			return err
		}
		if !c.Changed {
			continue
		}
		c.Record.AssignedImage = image
		c.Record.ClearNote()
		detail := db.Detail{"state": c.Record.State, "address": c.Record.Address, "server_uuid": uuid, "assigned_pi": image}
		if err := c.Save(lifecycle.JoinNIC, detail); err != nil {
			return err
		}
	}
	return nil
}

// findNICOwner checks the NICs that the registered machine m reports for the first time. If another
// registered machine owns some of them, it returns that machine, those NICs and a description of the
// conflict. Otherwise the result owner is nil. The argument except lists the UUIDs of machines to ignore.
func findNICOwner(
	t *store.Tx, m *store.Machine, shared *inventory.Shared, info store.Sysinfo, except ...string,
) (owner *store.Machine, macs []string, verdict inventory.Verdict, err error) {
	isKnown := func(mac string) bool { return slices.Contains(m.Registration.MACs, mac) }
	newMACs := slices.DeleteFunc(shared.Evidence(info.Facts).MACs, isKnown)
	owner, verdict, err = findConflict(t, m.UUID, shared, inventory.Evidence{UUID: m.UUID, MACs: newMACs}, except...)
	if err != nil {
		return nil, nil, verdict, err
	}
	if owner == nil {
		return nil, nil, verdict, nil
	}
	macs = slices.DeleteFunc(newMACs, func(mac string) bool { return !slices.Contains(owner.Registration.MACs, mac) })
	verdict.Case = inventory.NICTwice
	verdict.Reason = fmt.Sprintf("NIC %s belongs to machine %s, but registered machine %s also reports it; "+
		"the NIC or dongle was moved, or two machines share a MAC address", macs[0], owner.UUID, m.UUID)
	verdict.Reason += inventory.SharedMACAdvice(macs[0])
	return owner, macs, verdict, nil
}

// withholdForeignNICs removes NICs owned by other machines from a machine's report, until an
// operator decides who owns them. It returns a description of the first conflict that it found, or the
// zero value if there was none.
func withholdForeignNICs(t *store.Tx, m *store.Machine, shared *inventory.Shared, info *store.Sysinfo) (anomaly inventory.Verdict, err error) {
	for { // each round removes the NICs of one other machine
		owner, macs, verdict, err := findNICOwner(t, m, shared, *info)
		if err != nil {
			return anomaly, err
		}
		if owner == nil {
			return anomaly, nil
		}
		if anomaly.Case == "" {
			anomaly = verdict
		}
		isForeign := func(mac string) bool { return slices.Contains(macs, mac) }
		info.Facts.MACs = slices.DeleteFunc(slices.Clone(info.Facts.MACs), isForeign)
		if isForeign(info.Facts.AdminMAC) {
			info.Facts.AdminMAC = ""
		}
		m.BootRecords = slices.DeleteFunc(m.BootRecords, func(r *store.BootRecord) bool {
			return isForeign(r.MAC) && r.ServerUUID != m.UUID
		})
	}
}

// recordAnomalies compares a machine's hardware report with its registration, after the machine has
// authenticated with its agent key. It records an identity anomaly if the key is used on different hardware,
// or if the machine reports another machine's NICs; those NICs are removed from the report. The machine is
// accepted in both cases, because its key is better evidence than its hardware identifiers.
func recordAnomalies(t *store.Tx, m *store.Machine, info *store.Sysinfo) error {
	if len(info.Redacted) == 0 {
		return nil // the machine sent no hardware report
	}
	shared, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	// A changed serial number is not adopted. It is kept aside until an admin accepts it.
	m.Registration.WithholdSerial(&info.Facts)
	known, reported := shared.EvidenceOf(m.Registration.Registration), shared.Evidence(info.Facts)
	// The machine has proved that it holds the registered key, so only the hardware can differ.
	known.Key, reported.Key = m.Registration.BoundKeyID, m.Registration.BoundKeyID
	anomaly, err := withholdForeignNICs(t, m, shared, info)
	if err != nil {
		return err
	}
	if v := inventory.Judge(known, reported); v.Outcome == inventory.SameKeyNewHardware {
		anomaly = v
	}
	if err := t.RecordIdentityAnomaly(m.UUID, anomaly, info.Facts); err != nil {
		return err
	}
	return recordPendingSerial(t, m.Registration)
}

// findDuplicateNICOwner uses a registered machine's latest sysinfo to find the other
// machine whose NICs it reports, and those NICs. It returns an empty machine if the
// other one no longer exists.
func findDuplicateNICOwner(t *store.Tx, hw *api.Machine, shared *inventory.Shared) (*store.Machine, []string, error) {
	empty := &store.Machine{Registration: &store.Registration{}}
	var document string
	found, err := t.Get(store.SysinfoQuery, []any{hw.ServerUUID}, &document)
	if err != nil {
		return empty, nil, err
	}
	if !found {
		return empty, nil, nil
	}
	f, err := inventory.Parse([]byte(document))
	if err != nil {
		return empty, nil, err
	}
	m, err := t.LoadMachine(hw.ServerUUID)
	if err != nil {
		return empty, nil, err
	}
	owner, macs, _, err := findNICOwner(t, m, shared, store.Sysinfo{Facts: f})
	return cmp.Or(owner, empty), macs, err
}

// bootImage returns the image that the machine boots: that of its enrolled boot records,
// which an operator may have changed, or else the image that was assigned to it at setup.
func bootImage(m *store.Machine) *api.ImageRef {
	for _, r := range m.BootRecords {
		if r.State == api.Enrolled && r.ServerUUID == m.UUID && r.AssignedImage != nil {
			return r.AssignedImage
		}
	}
	return m.Registration.AssignedImage
}
