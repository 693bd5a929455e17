package module

import (
	"slices"
	"strconv"

	"muster.internal/api/resource"
)

// Guest returns the module's virtual machine with its variables unfilled, or nil. m may be nil.
func (m *Module) Guest() *resource.VM {
	// A valid module with a virtual machine always sets "moves: live". The planner calls Guest for
	// every placement, so this cheap test comes before the search through the resources.
	if m == nil || m.Moves != Live {
		return nil
	}
	for i := range m.Resources {
		if v := m.Resources[i].VM; v != nil {
			return v
		}
	}
	return nil
}

// Demand returns the capacity that a placement of m occupies on its node. For CPU, memory and disk
// space, that is the amount that m requests or that m's virtual machine needs, whichever is greater.
func (m *Module) Demand() Capacity {
	demand, guest := m.Requests, m.Guest()
	if guest == nil {
		return demand
	}
	demand.CPUMillis = max(demand.CPUMillis, 1000*int64(guest.CPUs))
	demand.MemoryMiB = max(demand.MemoryMiB, guest.MemoryMiB)
	if demand.DurableMiB == 0 { // without a durable disk, the guest's local disks count against the node's pool
		demand.DiskMiB = max(demand.DiskMiB, localDiskMiB(guest))
	}
	return demand
}

// localDiskMiB returns the total size of the disks of v that are not on Ceph.
func localDiskMiB(v *resource.VM) (sum int64) {
	for _, d := range v.Disks {
		if d.Ceph == nil {
			sum += d.SizeMiB
		}
	}
	return sum
}

// GuestOf returns the virtual machine of the replica with the given number, without the fields that
// may differ from node to node. It returns an error if one of the remaining fields uses a variable
// other than placement.module, placement.name and placement.number. m must have a guest.
func (m *Module) GuestOf(number int) (*resource.VM, error) {
	v := m.Guest().Clone()
	v.Bridge, v.Directory, v.RestartOn = "", "", nil
	for i := range v.Disks {
		v.Disks[i].URL, v.Disks[i].SHA256 = "", ""
	}
	values := map[string]string{
		"placement.module": m.Name,
		"placement.name":   m.Name + "-" + strconv.Itoa(number),
		"placement.number": strconv.Itoa(number),
	}
	filled, err := Fill([]resource.Resource{{VM: v}}, func(name string) (string, bool) {
		value, found := values[name]
		return value, found
	})
	if err != nil {
		return nil, err
	}
	return filled[0].VM, nil
}

func (m *Module) checkGuest(report reportFunc) {
	guests := 0
	for _, r := range slices.Concat(m.ResourceLists()...) {
		if r.VM != nil {
			guests++
		}
	}
	switch v := m.Guest(); {
	case guests == 0:
	case guests > 1:
		report("resources", "a module can have only one vm; use more replicas, or another module")
	case v == nil:
		report("moves", "a module with a vm must have replicas and moves: live; declare a guest that never moves with muster machine config set")
	case m.HandOver != nil:
		report("hand_over", "is not allowed with a vm, which muster migrates itself")
	case slices.ContainsFunc(m.Resources, mountsData):
		report("resources", "a migration would leave a container's writable mount behind; mark it disposable or read_only, or use another module")
	case m.Confirm != "":
		report("confirm", "is not allowed with a vm, because a node cannot revert a migration")
	case v.ID != "" || v.ExistingDisks || v.Migration != nil:
		report("resources", "vm: id, existing_disks and migration are set by the control plane")
	case m.Requests.TransientMiB > 0:
		report("asks.transient_mib", "is not allowed with a vm; use durable_mib")
	case m.Requests.DurableMiB > 0 && m.Requests.DurableMiB < localDiskMiB(v):
		report("asks.durable_mib", "must be at least %d, the size of the vm's local disks", localDiskMiB(v))
	default:
		m.checkGuestIdentity(report)
	}
}

// checkGuestIdentity verifies that a guest keeps its definition when it migrates, and that two
// replicas do not get the same name, MAC address or Ceph image.
func (m *Module) checkGuestIdentity(report reportFunc) {
	first, err := m.GuestOf(1)
	if err != nil {
		report("resources", "%v: a guest must be the same on every node, "+
			"so only its bridge, directory, url and sha256 can use variables "+
			"other than placement.name, placement.number and placement.module", err)
		return
	}
	second, _ := m.GuestOf(2) // cannot fail: it fills the same variables as for replica 1
	shared := ""
	for i, d := range first.Disks {
		if isSameCephImage(d.Ceph, second.Disks[i].Ceph) {
			shared = "Ceph image " + d.Ceph.Image
		}
	}
	if first.Name == second.Name {
		shared = "name " + first.Name
	} else if first.MAC != "" && first.MAC == second.MAC {
		shared = "MAC address " + first.MAC
	}
	if shared != "" && m.Place.Replicas > 1 {
		report("place.replicas", "all guests would have the %s; include {{ placement.name }} or {{ placement.number }} in it", shared)
	}
}

// isSameCephImage reports whether a and b name the same image. It is false if either is nil.
func isSameCephImage(a, b *resource.CephDisk) bool {
	if a == nil || b == nil {
		return false
	}
	return a.Pool == b.Pool && a.Image == b.Image
}

// GuestChange compares m with an older version of the same module. It describes a change that
// would cost the module's virtual machine its identity or its data, such as "removes a disk", or
// returns "" if there is none. Both versions must declare a virtual machine.
func (m *Module) GuestChange(old *Module) string {
	before, err := old.GuestOf(1)
	if err != nil {
		return "" // Validate reports the error
	}
	after, err := m.GuestOf(1)
	if err != nil {
		return "" // Validate reports the error
	}
	switch {
	case before.Name != after.Name:
		return "renames the guest"
	case m.Guest().Directory != old.Guest().Directory:
		return "changes the guest's directory"
	case len(after.Disks) < len(before.Disks):
		return "removes a disk"
	}
	for i, oldDisk := range before.Disks {
		newDisk := after.Disks[i]
		staysLocal := oldDisk.Ceph == nil && newDisk.Ceph == nil
		switch {
		case newDisk.Name != oldDisk.Name:
			return "renames or reorders disk " + oldDisk.Name
		case !staysLocal && !isSameCephImage(oldDisk.Ceph, newDisk.Ceph):
			return "stores disk " + oldDisk.Name + " elsewhere"
		case newDisk.SizeMiB < oldDisk.SizeMiB:
			return "shrinks disk " + oldDisk.Name
		}
	}
	if after.HasLocalDisks() != before.HasLocalDisks() {
		return "adds a local disk to a guest on Ceph"
	}
	return ""
}
