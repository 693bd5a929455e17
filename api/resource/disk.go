package resource

import (
	"slices"
	"strings"
)

// A DataDisk is a whole disk with one mounted file system whose UUID is the disk's ID.
// The agent formats blank disks only, and never writes to a disk with other contents.
type DataDisk struct {
	ID string `json:"id"` // a UUID
	// Identity locates the disk: "wwn …" or "serial …", as in the inventory.
	Identity   string `json:"identity"`
	Path       string `json:"path"` // mount point
	Filesystem string `json:"filesystem"`
	// Encrypted puts the file system in a LUKS2 volume whose key comes from the node's trust
	// quorum. It cannot be changed once the disk is formatted.
	Encrypted bool `json:"encrypted,omitempty"`
	// Disposable is as in Mount.
	Disposable bool `json:"disposable,omitempty"`
}

func (k *DataDisk) validateFields(report reportFunc) {
	if !isUUID(k.ID) {
		report("id", "%q must be a lowercase UUID", k.ID)
	}
	checkIdentity(k.Identity, "identity", report)
	checkPath(k.Path, report)
	if !slices.Contains(filesystems, k.Filesystem) {
		report("filesystem", "must be one of %s, not %q", strings.Join(filesystems, ", "), k.Filesystem)
	}
}

// A PoolMember is a disk that replaces another in the machine's pool. The agent adds it
// only if it is blank, and leaves it in the pool when it is no longer declared.
type PoolMember struct {
	Identity string `json:"identity"` // as in DataDisk
	Replaces string `json:"instead_of"`
}

// A FormerMember is a disk to remove from the machine's pool. The agent removes it only
// if all data stays readable, and does not erase it. When it is no longer declared, the
// disk rejoins the pool if its slot still exists.
type FormerMember struct {
	Identity string `json:"identity"` // as in DataDisk
	// UnlessReplaced is the disk that this one was meant to replace. If the
	// replacement has completed, this disk stays.
	UnlessReplaced string `json:"unless_instead_of,omitempty"`
}

func checkIdentity(identity, field string, report reportFunc) {
	if kind, which, _ := strings.Cut(identity, " "); kind != "wwn" && kind != "serial" || which == "" || len(identity) > 300 {
		report(field, "%q must be \"wwn …\" or \"serial …\", as shown by muster inventory", identity)
	}
}
