package store

import (
	"slices"

	"muster.internal/api"
)

// ReleaseEvidence removes the NICs and disks that the replacement hardware reports from
// the old machine's identifiers, so that the two do not conflict later. It returns the
// removed NICs.
func (m *Machine) ReleaseEvidence(info Sysinfo) (cards []string) {
	for _, mac := range info.Facts.MACs {
		if i := m.BootRecordIndex(mac); slices.Contains(m.Registration.MACs, mac) || i >= 0 && m.BootRecords[i].ServerUUID == m.UUID {
			cards = append(cards, mac)
		}
	}
	m.Registration.MACs = slices.DeleteFunc(slices.Clone(m.Registration.MACs), func(mac string) bool { return slices.Contains(cards, mac) })
	moved := DiskIdentities(info.Facts.Disks)
	m.Registration.Disks = slices.DeleteFunc(slices.Clone(m.Registration.Disks), func(d api.Disk) bool { return slices.Contains(moved, d.Identity()) })
	return cards
}

// ExplainTakeoverRefusal explains why a machine that is already a live node cannot take
// over another node with an enrollment token.
func (m *Machine) ExplainTakeoverRefusal(e EnrollmentToken, old *Machine, err error) error {
	if m.Node.ID == "" || m.Node.State == api.NodeDecommissioned {
		return err
	}
	p := api.Problemf(api.CodeConflict, "enrollment token %s is for node %s (machine %s), but this machine, %s, is already live node %s; decommission node %s first, or redeem a token for that node (muster token issue --as %s)",
		e.ID, old.Node.Title(), old.UUID, m.UUID, m.Node.Title(), m.Node.Title(), m.Node.ID)
	p.State = string(m.StoredState)
	return p
}
