package store

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// withdrawn tells whether a disk was to take another's place, and shall not after all.
func withdrawn(d api.NodeDisk) bool {
	return d.Replaces != "" && d.Policy == api.DiskPolicyGracefulRemove
}

// takesPlace says that it is open whether a disk ends up in another's place, and what
// can be done meanwhile; empty: it is not.
func takesPlace(from source, d api.NodeDisk) string {
	switch {
	case d.Replaces == "":
		return ""
	case withdrawn(d):
		return "it was to take the place of disk " + diskTitleOf(from, d.Replaces) + ", and its host has not said yet whether that was taken back in time; wait for that (muster explain disk)"
	}
	return "it takes the place of disk " + diskTitleOf(from, d.Replaces) + ", which can be kept (muster disk keep) or be replaced by yet another (muster disk replace)"
}

// liveDisk is the place of a disk that is not decommissioned among its machine's, or -1.
func (m *machine) liveDisk(id string) int {
	return slices.IndexFunc(m.disks, func(k *disk) bool { return id != "" && k.id == id && k.state == api.DiskInService })
}

// takeBack withdraws the disk that was to take another's place, unless it is known to
// have taken it. What is known is minutes old, so the host has the last word.
func (t *tx) takeBack(m *machine, d api.NodeDisk) error {
	if m.liveDisk(d.ReplacedBy) < 0 {
		return nil
	}
	by, err := diskOf(t, d.ReplacedBy)
	if err != nil {
		return err
	}
	pool, unknown, err := findPool(t, d.NodeID)
	if err != nil {
		return err
	}
	link, err := findLink(t, d.NodeID)
	if err != nil {
		return err
	}
	if by.Replaces != d.ID || pool != nil && pool.TookPlace(by.Disk.Identity(), d.Disk.Identity()) {
		return api.Problemf(api.CodeConflict, "disk %s has taken the place of disk %s in its pool already: that cannot be taken back; replace %[1]s, if another is to be there", by.Title(), d.Title())
	}
	if why := cmp.Or(unknown, link.CancelReplaceBlocker()); why != "" {
		return api.Problemf(api.CodeConflict, "disk %s may have taken the place of disk %s already, so that is not taken back: of its pool: %s", by.Title(), d.Title(), why)
	}
	return t.withdraw(m, d)
}

// withdraw lets the disk that was to take another's place leave again.
func (t *tx) withdraw(m *machine, d api.NodeDisk) error {
	at := m.liveDisk(d.ReplacedBy)
	if at < 0 {
		return nil
	}
	seq, err := t.record(ActionReplaceOver, "disk/"+d.ID, detail{"node_id": d.NodeID, "server_uuid": m.uuid, "by": d.ReplacedBy})
	if err != nil {
		return err
	}
	if _, err := t.exec(setReplaced, d.ID, "", seq); err != nil {
		return err
	}
	return t.raiseMember(m, at, lifecycle.RemoveDisk)
}

// finishReplacing takes from what a host says of its pool which disks have taken the
// places of others.
func (t *tx) finishReplacing(nodeID string, pool *inventory.Pool) error {
	if pool == nil {
		return nil
	}
	members, err := findMembers(t, nodeID)
	if err != nil {
		return err
	}
	for _, d := range members {
		if d.Replaces == "" || d.Policy == api.DiskPolicyExpunged {
			continue
		}
		old, err := diskOf(t, d.Replaces)
		if err != nil {
			return err
		}
		if !pool.TookPlace(d.Disk.Identity(), old.Disk.Identity()) {
			continue
		}
		g, _ := pool.Find(d.Disk.Identity())
		if err := t.tookPlace(d, old, !g.Uneven); err != nil {
			return err
		}
	}
	return nil
}

// tookPlace notes that a disk is in the place of an old one. Until the pool is even,
// its host has work to do for it.
func (t *tx) tookPlace(d, old api.NodeDisk, even bool) error {
	m, err := t.onNode(d.NodeID)
	if err != nil {
		return err
	}
	if withdrawn(d) {
		if err := t.reinstate(m, d, old); err != nil {
			return err
		}
	}
	if even {
		seq, err := t.record(ActionReplaced, "disk/"+old.ID, detail{"node_id": d.NodeID, "server_uuid": m.uuid, "by": d.ID})
		if err != nil {
			return err
		}
		if _, err := t.exec(setMember, d.ID, "", seq); err != nil {
			return err
		}
	}
	return t.tellPool(m)
}

// reinstate keeps a disk that was withdrawn too late. The old one leaves after all, and
// so does one that was asked to take its place since.
func (t *tx) reinstate(m *machine, d, old api.NodeDisk) error {
	if err := t.withdraw(m, old); err != nil {
		return err
	}
	seq, err := t.record(ActionReplaceDisk, "disk/"+old.ID, detail{"node_id": d.NodeID, "server_uuid": m.uuid, "serial": old.Disk.Serial, "by": d.ID, "by_serial": d.Disk.Serial,
		"reason": "it was taken back too late: the pool had done it already"})
	if err != nil {
		return err
	}
	if _, err := t.exec(setReplaced, old.ID, d.ID, seq); err != nil {
		return err
	}
	if err := t.raiseMember(m, m.liveDisk(d.ID), lifecycle.KeepDisk); err != nil {
		return err
	}
	if at := m.liveDisk(old.ID); at >= 0 && old.Policy == api.DiskPolicyInService {
		return t.raiseMember(m, at, lifecycle.RemoveDisk)
	}
	return nil
}
