package api

import (
	"fmt"
	"slices"
)

// EFIPartitionSize is the size in bytes of the EFI partition on each disk of a pool that boots
// locally. The partition has room for two images, which it needs while a new image replaces the
// old.
const EFIPartitionSize = 512 << 20

// SupportsLocalBoot reports whether a node can boot the image from its own disks. For that, every
// variant of the image must be able to open a storage pool whose disks have EFI partitions.
func (i Image) SupportsLocalBoot() bool {
	return i.Kind == LinuxImage && !slices.ContainsFunc(i.Variants, func(v ImageVariant) bool { return !v.LocalBoot })
}

// LocalBoot describes what a node boots from its own disks when no booter answers.
type LocalBoot struct {
	// Image is the last image that the node booted and from which its agent then connected to the
	// control plane. It is zero until that image has been written to a disk.
	Image ImageRef `json:"image,omitzero"`
	// Ready is how many of the pool's disks can boot Image. Disks is how many disks the pool has.
	Ready int `json:"ready"`
	Disks int `json:"disks"`
	// Problem is why the agent could not update a disk or the firmware's boot order.
	Problem string `json:"problem,omitempty"`
}

// CanBoot reports whether at least one disk is bootable. b may be nil.
func (b *LocalBoot) CanBoot() bool { return b != nil && b.Ready > 0 && b.Image.Digest != "" }

// BootSources describes where a node that runs one of muster's images boots from. It
// returns "" for other nodes.
func (d NodeDetail) BootSources() string {
	switch b := d.LocalBoot; {
	case b.CanBoot():
		return fmt.Sprintf("network, then %d of %s (%s)", b.Ready, Count(b.Disks, "disk"), b.Image.Name)
	case b != nil:
		return "network only, until its EFI partitions are written"
	case d.Link != nil && d.Link.Image.Digest != "":
		return "network only"
	}
	return ""
}

// BootSources describes where the machine will boot from, or returns "" for a cloud image.
func (p *SetupPlan) BootSources() string {
	if p.Install != nil {
		return ""
	}
	if !p.LocalBoot {
		return "network only (booting from disk needs UEFI, btrfs and an image that supports it)"
	}
	return fmt.Sprintf("network, then an EFI partition of %d MiB on each disk", EFIPartitionSize>>20)
}
