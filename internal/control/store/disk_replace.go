package store

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// IsWithdrawnReplacement reports whether d was to replace another disk but the replacement was
// canceled.
func IsWithdrawnReplacement(d api.NodeDisk) bool {
	return d.Replaces != "" && d.Policy == api.DiskPolicyGracefulRemove
}

// LiveDiskIndex returns the index of an in-service disk in the machine's disk list, or -1.
func (m *Machine) LiveDiskIndex(id string) int {
	return slices.IndexFunc(m.Disks, func(k *Disk) bool { return id != "" && k.ID == id && k.State == api.DiskInService })
}

// WithdrawReplacement cancels the replacement of d and starts removing the new disk.
func (t *Tx) WithdrawReplacement(m *Machine, d api.NodeDisk) error {
	at := m.LiveDiskIndex(d.ReplacedBy)
	if at < 0 {
		return nil
	}
	seq, err := t.Audit(ActionReplaceCanceled, "disk/"+d.ID, db.Detail{"node_id": d.NodeID, "server_uuid": m.UUID, "by": d.ReplacedBy})
	if err != nil {
		return err
	}
	if _, err := t.Exec(SetDiskReplacedQuery, d.ID, "", seq); err != nil {
		return err
	}
	return t.TransitionPoolMember(m, at, lifecycle.RemoveDisk)
}

// FinishDiskReplacements records the disk replacements that the agent's pool report shows as
// done.
func (t *Tx) FinishDiskReplacements(nodeID string, pool *inventory.Pool) error {
	if pool == nil {
		return nil
	}
	members, err := FindPoolMembers(t, nodeID)
	if err != nil {
		return err
	}
	for _, d := range members {
		if d.Replaces == "" || d.Policy == api.DiskPolicyExpunged {
			continue
		}
		old, err := FindDiskByID(t, d.Replaces)
		if err != nil {
			return err
		}
		if !pool.HasReplaced(d.Disk.Identity(), old.Disk.Identity()) {
			continue
		}
		if err := t.recordReplacement(d, old, pool.IsSynced(d.Disk.Identity())); err != nil {
			return err
		}
	}
	return nil
}

// recordReplacement records that d has replaced old in the pool. The replacement stays open
// until d has all its data, because the agent still has work to do.
func (t *Tx) recordReplacement(d, old api.NodeDisk, synced bool) error {
	m, err := t.LoadMachineByNode(d.NodeID)
	if err != nil {
		return err
	}
	if IsWithdrawnReplacement(d) {
		if err := t.reinstateReplacement(m, d, old); err != nil {
			return err
		}
	}
	if synced {
		seq, err := t.Audit(ActionReplaced, "disk/"+old.ID, db.Detail{"node_id": d.NodeID, "server_uuid": m.UUID, "by": d.ID})
		if err != nil {
			return err
		}
		if _, err := t.Exec(SetPoolMemberQuery, d.ID, "", seq); err != nil {
			return err
		}
	}
	return t.RedeclarePool(m)
}

// reinstateReplacement keeps a replacement disk whose cancellation came too late. The old disk is
// removed after all, as is any disk chosen to replace it since.
func (t *Tx) reinstateReplacement(m *Machine, d, old api.NodeDisk) error {
	if err := t.WithdrawReplacement(m, old); err != nil {
		return err
	}
	seq, err := t.Audit(ActionReplaceDisk, "disk/"+old.ID, db.Detail{"node_id": d.NodeID, "server_uuid": m.UUID, "serial": old.Disk.Serial, "by": d.ID, "by_serial": d.Disk.Serial,
		"reason": "the cancellation came too late: the pool had already replaced the disk"})
	if err != nil {
		return err
	}
	if _, err := t.Exec(SetDiskReplacedQuery, old.ID, d.ID, seq); err != nil {
		return err
	}
	if err := t.TransitionPoolMember(m, m.LiveDiskIndex(d.ID), lifecycle.KeepDisk); err != nil {
		return err
	}
	if at := m.LiveDiskIndex(old.ID); at >= 0 && old.Policy == api.DiskPolicyInService {
		return t.TransitionPoolMember(m, at, lifecycle.RemoveDisk)
	}
	return nil
}

var (
	SetDiskReplacedQuery = db.Define("disks/replaced", `UPDATE disks SET replaced_by = $2, seq = $3 WHERE disk_id = $1`)
	SetPoolMemberQuery   = db.Define("disks/member", `UPDATE disks SET member = true, replaces = $2, seq = $3 WHERE disk_id = $1`)
)

// Audit actions for starting, canceling and completing a disk replacement.
const (
	ActionReplaceDisk     = "replace_disk"
	ActionReplaceCanceled = "cancel_replace_disk"
	ActionReplaced        = "disk_replaced"
)

// TransitionPoolMember removes or keeps a disk of the storage pool, in cases where that
// is known not to lose data.
func (t *Tx) TransitionPoolMember(m *Machine, at int, e api.Event) error {
	old := m.State()
	next, err := lifecycle.Apply(old, e, at, lifecycle.Facts{PoolSpares: true})
	if err != nil || next.Equal(old) {
		return RefusalProblem(err, "disk "+m.Disks[at].ID)
	}
	k := m.Disks[at]
	seq, err := t.Audit(string(e), "disk/"+k.ID, db.Detail{"node_id": m.Node.ID, "server_uuid": m.UUID, "from": k.Policy, "to": next.Disks[at].Policy})
	if err != nil {
		return err
	}
	return t.PutDisks(m, next, seq)
}
