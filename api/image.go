package api

import (
	"context"
	"io"
	"slices"
	"strings"
	"time"
)

// ImageService manages boot images and the blobs that they consist of. Digests have the form
// "sha256:" followed by 64 hex digits.
type ImageService interface {
	// Images returns one page of images, ordered by name. It includes replaced images, whose names
	// now belong to newer images.
	Images(ctx context.Context, f ImageFilter) (Page[Image], error)
	// Image returns the image with this name or manifest digest. The first 12 or more digits of a digest
	// are enough, here and wherever else an image is named.
	Image(ctx context.Context, ref string) (Image, error)
	// HasBlob reports whether a blob is already stored.
	HasBlob(ctx context.Context, digest string) (bool, error)
	// PutBlob stores the content of r, which must match digest and size (in bytes).
	PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error
	// AddImage stores a manifest, whose blobs must all be stored already. If another image has the
	// same name, AddImage returns CodeConflict, unless the last argument is true and both images
	// are of the same kind.
	AddImage(ctx context.Context, i Image, replace bool) (Image, error)
	// RemoveImage deletes every image with this name, or the one with this digest.
	RemoveImage(ctx context.Context, name string) error
}

// The operations of ImageService.
var (
	OpImages = &Operation{
		Route: "GET /v1/images", Actions: []Action{ActImageRead},
		ID: "list-images", Summary: "List images",
	}
	OpImage = &Operation{
		Route: "GET /v1/images/{ref}", Actions: []Action{ActImageRead, ActBooterFeed},
		ID: "get-image", Summary: "Get an image",
		Custom: true, Limits: Limits{Stores: storesNothing},
	}
	OpHasBlob = &Operation{
		Route: "HEAD /v1/blobs/{digest}", Actions: []Action{ActImageRead, ActBooterFeed},
		ID: "has-blob", Summary: "Check whether a blob exists",
		Custom: true, Limits: Limits{Stores: storesNothing},
	}
	OpPutBlob = &Operation{
		Route: "PUT /v1/blobs/{digest}", Actions: []Action{ActImageChange},
		ID: "put-blob", Summary: "Upload a blob",
		Custom: true, Consumes: BlobMediaType,
	}
	OpAddImage = &Operation{
		Route: "POST /v1/images", Actions: []Action{ActImageChange},
		ID: "add-image", Summary: "Add an image manifest; its blobs must be uploaded first",
		Status:  201,
		Params:  Params{"replace": `query:"replace" doc:"Take the name from the image that has it"`},
		Timeout: LongTimeout,
	}
	OpRemoveImage = &Operation{
		Route: "DELETE /v1/images/{ref}", Actions: []Action{ActBootContent}, DryRun: true,
		ID: "remove-image", Summary: "Remove an image by name or digest",
		Params:  Params{"name": `path:"ref" maxLength:"128"`},
		Timeout: LongTimeout,
	}
)

// An ImageRef refers to an image. It holds the image's name, and the digest that the name resolved
// to when the reference was made.
type ImageRef struct {
	Name   string `json:"name"`
	Digest string `json:"digest,omitempty"` // manifest digest, "sha256:…"
}

// String returns the reference as NAME@DIGEST, or "" for the zero value.
func (r ImageRef) String() string {
	if r == (ImageRef{}) {
		return ""
	}
	return r.Name + "@" + r.Digest
}

// ParseImageRef is the inverse of [ImageRef.String].
func ParseImageRef(s string) ImageRef {
	name, digest, _ := strings.Cut(s, "@")
	return ImageRef{Name: name, Digest: digest}
}

// An Image is the manifest of a boot image.
type Image struct {
	Name     string         `json:"name"`
	Digest   string         `json:"digest,omitempty"` // digest of the canonical JSON of the manifest
	Kind     ImageKind      `json:"kind"`
	Variants []ImageVariant `json:"variants"`
	Comment  string         `json:"comment,omitempty"`
	AddedAt  *time.Time     `json:"added_at,omitempty"`
	// Build is nil unless "muster image build" made the image.
	Build *ImageBuild `json:"build,omitempty"`
	// Replaced is set if a newer image has taken over Name. The replaced image can be selected only
	// by its digest.
	Replaced bool `json:"replaced,omitempty"`
}

