package module

import (
	"strings"

	"muster.internal/api/resource"
)

// A DiskRole selects one of the two disks that a placement can request: durable or transient.
type DiskRole int

const (
	DurableDisk DiskRole = iota // also used if the module runs one placement per disk (each_disk)
	TransientDisk
)

// A DiskUse describes how a placement uses one of its disks, as derived from the module's resources.
type DiskUse struct {
	MiB int64 // the space that the placement requests
	// Mount is the file system and mount point that the module declares for the disk, such as
	// "xfs at /srv/data". It is empty if the module has no disk resource for it.
	Mount string
	// Whole means that the placement needs the disk to itself. It either uses the raw device, or
	// mounts the disk at a path that differs for each placement.
	Whole bool
}

// DiskUse returns how a placement of m, which may be nil, uses its durable or its transient disk.
func (m *Module) DiskUse(role DiskRole) (use DiskUse) {
	if m == nil {
		return use
	}
	// The disk resource for this role is the one whose identity uses the role's template variable.
	variable := "disk.identity"
	use.MiB = m.Requests.DurableMiB
	if role == TransientDisk {
		variable, use.MiB = "transient.identity", m.Requests.TransientMiB
	}
	for i := range m.Resources {
		disk := m.Resources[i].Disk
		if disk == nil || !strings.Contains(disk.Identity, variable) {
			continue
		}
		// Fill the path's variables with made-up values. Parse has checked the template, so this cannot fail.
		path, _ := fillText(disk.Path, m.sampleValues(m.Name+"-1", "1"), false)
		use.Mount = disk.Filesystem + " at " + path
		use.Whole = disk.Filesystem == resource.BlueStore || strings.Contains(disk.Path, "placement.")
	}
	return use
}

// Excludes reports whether two placements that use a disk as u and other cannot share that disk.
// They cannot if either needs the whole disk, or if they declare different mounts, because a disk
// has one file system and the agent mounts it in one place.
func (u DiskUse) Excludes(other DiskUse) bool {
	mountsDiffer := u.Mount != "" && other.Mount != "" && u.Mount != other.Mount
	return u.Whole || other.Whole || mountsDiffer
}
