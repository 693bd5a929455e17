package image

import "strings"

// kernelFlavors maps each kernel flavor to its package and the drivers to include.
// Drivers that are built in or unavailable are skipped.
var kernelFlavors = map[string]struct {
	meta    string // metapackage without the architecture
	drivers []string
}{
	"cloud": {"linux-image-cloud-", strings.Fields(virtualDrivers)},
	"generic": {"linux-image-", append(strings.Fields(virtualDrivers), strings.Fields(
		`sd_mod sr_mod ahci ata_piix megaraid_sas mpt3sas hpsa smartpqi aacraid
		e1000 e1000e igb igc ixgbe i40e ice bnxt_en bnx2x tg3 mlx4_en mlx5_core r8169 sfc qede atlantic
		hv_netvsc hv_storvsc xen_netfront xen_blkfront
		xhci_pci ehci_pci uhci_hcd usbhid hid_generic usb_storage`)...)},
}

// virtualDrivers lists the kernel modules for the devices of virtual machines.
const virtualDrivers = `virtio_pci virtio_net virtio_blk virtio_scsi virtio_rng virtio_console sd_mod ahci nvme
	vmxnet3 vmw_pvscsi`

// fileSystems lists the kernel modules for the file systems that setup and a node's
// disks need on any hardware.
var fileSystems = strings.Fields("fuse btrfs overlay ext4 vfat nls_ascii nls_cp437")

// openZFSModules lists the kernel modules of OpenZFS 2.1, in load order.
var openZFSModules = strings.Fields("spl znvpair zcommon icp zavl zunicode zzstd zlua zfs")
