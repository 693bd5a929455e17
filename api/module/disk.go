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

// A DiskUse is what a placement does with one of its disks. It follows from the module's resources.
type DiskUse struct {
	MiB int64 // the space that it requests
	// Mount is the file system and mount point that it declares for the disk, or "".
	Mount string
	// Whole means that it claims the whole disk: it uses the raw device, or mounts it at a path that
	// no other placement knows.
	Whole bool
}

// DiskUse returns what a placement of m, which may be nil, does with a disk.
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
		k := m.Resources[i].Disk
		if k == nil || !strings.Contains(k.Identity, variable) {
			continue
		}
		path, _ := fillText(k.Path, m.sampleValues(m.Name+"-1", "1"), false) // validated by Parse
		use.Mount = k.Filesystem + " at " + path
		use.Whole = k.Filesystem == resource.BlueStore || strings.Contains(k.Path, "placement.")
	}
	return use
}

// Excludes reports whether two placements cannot have the same disk. A disk has one file system, and
// the agent mounts it in one place.
func (u DiskUse) Excludes(other DiskUse) bool {
	bothMount := u.Mount != "" && other.Mount != ""
	return u.Whole || other.Whole || bothMount && u.Mount != other.Mount
}