// An ImageBuild holds the options of "muster image build", so that an image can be built again from
// current packages. It has no list of architectures, because Image.Variants gives them.
type ImageBuild struct {
	Release        string   `json:"release"`    // such as trixie
	OSVersion      string   `json:"os_version"` // the number of Release, such as 13
	Kernel         string   `json:"kernel"`
	ZFS            string   `json:"zfs"`
	Compress       string   `json:"compress"`
	InitrdOnly     bool     `json:"initrd_only,omitempty"`
	Mirror         string   `json:"mirror,omitempty"`
	SecurityMirror string   `json:"security_mirror,omitempty"`
	Modules        []string `json:"modules,omitempty"`
	Firmware       []string `json:"firmware,omitempty"`       // names of firmware packages
	LocalFirmware  []string `json:"local_firmware,omitempty"` // names of files, without their directories
	RootPackages   []string `json:"root_packages,omitempty"`
	Args           []string `json:"args,omitempty"`
	Steps          []string `json:"steps,omitempty"` // names of the operator's steps
}

// KernelPackage is the key of the kernel in ImageVariant.Packages. Debian's own name for the kernel
// package cannot serve, because it changes with the kernel's version.
const KernelPackage = "linux"

// ImageKind selects how an image is presented to the boot loader.
type ImageKind string

const (
	LinuxImage   ImageKind = "linux"
	SmartOSImage ImageKind = "smartos"
	// A CloudImage is a distribution's disk image. Setup writes it to a disk, from which the
	// machine then boots.
	CloudImage ImageKind = "cloud"
)

// An ImageVariant is an image's content for one architecture, named as in GOARCH
// ("amd64", "arm64").
type ImageVariant struct {
	Arch  string      `json:"arch"`
	Files []ImageFile `json:"files"`
	Args  []string    `json:"args,omitempty"` // kernel arguments for every boot
	// ZFS is the ZFS implementation in the image. It is nil if the manifest names none, as for
	// SmartOS.
	ZFS *ZFSImplementation `json:"zfs,omitempty"`
	// LocalBoot is set if the image can open a ZFS pool whose disks also have EFI partitions, as they
	// do on a node that can boot without a booter.
	LocalBoot bool `json:"local_boot,omitempty"`
	// Packages holds the versions of the Debian packages in the initrd and the root, by name.
	Packages map[string]string `json:"packages,omitempty"`
	// Disk is set only for a cloud image.
	Disk *DiskImage `json:"disk,omitempty"`
	// System describes the operating system in a cloud image. It is nil unless the image's file
	// systems were inspected when it was imported.
	System *ImageSystem `json:"system,omitempty"`
}

// VLANSupportArg is among the kernel arguments of an image whose initrd can use a tagged boot network.
// It is not a field of ImageVariant, because a booter of version 0.1.0 drops unknown fields before it
// verifies a manifest's digest, and would then refuse every new image.
const VLANSupportArg = "muster.supports_vlan=1"

// SupportsVLAN reports whether the variant can boot from a network that has a VLAN tag.
func (v *ImageVariant) SupportsVLAN() bool { return slices.Contains(v.Args, VLANSupportArg) }

// A DiskImage describes the uncompressed content of a cloud image, a raw disk with a GPT or an MBR.
type DiskImage struct {
	Size   int64  `json:"size"`   // bytes; a multiple of the sector size
	Digest string `json:"digest"` // "sha256:" and 64 hex digits
	// Firmware lists the kinds of firmware for which the image has a boot loader: bios, uefi or
	// both.
	Firmware []string `json:"firmware"`
	// EFIVolume is the serial number of the EFI system partition's file system, such as 1A2B-3C4D.
	EFIVolume string `json:"efi_volume,omitempty"`
	// SectorSize is the logical sector size that the target disk must have: 4096, or 0 for 512.
	SectorSize int `json:"sector_size,omitempty"`
	// Contents lists the image's partition table, file systems and volume groups, as a survey of a
	// disk would. It is empty if they are unknown. The list matters because the installed system
	// looks for these volumes by label or UUID on every disk of the machine.
	Contents []Content `json:"contents,omitempty"`
}

