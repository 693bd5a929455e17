package erasure

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Technique is a variant of an erasure method, such as the crypto erase of NVMe Sanitize.
type Technique string

const (
	BlockErase     Technique = "block erase"
	CryptoErase    Technique = "crypto erase"
	DriveOverwrite Technique = "overwrite by the drive"
	UserDataErase  Technique = "user data erase"
	EnhancedErase  Technique = "enhanced erase"
	NormalErase    Technique = "normal erase"
	WriteZeros     Technique = "one pass of zeros"
)

// A Drive holds what a disk's drive reports about erasing.
type Drive struct {
	Disk api.Disk
	// Unknown says why the drive's erase capabilities could not be read, such as a missing tool.
	Unknown string
	// Supports lists the techniques of each method that the drive implements, best first.
	Supports map[api.ErasureMethod][]Technique
	// Siblings names the drive's other namespaces or logical units, attached or not.
	Siblings []string
	// FormatsAll is set if the NVMe Format command formats or erases every namespace of the drive,
	// not only the one that it is sent to.
	FormatsAll bool
	// Frozen, HasPassword and Locked are the state of ATA security.
	Frozen, HasPassword, Locked bool
	// SanitizeObstacle says why an ATA drive that supports SANITIZE would not start one.
	SanitizeObstacle string
	// HiddenBytes is the size of an ATA host protected area, and OverlayBytes is what a device
	// configuration overlay hides.
	HiddenBytes, OverlayBytes int64
	// UnallocatedBytes is the capacity of an NVMe drive that belongs to no namespace.
	UnallocatedBytes int64
	// Unchecked lists the hidden areas that the drive could not be checked for, such as "a host protected area".
	Unchecked []string
	// Rotates is set if the drive itself reports a rotation rate. The kernel's "rotational"
	// flag is not used, because the kernel sets it if the drive or its controller says nothing.
	Rotates bool
	// Physical is set if the device itself has reported something that only a physical drive has, such as
	// a list of defects. The standards do not require such a report. So without it, the certificate of
	// erasure gets a note, but the erasure is not downgraded from Purge to Clear.
	Physical bool
}

// A Plan is one way to erase a disk.
type Plan struct {
	Method    api.ErasureMethod   `json:"method"`
	Technique Technique           `json:"technique"`
	Category  api.ErasureCategory `json:"category"`
}

var methodsByTransport = map[string][]api.ErasureMethod{
	"NVMe": {api.ErasureNVMeSanitize, api.ErasureNVMeFormat},
	"ATA":  {api.ErasureATASanitize, api.ErasureATASecureErase},
	"SCSI": {api.ErasureSCSISanitize},
}

// MethodsFor returns the methods that can apply to a disk, best first. The drive may lack some.
func MethodsFor(d api.Disk) []api.ErasureMethod {
	return append(slices.Clone(methodsByTransport[d.Transport]), api.ErasureOverwrite)
}

// Choose returns the plans that are safe for a drive, best first, with a note for each better method
// that says why it could not be used. If the caller asks for a particular method, only that method is
// considered. If no plan is possible, Choose returns only a failure.
func Choose(d Drive, wanted api.ErasureMethod) (plans []Plan, notes []string, failure *api.ErasureFailure) {
	if d.Locked {
		return nil, nil, unsupported("the drive is locked with an ATA password",
			"unlock it with hdparm --security-unlock, or destroy the drive")
	}
	if d.Disk.Zoned {
		return nil, nil, unsupported("muster cannot verify the erasure of a host-managed zoned drive", "erase it with its vendor's tool")
	}
	methods := MethodsFor(d.Disk)
	if wanted != "" {
		if !slices.Contains(methods, wanted) {
			return nil, nil, unsupported(fmt.Sprintf("%s does not apply to a disk with the transport %q", wanted, d.Disk.Transport), anotherMethod)
		}
		methods = []api.ErasureMethod{wanted}
	}
	var nextStep string
	for _, m := range methods {
		if reason, next := d.obstacle(m); reason != "" {
			if len(plans) == 0 {
				notes = append(notes, fmt.Sprintf("%s was not used: %s", m, reason))
				nextStep = next
			}
			continue
		}
		techniques := d.Supports[m]
		if m == api.ErasureOverwrite {
			techniques = []Technique{WriteZeros}
		}
		for _, t := range techniques {
			plans = append(plans, Plan{m, t, d.category(m, t)})
		}
	}
	if len(plans) == 0 {
		return nil, nil, unsupported(strings.Join(notes, "; "), nextStep)
	}
	return plans, notes, nil
}

const anotherMethod = "erase the disk again without naming a method"

func unsupported(message, nextStep string) *api.ErasureFailure {
	return &api.ErasureFailure{Reason: api.ErasureReasonUnsupported, Message: message, NextStep: nextStep}
}

