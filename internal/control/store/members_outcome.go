package store

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// withdrawn reports whether d was to replace another disk but the replacement was
// canceled.
func withdrawn(d api.NodeDisk) bool {
	return d.Replaces != "" && d.Policy == api.DiskPolicyGracefulRemove
}

// takesPlace describes the unfinished replacement in which d is the new disk, and the
// operator's options. It returns "" if there is none.
func takesPlace(from source, d api.NodeDisk) string {
	switch {
	case d.Replaces == "":
		return ""
	case withdrawn(d):
		return "it was to replace disk " + diskTitleOf(from, d.Replaces) + ", and the agent has not confirmed the cancellation yet; wait for it (muster explain disk)"
	}
	return "it is replacing disk " + diskTitleOf(from, d.Replaces) + ", which you can keep (muster disk keep) or replace with a different disk (muster disk replace)"
}

// liveDisk returns the index of an in-service disk in the machine's disk list, or -1.
func (m *machine) liveDisk(id string) int {
	return slices.IndexFunc(m.disks, func(k *disk) bool { return id != "" && k.id == id && k.state == api.DiskInService })
}

// takeBack cancels the replacement of d, unless it is known to be complete. The pool
// report may be minutes old, so the agent makes the final decision.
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
		return api.Problemf(api.CodeConflict, "cannot cancel the replacement: disk %s has already replaced disk %s in its pool; to use a different disk, replace %[1]s", by.Title(), d.Title())
	}
	if why := cmp.Or(unknown, link.CancelReplaceBlocker()); why != "" {
		return api.Problemf(api.CodeConflict, "cannot cancel the replacement: disk %s may already have replaced disk %s, and its pool cannot be checked or changed: %s", by.Title(), d.Title(), why)
	}
	return t.withdraw(m, d)
}

// withdraw cancels the replacement of d and starts removing the new disk.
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

// finishReplacing records the disk replacements that the agent's pool report shows as
// done.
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

// tookPlace records that d has replaced old in the pool. The replacement stays open
// until the pool is balanced, because the agent still has work to do.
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

// reinstate keeps a replacement disk whose cancellation came too late. The old disk is
// removed after all, as is any disk chosen to replace it since.
func (t *tx) reinstate(m *machine, d, old api.NodeDisk) error {
	if err := t.withdraw(m, old); err != nil {
		return err
	}
	seq, err := t.record(ActionReplaceDisk, "disk/"+old.ID, detail{"node_id": d.NodeID, "server_uuid": m.uuid, "serial": old.Disk.Serial, "by": d.ID, "by_serial": d.Disk.Serial,
		"reason": "the cancellation came too late: the pool had already replaced the disk"})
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