// An ImageSystem describes the operating system in a cloud image. Its texts come from the image,
// and are untrusted.
type ImageSystem struct {
	OS string `json:"os,omitempty"` // PRETTY_NAME from os-release
	// X86Level is the x86-64 microarchitecture level that the image's C library needs, from 1 to
	// MaxX86Level. It is 0 if that is unknown, and for other architectures.
	X86Level int64 `json:"x86_level,omitempty"`
	// MemoryMiB is the least usable memory in which the image's initramfs can start, or 0 if that is unknown.
	MemoryMiB int64 `json:"memory_mib,omitempty"`
	// Kernel is the newest kernel in the image. It is nil if the image's kernel modules were not
	// found.
	Kernel *ImageKernel `json:"kernel,omitempty"`
	// Obstacles lists the reasons why the agent could not be installed in this image, each with its
	// remedy. A setup refuses an image that has any obstacle.
	Obstacles []string `json:"obstacles,omitempty"`
	// NetworkDisabledBy is the file in the image, if any, that makes cloud-init ignore the network
	// configuration that muster supplies when it installs the image.
	NetworkDisabledBy string `json:"network_disabled_by,omitempty"`
	// Netplan is set if the image has netplan. cloud-init then passes the network configuration of
	// a setup to netplan unchanged.
	Netplan bool `json:"netplan,omitempty"`
	// Unchecked says which parts of the image could not be read when it was imported, and why.
	Unchecked []string `json:"unchecked,omitempty"`
}

// MaxImageNotes limits the entries in each of ImageSystem.Obstacles and ImageSystem.Unchecked, and
// MaxImageNoteLength limits the bytes of each entry.
const (
	MaxImageNotes      = 16
	MaxImageNoteLength = 400
)

// An ImageKernel lists a kernel's drivers, except those that no installation needs, such as sound
// drivers. A list can have thousands of entries, so each is one string of module names, separated
// by spaces. The names are written with underscores.
type ImageKernel struct {
	Release string `json:"release"`
	Modules string `json:"modules"` // the drivers, including those built into the kernel
	// Early has the modules that are built in or in the initramfs. It is empty if the initramfs
	// could not be read. It also has words that begin with a plus sign, such as +mdadm, and that
	// describe the initramfs.
	Early string `json:"early,omitempty"`
	// WithoutFirmware has the modules that cannot work, because the image lacks their firmware.
	WithoutFirmware string `json:"without_firmware,omitempty"`
	// Devices maps each Ethernet and storage driver to the PCI devices that modules.alias lists for
	// it. A device is written as 8086:1521, as 1af4:* for all devices of a vendor, as * for a whole
	// class, or as 9005:028f? if only some cards with that chip are listed.
	Devices map[string]string `json:"devices,omitempty"`
}

// These words in ImageKernel.Early tell whether an image can boot from a mirror. They have no field of
// their own, because a booter of version 0.1.0 rejects a manifest with a field that it does not know.
const (
	// Exactly one of these names the program that made the initramfs, unless version 0.1.0 imported the image.
	EarlyInitramfsTools = "+initramfs-tools"
	EarlyDracut         = "+dracut"
	EarlyOtherGenerator = "+other-generator"

	EarlyMdadm      = "+mdadm"      // the initramfs has mdadm
	EarlyAutoOff    = "+auto-off"   // its mdadm.conf forbids assembling an array that the file does not list
	EarlyRDAuto     = "+rd.auto"    // dracut is told to assemble every array
	EarlyRDMDOff    = "+rd.md-off"  // a kernel argument forbids that, or limits dracut to the arrays that it names
	EarlyDiskName   = "+disk-name"  // the root or a boot partition is found by a name such as /dev/sda1
	EarlyInitrdless = "+initrdless" // GRUB first tries to boot without the initramfs
)

// An ImageFile is one file of an image. Role is kernel, initrd or rootfs for Linux,
// unix, boot_archive or hash for SmartOS, and disk for a cloud image. Size is in bytes.
type ImageFile struct {
	Role   string `json:"role"`
	Digest string `json:"digest"` // "sha256:" and 64 hex digits
	Size   int64  `json:"size"`
}

// An ImageFilter selects images.
type ImageFilter struct {
	Paging
	Search string `query:"search" maxLength:"256" doc:"Text in the name, ignoring case"`
}
