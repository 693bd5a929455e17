package api

import (
	"slices"
	"strings"
)

// Identity returns a stable identifier for the disk: its WWN, EUI-64 or NGUID, or else
// its vendor, model and serial number. Placeholders do not count, and KnownAs takes
// precedence. It returns "" if the disk has no identifier; such a disk can be listed but
// not used.
//
// Different disks can report one identity. To find a disk, use Matches or AnswersTo and
// require a single result.
func (d Disk) Identity() string {
	switch {
	case d.KnownAs != "":
		return d.KnownAs
	case d.RealWWN() != "":
		return "wwn " + normalizeField(d.WWN)
	case d.RealSerial() != "":
		return d.serialIdentity()
	}
	return ""
}

// PreciseIdentity returns an identity that includes both the WWN and the serial number if
// the disk has both. It tells apart disks that share a WWN.
func (d Disk) PreciseIdentity() string {
	if serial := d.RealSerial(); serial != "" && d.RealWWN() != "" {
		return d.reportedIdentity() + " serial " + serial
	}
	return d.reportedIdentity()
}

// reportedIdentity returns the Identity that follows from the disk's identifiers alone.
func (d Disk) reportedIdentity() string {
	d.KnownAs = ""
	return d.Identity()
}

func (d Disk) serialIdentity() string {
	return "serial " + normalizeField(d.Vendor) + "|" + normalizeField(d.Model) + "|" + normalizeField(d.Serial)
}

// Identities returns every identity under which the disk may have been recorded: the usual one,
// and PreciseIdentity if that differs. A placeholder is never among them.
func (d Disk) Identities() []string {
	all := slices.Compact([]string{d.reportedIdentity(), d.PreciseIdentity()})
	return slices.DeleteFunc(all, func(id string) bool { return id == "" })
}

// AnswersTo reports whether identity is one of the disk's Identities.
func (d Disk) AnswersTo(identity string) bool {
	return identity != "" && (identity == d.reportedIdentity() || identity == d.PreciseIdentity())
}

// IsNamedBy is like AnswersTo for an identity that a person wrote. It ignores case, accepts any
// spelling of a WWN, and accepts "serial X" without the vendor and model. Several disks may have
// one such name, so require a single result.
func (d Disk) IsNamedBy(identity string) bool {
	identity = normalizeField(identity)
	if d.AnswersTo(identity) {
		return true
	}
	hasSerial := func(serial string) bool { return serial != "" && serial == d.RealSerial() }
	switch kind, name, _ := strings.Cut(identity, " "); kind {
	case "serial":
		return hasSerial(name)
	case "wwn":
		wwn, serial, isPrecise := strings.Cut(name, " serial ")
		hasWWN := d.RealWWN() != "" && d.RealWWN() == BareWWN(wwn)
		return hasWWN && (!isPrecise || hasSerial(serial))
	}
	return false
}

// WithIdentity returns d with the given identity. It sets KnownAs unless the disk's identifiers
// give that identity anyway.
func (d Disk) WithIdentity(identity string) Disk {
	if d.KnownAs = ""; identity != d.Identity() {
		d.KnownAs = identity
	}
	return d
}

// Matches reports whether found, an attached disk, can be the planned or adopted disk d:
// it answers to d's identity, and the serial numbers do not differ.
func (d Disk) Matches(found Disk) bool {
	a, b := normalizeField(d.Serial), normalizeField(found.Serial)
	return (a == b || a == "" || b == "") && found.AnswersTo(d.Identity())
}

// DeviceKeys returns the evidence for the physical device that an attached disk is part
// of. Disks of one machine with a key in common fail together, as do the namespaces of an
// NVMe drive and the halves of a dual-actuator drive.
func (d Disk) DeviceKeys() (keys []string) {
	if d.RealSerial() != "" {
		keys = append(keys, d.serialIdentity())
	}
	if controller := d.NVMeController(); controller != "" {
		keys = append(keys, controller)
	}
	// Seagate's dual-actuator SAS drives give each half its own serial number. The first
	// half of their NAA 6 names identifies the drive.
	if w := d.RealWWN(); len(w) == 32 && strings.HasPrefix(w, "6000c50") {
		keys = append(keys, w[:16])
	}
	return keys
}

