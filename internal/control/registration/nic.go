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

// assignUUIDToNICs assigns a UUID to a conflicting machine's NICs: the boot NIC, and every
// other NIC that has been seen and does not belong to another machine.
func assignUUIDToNICs(t *store.Tx, n *api.Machine, uuid, reason string) error {
	for _, mac := range machineMACs(n) {
		r, err := store.FindBootRecord(t, mac)
		if err != nil {
			return err
		}
		foreign := r.ServerUUID != "" && r.ServerUUID != uuid
		if r.StoredState == lifecycle.Unseen && mac != n.BootMAC || foreign && mac != n.BootMAC || r.AssignedUUID == uuid {
			continue
		}
		if foreign && r.State == api.Enrolled {
			return api.Problemf(api.CodeConflict, "NIC %s boots machine %s; first run muster boot disable %s and muster boot enable %s", mac, r.ServerUUID, mac, mac)
		}
		if r.StoredState == lifecycle.Unseen {
			next, err := r.Transition(lifecycle.SetRecord, lifecycle.Facts{})
			if err != nil {
				return err
			}
			r.ApplyState(next, "", nil)
		}
		r.Touched, r.Conflict, r.SeenUUID = true, nil, cmp.Or(n.UUID, r.SeenUUID)
		if err := assignUUID(t, r, uuid, reason); err != nil {
			return err
		}
	}
	return nil
}

// machineMACs returns the MAC addresses that a machine reported, including its boot NIC.
func machineMACs(n *api.Machine) []string {
	if n.BootMAC == "" || slices.Contains(n.MACs, n.BootMAC) {
		return n.MACs
	}
	return append(slices.Clone(n.MACs), n.BootMAC)
}

// moveNIC removes a conflicting machine's NICs from the registered machine that owned
// them.
func moveNIC(t *store.Tx, n *api.Machine, otherUUID string) error {
	n.Reason = "it now owns its NICs and will be admitted at its next announcement"
	return detachNICs(t, n, otherUUID)
}

// moveNICsToRegistered transfers NICs from another machine to the registered machine that now
// reports them.
func moveNICsToRegistered(t *store.Tx, n *api.Machine, otherUUID string, macs []string) error {
	n.MACs = macs
	if err := detachNICs(t, n, otherUUID); err != nil {
		return err
	}
	m, err := t.LoadMachine(n.ServerUUID, macs...)
	if err != nil {
		return err
	}
	for _, mac := range macs {
		m.Registration.AddMAC(mac)
	}
	if m.Registration.Seq, err = t.Audit("evidence", store.RegistrationSubject(m.UUID), db.Detail{"macs": m.Registration.MACs, "from": otherUUID}); err != nil {
		return err
	}
	n.MACs, n.Reason = m.Registration.MACs, "it now owns the NIC"
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	return enrollNewNICs(t, m.UUID, macs)
}

