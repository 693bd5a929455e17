package inventory

import (
	"muster.internal/api"
	"muster.internal/api/resource"
)

// A Profile describes a machine's operating system and capabilities. Its schema is
// fixed, and a module can require of a machine only what its profile describes. An empty string in a
// field means that the machine lacks the feature.
type Profile struct {
	Arch             string `json:"arch"` // GOARCH value
	OS               string `json:"os"`   // ID from os-release
	OSVersion        string `json:"os_version,omitempty"`
	Kernel           string `json:"kernel,omitempty"`
	Firmware         string `json:"firmware"`                    // bios or uefi
	ServiceManager   string `json:"service_manager,omitempty"`   // systemd, muster-host, other
	PackageManager   string `json:"package_manager,omitempty"`   // apt, dnf, pacman, apk
	ContainerRuntime string `json:"container_runtime,omitempty"` // docker, podman
	Graphical        bool   `json:"graphical_session"`
	Virtualised      bool   `json:"virtualised"`
	Pools            string `json:"zfs,omitempty"` // openzfs, zfs-fuse
	// OSCodename is VERSION_CODENAME from os-release. Only the agent's templates use it.
	OSCodename string `json:"-"`
	// Hypervisor is nil unless libvirt answers and can run QEMU.
	Hypervisor *resource.Hypervisor `json:"hypervisor,omitempty"`
	// OverlayKey is the node's WireGuard public key. OverlayProof shows that the node has the private
	// key; see package overlaykey.
	OverlayKey   string `json:"overlay_key,omitempty"`
	OverlayProof string `json:"overlay_proof,omitempty"`
	// Pool is the machine's storage pool, or nil if it has none or cannot inspect it.
	Pool *Pool `json:"pool,omitempty"`
	// DiskScrubs holds the scrub status of each btrfs data disk, by mount point.
	DiskScrubs map[string]api.Scrub `json:"disk_scrubs,omitempty"`
	// LocalBoot is the state of the EFI partitions from which the machine can boot without the network.
	// It is nil if the disks of the storage pool have no such partitions.
	LocalBoot *api.LocalBoot `json:"local_boot,omitempty"`
	// Unresponsive names what the agent has stopped waiting for and still hangs, such as "the disk /dev/sda".
	Unresponsive []string `json:"unresponsive,omitempty"`
}

// MaxUnresponsive limits the length of Profile.Unresponsive.
const MaxUnresponsive = 8
