package api

import (
	"slices"
	"strings"
)

// Identity returns a stable identifier for the disk: KnownAs if it is set, or else the WWN, EUI-64
// or NGUID, or else the vendor, model and serial number. It ignores a WWN or serial number that is
// a placeholder, such as all zeros. It returns "" if the disk has no identifier; such a disk can be
// listed but not used.
//
// Different disks can report the same identity. To find a disk, use Matches or AnswersTo and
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

// reportedIdentity returns the Identity that the disk's WWN or serial number gives it, ignoring KnownAs.
func (d Disk) reportedIdentity() string {
	d.KnownAs = ""
	return d.Identity()
}

func (d Disk) serialIdentity() string {
	return "serial " + normalizeField(d.Vendor) + "|" + normalizeField(d.Model) + "|" + normalizeField(d.Serial)
}

// Identities returns the identifiers under which the disk may have been recorded. The first is made from
// the disk's WWN or, if it has none, from its serial number. A disk that has both gets a second identifier,
// which combines them (see PreciseIdentity). d.KnownAs is ignored. The list is empty if the WWN and the
// serial number are both missing or dummy values, such as all zeros.
func (d Disk) Identities() []string {
	all := slices.Compact([]string{d.reportedIdentity(), d.PreciseIdentity()})
	return slices.DeleteFunc(all, func(id string) bool { return id == "" })
}

// AnswersTo reports whether identity is one of the disk's Identities.
func (d Disk) AnswersTo(identity string) bool {
	return identity != "" && (identity == d.reportedIdentity() || identity == d.PreciseIdentity())
}

// IsNamedBy is like AnswersTo, but for an identity that a person wrote. It ignores case, accepts a
// WWN with any prefix and separators, and accepts "serial X" without the vendor and model. Such a
// name may fit several disks, so the caller must require a single result.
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

// WithIdentity returns a copy of d whose Identity method returns the given identity. It sets KnownAs
// only if the disk's WWN and serial number alone would give a different identity.
func (d Disk) WithIdentity(identity string) Disk {
	d.KnownAs = ""
	if identity != d.Identity() {
		d.KnownAs = identity
	}
	return d
}

// Matches reports whether a disk that is attached to a machine now (attachedDisk) can be the disk that
// was recorded earlier as d. For a match, the Identity of d must be among the attached disk's
// Identities, and the serial numbers must be equal if both disks have one.
func (d Disk) Matches(attachedDisk Disk) bool {
	wantedSerial, foundSerial := normalizeField(d.Serial), normalizeField(attachedDisk.Serial)
	if wantedSerial != "" && foundSerial != "" && wantedSerial != foundSerial {
		return false
	}
	return attachedDisk.AnswersTo(d.Identity())
}

// DeviceKeys returns strings that identify the physical device of which an attached disk is a part.
// Disks of one machine that have a key in common fail together. Examples are the namespaces of an
// NVMe drive and the halves of a dual-actuator drive.
func (d Disk) DeviceKeys() (keys []string) {
	if d.RealSerial() != "" {
		keys = append(keys, d.serialIdentity())
	}
	if controller := d.NVMeController(); controller != "" {
		keys = append(keys, controller)
	}
	// Seagate's dual-actuator SAS drives give each half its own serial number, so the key above
	// does not connect them. Their WWNs (32 digits, NAA format 6) share the first 16 digits.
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
	wwn := BareWWN(d.WWN)
	if isFiller(wwn) {
		return ""
	}
	if len(wwn) < 16 {
		return wwn // the checks below are for placeholders of at least 16 hex digits
	}
	// The first digit only names the WWN's format (NAA), so 5000000000000000 identifies nothing.
	hasOnlyFormat := isFiller(wwn[1:])
	hasOneNonzeroDigit := len(strings.Trim(wwn, "0")) < 2
	if hasOnlyFormat || hasOneNonzeroDigit || hasAnyPrefix(wwn, placeholderWWNPrefixes) {
		return ""
	}
	return wwn
}

// BareWWN returns a WWN in lowercase, without separators or a prefix such as "naa." or "0x".
func BareWWN(wwn string) string {
	w := strings.TrimPrefix(normalizeField(wwn), "wwn-")
	// Text before a dot is a prefix such as "naa" or "eui", unless it consists of hex digits.
	if kind, rest, ok := strings.Cut(w, "."); ok && strings.Trim(kind, "0123456789abcdef") != "" {
		w = rest
	}
	return withoutSeparators(strings.TrimPrefix(w, "0x"))
}

// RealSerial returns the serial number in lowercase, or "" if it is a placeholder.
func (d Disk) RealSerial() string {
	serial := normalizeField(d.Serial)
	bare := withoutSeparators(strings.TrimPrefix(serial, "0x"))
	if isFiller(bare) {
		return ""
	}
	// Consecutive characters, such as 123456 or abcdef, are a placeholder.
	countsUp := len(bare) >= 6 &&
		(strings.Contains("0123456789abcdefghij", bare) || strings.Contains("01234567890123456789", bare))
	hasOneDigit := len(bare) >= 12 && len(strings.Trim(bare, "0")) < 2 // such as 000000000001
	isKnownPlaceholder := slices.Contains(placeholderSerials, bare) || hasAnyPrefix(bare, placeholderSerialPrefixes)
	if countsUp || hasOneDigit || isKnownPlaceholder {
		return ""
	}
	return serial
}

// These are placeholders that many devices report instead of a real identifier. They are written
// without separators.
var (
	placeholderWWNPrefixes = []string{
		"0123456789abcdef", "1234567890",
		"5000000",                          // NAA 5 without a vendor's OUI
		"3001237923792379", "304456419883", // USB bridges
		"52540000000000", // QEMU's default for NVMe namespaces
	}
	placeholderSerials = []string{
		"none", "null", "na", "unknown", "noserial", "notavailable", "notspecified",
		"defaultstring", "tobefilledbyoem", "deadbeef",
	}
	placeholderSerialPrefixes = []string{
		"dd56419883", "aaaabbbb", // USB bridges
		// Hypervisors name a disk without a serial number after its position.
		"qm000", "drivescsi", "drivesata", "driveide", "drivevirtio",
		"vmwarenvme", "persistentdisk", "localssd", "nvmecard", "01000000000000000001",
	}
)

// isFiller reports whether the hex string s is empty, consists of zeros, or consists of at least
// four f digits.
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

// normalizeField returns s in lowercase, without surrounding white space, and with single spaces
// between words.
func normalizeField(s string) string { return strings.ToLower(strings.Join(strings.Fields(s), " ")) }