// detachNICs removes the NICs that n reports from their previous owner. Their boot
// records are reset and keep their addresses.
func detachNICs(t *store.Tx, n *api.Machine, otherUUID string) error {
	m, err := t.LoadMachine(otherUUID, n.MACs...)
	if err != nil {
		return err
	}
	var moved []string
	for _, mac := range n.MACs {
		if !slices.Contains(m.Registration.MACs, mac) && (m.BootRecordIndex(mac) < 0 || m.BootRecords[m.BootRecordIndex(mac)].ServerUUID != m.UUID) {
			continue
		}
		moved = append(moved, mac)
		m.Registration.MACs = slices.DeleteFunc(slices.Clone(m.Registration.MACs), func(s string) bool { return s == mac })
	}
	if len(moved) == 0 {
		return nil
	}
	seq, err := t.Audit(string(lifecycle.MoveNIC), store.RegistrationSubject(m.UUID), db.Detail{"macs": moved, "to": n.UUID})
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

// resetBootRecord resets a bound boot record to discovered by decommissioning and
// reactivating it.
func resetBootRecord(t *store.Tx, mac, otherUUID string) error {
	m, i, err := netboot.LoadMachineByMAC(t, mac)
	if err != nil {
		return err
	}
	c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
	if c.Record.StoredState == lifecycle.Unseen || c.Record.ServerUUID != otherUUID && c.Record.AssignedUUID != otherUUID {
		return nil
	}
	c.Record.AssignedUUID, c.Changed = "", true
	if c.Record.ServerUUID == otherUUID {
		for _, e := range []api.Event{lifecycle.Decommission, lifecycle.Reactivate} {
			if _, err := c.Transition(e, lifecycle.Facts{}); err != nil {
				return err
			}
		}
	}
	return c.Save(lifecycle.MoveNIC, db.Detail{"state": c.Record.State, "address": c.Record.Address, "from": otherUUID})
}

// enrollNewNICs enrolls new NICs of a machine that is already set up, with the same image
// as its other NICs. Nothing else would enroll them, because setup does not run again.
// NICs marked as shared are skipped.
func enrollNewNICs(t *store.Tx, uuid string, macs []string) error {
	sh, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	m, err := t.LoadMachine(uuid, macs...)
	if err != nil {
		return err
	}
	image := bootImage(m)
	for _, mac := range macs {
		c := &netboot.BootRecordChange{Tx: t, Machine: m, Index: m.BootRecordIndex(mac), Record: m.BootRecords[m.BootRecordIndex(mac)]}
		if _, ok := sh.MAC(mac); ok || c.Record.StoredState == lifecycle.Unseen {
			continue
		}
		if _, err := c.Transition(lifecycle.JoinNIC, lifecycle.Facts{}); err != nil {
			return err
		}
		if !c.Changed {
			continue
		}
		c.Record.AssignedImage, c.Record.Note = image, ""
		if err := c.Save(lifecycle.JoinNIC, db.Detail{"state": c.Record.State, "address": c.Record.Address, "server_uuid": uuid, "assigned_pi": image}); err != nil {
			return err
		}
	}
	return nil
}

// findNICOwner returns the registered machine that owns a NIC which m reports for the first
// time, along with the affected NICs. It returns nil if there is none.
func findNICOwner(t *store.Tx, m *store.Machine, sh *inventory.Shared, info store.Sysinfo, except ...string) (*store.Machine, []string, inventory.Verdict, error) {
	newMACs := slices.DeleteFunc(sh.Evidence(info.Facts).MACs, func(mac string) bool { return slices.Contains(m.Registration.MACs, mac) })
	h, v, err := findConflict(t, m.UUID, sh, inventory.Evidence{UUID: m.UUID, MACs: newMACs}, except...)
	if err != nil || h == nil {
		return nil, nil, v, err
	}
	macs := slices.DeleteFunc(newMACs, func(mac string) bool { return !slices.Contains(h.Registration.MACs, mac) })
	v.Case, v.Reason = inventory.NICTwice, fmt.Sprintf("NIC %s belongs to machine %s, but registered machine %s also reports it; the NIC or dongle was moved, or two machines share a MAC address",
		macs[0], h.UUID, m.UUID)+inventory.SharedMACAdvice(macs[0])
	return h, macs, v, nil
}

// withholdForeignNICs removes NICs owned by other machines from a machine's report, until an
// operator decides who owns them. It returns the resulting anomaly.
func withholdForeignNICs(t *store.Tx, m *store.Machine, sh *inventory.Shared, info *store.Sysinfo) (anomaly inventory.Verdict, err error) {
	for {
		h, macs, v, err := findNICOwner(t, m, sh, *info)
		if err != nil || h == nil {
			return anomaly, err
		}
		if anomaly.Case == "" {
			anomaly = v
		}
		isForeign := func(mac string) bool { return slices.Contains(macs, mac) }
		info.Facts.MACs = slices.DeleteFunc(slices.Clone(info.Facts.MACs), isForeign)
		if isForeign(info.Facts.AdminMAC) {
			info.Facts.AdminMAC = ""
		}
		m.BootRecords = slices.DeleteFunc(m.BootRecords, func(r *store.BootRecord) bool { return isForeign(r.MAC) && r.ServerUUID != m.UUID })
	}
}

// recordAnomalies records identity anomalies of a machine that authenticated with its
// agent key: the key is used on different hardware (the key outranks hardware
// identifiers, so the machine is still accepted), or the machine reports another
// machine's NICs.
func recordAnomalies(t *store.Tx, m *store.Machine, info *store.Sysinfo) error {
	if len(info.Redacted) == 0 {
		return nil
	}
	sh, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	m.Registration.WithholdSerial(&info.Facts)
	known, now := sh.EvidenceOf(m.Registration.Registration), sh.Evidence(info.Facts)
	known.Key, now.Key = m.Registration.BoundKeyID, m.Registration.BoundKeyID
	anomaly, err := withholdForeignNICs(t, m, sh, info)
	if err != nil {
		return err
	}
	if v := inventory.Judge(known, now); v.Outcome == inventory.SameKeyNewHardware {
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
func findDuplicateNICOwner(t *store.Tx, n *api.Machine, sh *inventory.Shared) (*store.Machine, []string, error) {
	empty := &store.Machine{Registration: &store.Registration{}}
	var document string
	found, err := t.Get(store.SysinfoQuery, []any{n.ServerUUID}, &document)
	if err != nil || !found {
		return empty, nil, err
	}
	f, err := inventory.Parse([]byte(document))
	if err != nil {
		return empty, nil, err
	}
	m, err := t.LoadMachine(n.ServerUUID)
	if err != nil {
		return empty, nil, err
	}
	h, macs, _, err := findNICOwner(t, m, sh, store.Sysinfo{Facts: f})
	if h == nil {
		h = empty
	}
	return h, macs, err
}

// bootImage returns the image that the machine boots: that of its enrolled boot records,
// which an operator may have changed, or else the one pinned at setup.
func bootImage(m *store.Machine) *api.ImageRef {
	for _, r := range m.BootRecords {
		if r.State == api.Enrolled && r.ServerUUID == m.UUID && r.AssignedImage != nil {
			return r.AssignedImage
		}
	}
	return m.Registration.AssignedImage
}
