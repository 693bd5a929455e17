package resource

import (
	"slices"
	"strings"
)

// KindDisk is the kind of a DataDisk.
const KindDisk Kind = "disk"

// StoreDisk is the Store.Type of a DataDisk. The Store.Name is the disk's ID.
const StoreDisk = "disk"

// BlueStore is the DataDisk.Filesystem of a disk that a Ceph OSD uses as a raw device. The agent
// only labels the disk with DataDisk.ID, and provides the device as the file "block" in DataDisk.Path.
const BlueStore = "bluestore"

var filesystems = []string{"xfs", "ext4", "btrfs", BlueStore}

// A DataDisk is a whole disk with one mounted file system whose UUID is the disk's ID.
// The agent formats blank disks only, and never writes to a disk with other contents.
type DataDisk struct {
	ID string `json:"id"` // a UUID
	// Identity locates the disk: "wwn" or "serial", followed by that value from the inventory.
	Identity   string `json:"identity"`
	Path       string `json:"path"` // mount point
	Filesystem string `json:"filesystem"`
	// Encrypted puts the file system in a LUKS2 volume whose key comes from the node's trust
	// quorum, a group of nodes that each hold a share of a secret. The field cannot be changed once
	// the disk is formatted.
	Encrypted bool `json:"encrypted,omitempty"`
	// Disposable tells the planner that a module can do without the disk's contents.
	Disposable bool `json:"disposable,omitempty"`
}

func (*DataDisk) traits() traits {
	return traits{
		kind: KindDisk, class: classMount, keyField: "path",
		// The file system's ID proves that muster formatted the disk. A disk that is no longer
		// declared is therefore unmounted even if the agent found it already mounted.
		removal:       removals{created: RemovalUnmount, adopted: RemovalUnmount, found: RemovalUnmount},
		whyNotAdopted: "disks cannot be adopted; a disk is recognized by its file system ID",
	}
}

func (k *DataDisk) key() string           { return k.Path }
func (k *DataDisk) cloneInto(r *Resource) { r.Disk = new(*k) }
func (*DataDisk) eachSecret(visitFunc)    {}
func (k *DataDisk) stores() []Store       { return []Store{{StoreDisk, k.ID, k.Disposable}} }

func (k *DataDisk) eachText(visit visitFunc) {
	visit("id", &k.ID)
	visit("identity", &k.Identity)
	visit("path", &k.Path)
}

func (k *DataDisk) desiredState(map[string]string) (State, error) {
	s := State{FieldType: string(KindDisk), FieldIdentity: k.Identity, FieldFilesystem: k.Filesystem, FieldID: k.ID}
	if k.Encrypted {
		s[FieldEncrypted], s[FieldUnlocked] = Yes, Yes
	}
	return s, nil
}

func (k *DataDisk) validate(_ scope, report reportFunc) {
	if !isUUID(k.ID) {
		report("id", "%q must be a lowercase UUID", k.ID)
	}
	checkIdentity(k.Identity, "identity", report)
	checkPath(k.Path, report)
	if !slices.Contains(filesystems, k.Filesystem) {
		report("filesystem", "must be one of %s, not %q", strings.Join(filesystems, ", "), k.Filesystem)
	}
}

// checkIdentity validates the identity of a disk, such as "serial S3Z9NB0K".
func checkIdentity(identity, field string, report reportFunc) {
	kind, value, _ := strings.Cut(identity, " ")
	isKnownKind := kind == "wwn" || kind == "serial"
	if !isKnownKind || value == "" || len(identity) > 300 {
		report(field, "%q must be \"wwn …\" or \"serial …\", as shown by muster machine inventory", identity)
	}
}
