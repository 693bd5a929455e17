package module

import (
	"strings"

	"muster.internal/api/resource"
)

// A DiskRole says which of a placement's two disks is meant.
type DiskRole int

const (
	DurableDisk DiskRole = iota // also the disk of an each_disk placement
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
		path, _ := fillText(disk.Path, m.sampleValues(m.Name+"-1", "1"), false) // validated by Parse
		use.Mount = disk.Filesystem + " at " + path
		use.Whole = disk.Filesystem == resource.BlueStore || strings.Contains(disk.Path, "placement.")
	}
	return use
}

// Excludes reports whether two placements cannot have the same disk. A disk has one file system, and
// the agent mounts it in one place.
func (u DiskUse) Excludes(other DiskUse) bool {
	mountsDiffer := u.Mount != "" && other.Mount != "" && u.Mount != other.Mount
	return u.Whole || other.Whole || mountsDiffer
}
