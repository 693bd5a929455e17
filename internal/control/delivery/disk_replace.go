package delivery

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// finishDiskReplacements records the disk replacements that the agent's pool report shows as
// done.
func finishDiskReplacements(t *store.Tx, nodeID string, pool *inventory.Pool) error {
	if pool == nil {
		return nil
	}
	members, err := store.FindPoolMembers(t, nodeID)
	if err != nil {
		return err
	}
	for _, d := range members {
		if d.Replaces == "" || d.Policy == api.DiskPolicyExpunged {
			continue
		}
		old, err := store.FindDiskByID(t, d.Replaces)
		if err != nil {
			return err
		}
		if !pool.HasReplaced(d.Disk.Identity(), old.Disk.Identity()) {
			continue
		}
		if err := recordReplacement(t, d, old, pool.IsSynced(d.Disk.Identity())); err != nil {
			return err
		}
	}
	return nil
}

// recordReplacement records that disk d has replaced disk old in the pool. isSynced says whether the
// pool has finished copying data to d. Until it has, d stays marked as replacing the old disk, because
// the agent still has work to do.
func recordReplacement(t *store.Tx, d, old api.NodeDisk, isSynced bool) error {
	m, err := t.LoadMachineByNode(d.NodeID)
	if err != nil {
		return err
	}
	if store.IsWithdrawnReplacement(d) {
		if err := reinstateReplacement(t, m, d, old); err != nil {
			return err
		}
	}
	if isSynced {
		// Attribute the audit entry to whoever requested the replacement.
		cause, err := db.FindCause(t, "disk/"+old.ID, hardware.ActionReplaceDisk, "")
		if err != nil {
			return err
		}
		defer t.ActFor(cause)()
		seq, err := t.Audit(actionReplaced, "disk/"+old.ID, db.Detail{"node_id": d.NodeID, "server_uuid": m.UUID, "by": d.ID})
		if err != nil {
			return err
		}
		// Clear d.Replaces, which makes d an ordinary member of the pool.
		if _, err := t.Exec(hardware.SetPoolMemberQuery, d.ID, "", seq); err != nil {
			return err
		}
	}
	return t.RedeclarePool(m)
}

// reinstateReplacement undoes an operator's cancellation of a disk replacement that the pool had already
// carried out. It keeps the new disk d, and removes the old disk after all. If a third disk has since been
// chosen to replace the old one, that second replacement is canceled.
func reinstateReplacement(t *store.Tx, m *store.Machine, d, old api.NodeDisk) error {
	if err := hardware.WithdrawReplacement(t, m, old); err != nil {
		return err
	}
	seq, err := t.Audit(hardware.ActionReplaceDisk, "disk/"+old.ID, db.Detail{
		"node_id":     d.NodeID,
		"server_uuid": m.UUID,
		"serial":      old.Disk.Serial,
		"by":          d.ID,
		"by_serial":   d.Disk.Serial,
		"reason":      "the cancellation came too late: the pool had already replaced the disk",
	})
	if err != nil {
		return err
	}
	if _, err := t.Exec(hardware.SetDiskReplacedQuery, old.ID, d.ID, seq); err != nil {
		return err
	}
	if err := hardware.TransitionPoolMember(t, m, hardware.LiveDiskIndex(m, d.ID), lifecycle.KeepDisk); err != nil {
		return err
	}
	if i := hardware.LiveDiskIndex(m, old.ID); i >= 0 && old.Policy == api.DiskPolicyInService {
		return hardware.TransitionPoolMember(t, m, i, lifecycle.RemoveDisk)
	}
	return nil
}

const actionReplaced = "disk_replaced"
