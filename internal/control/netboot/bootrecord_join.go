package netboot

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// joinMachine lets a node boot from another of its NICs, such as the second member of a bond. The
// machine's approval covers the NIC, so the boot policy is not asked. It reports whether r changed.
func (a *Admission) joinMachine(r *store.BootRecord, v api.Sighting) (joined bool, err error) {
	if r.ServerUUID != "" || r.State != api.Discovered && r.State != api.Enrolling {
		return false, nil
	}
	uuid, err := a.machineForNIC(r.MAC)
	if err != nil || uuid == "" {
		return false, err
	}
	m, err := a.Tx.LoadMachine(uuid, r.MAC)
	if err != nil || m.Registration.State != api.Approved {
		return false, err
	}
	// The firmware's UUID must agree too. Otherwise a NIC that was moved to a new machine, or
	// one that a node merely claims to have, would make that machine boot as this node.
	i := slices.IndexFunc(m.BootRecords, func(o *store.BootRecord) bool {
		return o.ServerUUID == m.UUID && o.State == api.Enrolled && !o.Erase && r.SeenUUID != "" && (o.SeenUUID == r.SeenUUID || o.SeenUUID == api.SwapUUID(r.SeenUUID))
	})
	net := a.selectNetwork(v)
	if i < 0 || net == nil {
		return false, nil
	}
	first, next := m.BootRecords[i], *r
	if next.Address == "" {
		free, err := a.lowestFreeAddress(net)
		if err != nil || !free.IsValid() {
			return false, err
		}
		next.ReserveAddress(net, free)
	}
	c := &BootRecordChange{Tx: a.Tx, Machine: m, Index: m.BootRecordIndex(r.MAC), Record: &next}
	m.BootRecords[c.Index] = &next
	if _, err := c.Transition(lifecycle.JoinNIC, lifecycle.Facts{}); err != nil || next.State != api.Enrolled {
		return false, err
	}
	next.AssignedImage, next.KernelArgs, next.AssignedUUID, next.AwaitsUUID, next.Note = first.AssignedImage, first.KernelArgs, first.AssignedUUID, false, ""
	if next.Mode == api.NormalMode { // a node in rescue mode must not start its workloads through another NIC
		next.Mode, next.RescueUntil = first.Mode, first.RescueUntil
	}
	*r, a.reserved = next, nil // the reserved addresses are read again
	return true, nil
}