// obstacle says why a method cannot be used and what to do about it, or returns "".
func (d Drive) obstacle(m api.ErasureMethod) (reason, nextStep string) {
	switch {
	case m == api.ErasureOverwrite && d.HiddenBytes > 0:
		return fmt.Sprintf("it cannot reach the %d bytes of the host protected area", d.HiddenBytes),
			"remove the area with hdparm -N, reboot the machine, and erase the disk again"
	case m == api.ErasureOverwrite:
		return "", ""
	case d.Unknown != "":
		return d.Unknown, "correct that, or " + anotherMethod
	case len(d.Supports[m]) == 0:
		return "the drive does not support it", anotherMethod
	case len(d.Siblings) > 0 && (m != api.ErasureNVMeFormat || d.FormatsAll):
		return "it could also erase " + strings.Join(d.Siblings, ", "), anotherMethod
	case m == api.ErasureATASanitize && d.SanitizeObstacle != "":
		return d.SanitizeObstacle, anotherMethod
	case m == api.ErasureATASanitize: // SANITIZE needs no password, and works while ATA security is frozen
	case d.Frozen:
		return "the drive's ATA security is frozen", "unplug the drive and plug it in again while the machine runs, or " + anotherMethod
	case d.HasPassword:
		return "the drive has an ATA password", "remove it with hdparm --security-disable, or " + anotherMethod
	}
	return "", ""
}

// category returns whether erasing d with this method and technique counts as Clear or as Purge under
// NIST SP 800-88 Revision 1, appendix A. It is stricter than the standard wherever the erased device may
// be only part of the drive, because blocks that once held the device's data may now lie outside it.
func (d Drive) category(m api.ErasureMethod, t Technique) api.ErasureCategory {
	switch {
	case m == api.ErasureOverwrite, t == NormalErase, t.overwrites() && !d.Rotates:
		return api.ErasureClear
	case IsVolume(d.Disk), len(d.Siblings) > 0, d.HiddenBytes > 0, d.OverlayBytes > 0:
		return api.ErasureClear
	case m == api.ErasureNVMeFormat && d.UnallocatedBytes > 0:
		return api.ErasureClear
	}
	return api.ErasurePurge
}

// overwrites reports whether the drive carries out t by overwriting its data. That reaches NIST's
// category Purge only on magnetic media.
func (t Technique) overwrites() bool { return t == EnhancedErase || t == DriveOverwrite }

// volumeNames matches the vendors and models under which RAID controllers, storage arrays and
// hypervisors present their volumes. Drive.Physical alone cannot rule out a volume, because some
// volumes imitate the reports of a physical drive.
var volumeNames = regexp.MustCompile(`(?i)raid|virtual|logical|volume|\b(perc|dellboss|boss|lsi|avago|` +
	`broadcom|adaptec|areca|amcc|3ware|mr9\d+|mr\d{3}[ie]|asr\d{4,5}\w*|smc\d{4}|vd|ns204i|rm?s[23]\w{5}|msa|md3\d\w+|me[45]|inf-01-00|` +
	`qemu|vmware|vbox|msft|xen|google|nvme_card\d*|persistentdisk|amazon|lio)\b`)

// IsVolume reports whether d is known not to be a physical drive.
func IsVolume(d api.Disk) bool {
	return d.Remote || d.Transport == "virtio" || volumeNames.MatchString(d.Vendor+" "+d.Model)
}

const beyondVolume = "spares, former members, caches, snapshots and the space outside it keep their data"

// Limits returns notes for the certificate of erasure about data that plan p does not erase, or cannot
// verify, on this drive.
func (d Drive) Limits(p Plan) (notes []string) {
	add := func(applies bool, format string, args ...any) {
		if applies {
			notes = append(notes, fmt.Sprintf(format, args...))
		}
	}
	transport := d.Disk.Transport
	add(IsVolume(d.Disk), "this is a RAID volume or a virtual disk, not a physical drive; %s", beyondVolume)
	add(!IsVolume(d.Disk) && !d.Physical && transport != "MMC", "the device was not confirmed to be a physical drive; "+
		"if it is a RAID volume or a virtual disk, %s", beyondVolume)
	add(p.Method == api.ErasureOverwrite, "an overwrite does not reach spare or remapped blocks")
	add(p.Technique.overwrites() && !d.Rotates,
		"the drive does not report rotating media, and on flash memory this command may miss spare blocks")
	add(p.Technique == CryptoErase, "a crypto erase relies on the drive's encryption of all data that it ever stored")
	add(len(d.Siblings) > 0, "the same drive may hold more data in %s", strings.Join(d.Siblings, ", "))
	add(d.UnallocatedBytes > 0 && p.Method != api.ErasureNVMeSanitize,
		"%d bytes of the drive belong to no namespace, and were not erased", d.UnallocatedBytes)
	add(d.HiddenBytes > 0,
		"the %d bytes of the host protected area were not read back, and may keep their data", d.HiddenBytes)
	add(d.OverlayBytes > 0,
		"the %d bytes behind a device configuration overlay were not read back, and may keep their data", d.OverlayBytes)
	add(transport == "MMC", "the boot and RPMB partitions of an eMMC device were not erased")

	unchecked := d.Unchecked
	switch {
	case IsVolume(d.Disk):
		unchecked = nil
	case transport == "ATA" && d.Unknown != "", transport == "SCSI" && !d.Physical:
		// A SCSI device that is not confirmed to be a physical drive may be an ATA drive behind a bridge.
		unchecked = []string{ProtectedArea, Overlay}
	case transport == "NVMe" && d.Unknown != "":
		unchecked = []string{"other namespaces"}
	}
	add(len(unchecked) > 0, "the drive was not checked for %s", strings.Join(unchecked, " or "))
	return notes
}

// The two ways in which an ATA drive hides sectors.
const (
	ProtectedArea = "a host protected area"
	Overlay       = "a device configuration overlay"
)