// SharesDevice reports whether two attached disks are parts of one physical device.
func (d Disk) SharesDevice(other Disk) bool {
	keys := other.DeviceKeys()
	return slices.ContainsFunc(d.DeviceKeys(), func(k string) bool { return slices.Contains(keys, k) })
}

// NVMeController returns "nvme0" for the namespace /dev/nvme0n1, and "" for other disks.
func (d Disk) NVMeController() string {
	name := d.Path[strings.LastIndexByte(d.Path, '/')+1:]
	if i := strings.LastIndexByte(name, 'n'); i > 0 && strings.HasPrefix(name, "nvme") {
		return name[:i]
	}
	return ""
}

// RealWWN returns the WWN in lowercase without its prefix and separators, or "" if it is
// a placeholder.
func (d Disk) RealWWN() string {
	w := BareWWN(d.WWN)
	if isFiller(w) {
		return ""
	}
	if len(w) < 16 {
		return w
	}
	if isFiller(w[1:]) || len(strings.Trim(w, "0")) < 2 || hasAnyPrefix(w, placeholderWWNPrefixes) {
		return ""
	}
	return w
}

// BareWWN returns a WWN in lowercase, without separators or a prefix such as "naa." or "0x".
func BareWWN(wwn string) string {
	w := strings.TrimPrefix(normalizeField(wwn), "wwn-")
	if kind, rest, ok := strings.Cut(w, "."); ok && strings.Trim(kind, "0123456789abcdef") != "" {
		w = rest
	}
	return withoutSeparators(strings.TrimPrefix(w, "0x"))
}

// RealSerial returns the serial number in lowercase, or "" if it is a placeholder.
func (d Disk) RealSerial() string {
	serial := normalizeField(d.Serial)
	s := withoutSeparators(strings.TrimPrefix(serial, "0x"))
	counts := len(s) >= 6 && (strings.Contains("0123456789abcdefghij", s) || strings.Contains("01234567890123456789", s))
	oneDigit := len(s) >= 12 && len(strings.Trim(s, "0")) < 2
	if isFiller(s) || counts || oneDigit || slices.Contains(placeholderSerials, s) || hasAnyPrefix(s, placeholderSerialPrefixes) {
		return ""
	}
	return serial
}

// Identifiers that many devices report, without separators.
var (
	placeholderWWNPrefixes = []string{
		"0123456789abcdef", "1234567890",
		"5000000",                          // NAA 5 without a vendor's OUI
		"3001237923792379", "304456419883", // USB bridges
		"52540000000000", // QEMU's default for NVMe namespaces
	}
	placeholderSerials = []string{
		"none", "null", "na", "unknown", "noserial", "notavailable", "notspecified", "defaultstring", "tobefilledbyoem", "deadbeef",
	}
	placeholderSerialPrefixes = []string{
		"dd56419883", "aaaabbbb", // USB bridges
		// Hypervisors name a disk without a serial number after its position.
		"qm000", "drivescsi", "drivesata", "driveide", "drivevirtio", "vmwarenvme", "persistentdisk", "localssd", "nvmecard", "01000000000000000001",
	}
)

// isFiller reports whether s is empty, all zeros or all ones.
func isFiller(s string) bool {
	return strings.Trim(s, "0") == "" || len(s) >= 4 && strings.Trim(s, "f") == ""
}

func hasAnyPrefix(s string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(s, p) })
}

func withoutSeparators(s string) string {
	return strings.Map(func(r rune) rune {
		if strings.ContainsRune(" .:-_/", r) {
			return -1
		}
		return r
	}, s)
}

func normalizeField(s string) string { return strings.ToLower(strings.Join(strings.Fields(s), " ")) }
