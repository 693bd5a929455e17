package module

import (
	"slices"
	"strconv"

	"muster.internal/api/resource"
)

// Guest returns the module's virtual machine with its variables unfilled, or nil. m may be nil.
func (m *Module) Guest() *resource.VM {
	if m == nil || m.Moves != Live { // Validate requires it, and the planner asks for every placement
		return nil
	}
	for i := range m.Resources {
		if v := m.Resources[i].VM; v != nil {
			return v
		}
	}
	return nil
}

// Demand returns the capacity that a placement occupies: its requests, raised to the size of
// its guest.
func (m *Module) Demand() Capacity {
	c, v := m.Requests, m.Guest()
	if v == nil {
		return c
	}
	c.CPUMillis, c.MemoryMiB = max(c.CPUMillis, 1000*int64(v.CPUs)), max(c.MemoryMiB, v.MemoryMiB)
	if c.DurableMiB == 0 {
		c.DiskMiB = max(c.DiskMiB, localDiskMiB(v))
	}
	return c
}

func localDiskMiB(v *resource.VM) (sum int64) {
	for _, d := range v.Disks {
		if d.Ceph == nil {
			sum += d.SizeMiB
		}
	}
	return sum
}

// GuestOf returns the parts of a replica's guest that are the same on every node. The error
// names a variable that is not.
func (m *Module) GuestOf(number int) (*resource.VM, error) {
	v := m.Guest().Clone()
	v.Bridge, v.Directory, v.RestartOn = "", "", nil
	for i := range v.Disks {
		v.Disks[i].URL, v.Disks[i].SHA256 = "", ""
	}
	values := map[string]string{"placement.module": m.Name, "placement.name": m.Name + "-" + strconv.Itoa(number), "placement.number": strconv.Itoa(number)}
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

func (m *Module) checkGuestIdentity(report reportFunc) {
	first, err := m.GuestOf(1)
	if err != nil {
		report("resources", "%v: a guest must be the same on every node, so only its bridge, directory, url and sha256 can use variables other than placement.name, placement.number and placement.module", err)
		return
	}
	second, _ := m.GuestOf(2)
	shared := ""
	for i, d := range first.Disks {
		if o := second.Disks[i].Ceph; d.Ceph != nil && o.Pool == d.Ceph.Pool && o.Image == d.Ceph.Image {
			shared = "Ceph image " + o.Image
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

// GuestChange returns what in version m would cost the guests of version old their identity or
// their data, or "". Both must have a guest.
func (m *Module) GuestChange(old *Module) string {
	was, errOld := old.GuestOf(1)
	is, errNew := m.GuestOf(1)
	switch {
	case errOld != nil || errNew != nil: // Validate reports it
		return ""
	case was.Name != is.Name:
		return "renames the guest"
	case m.Guest().Directory != old.Guest().Directory:
		return "changes the guest's directory"
	case len(is.Disks) < len(was.Disks):
		return "removes a disk"
	}
	for i, d := range was.Disks {
		switch now := is.Disks[i]; {
		case now.Name != d.Name:
			return "renames or reorders disk " + d.Name
		case (now.Ceph == nil) != (d.Ceph == nil), d.Ceph != nil && (now.Ceph.Pool != d.Ceph.Pool || now.Ceph.Image != d.Ceph.Image):
			return "stores disk " + d.Name + " elsewhere"
		case now.SizeMiB < d.SizeMiB:
			return "shrinks disk " + d.Name
		}
	}
	if is.HasLocalDisks() != was.HasLocalDisks() {
		return "adds a local disk to a guest on Ceph"
	}
	return ""
}
