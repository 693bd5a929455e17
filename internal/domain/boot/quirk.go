package boot

import (
	"math/bits"
	"strings"

	"muster.internal/internal/proto/dhcp"
)

// A Quirk describes a firmware deviation and its correction. Quirks are applied in
// order before any decision. Each has a sample packet in testdata/quirks.
type Quirk struct {
	Name string
	// Does describes the firmware's behavior and the correction, as a phrase that
	// follows the machine's name.
	Does string
	// Seen cites the packet capture or bug report that shows the firmware's behavior.
	Seen string

	match func(f firmware) bool
	apply func(f firmware) firmware
}

// A firmware holds the request fields that quirks match and correct.
type firmware struct {
	mac                   dhcp.MAC
	class                 dhcp.Class
	mark                  dhcp.IPXEMark
	features              dhcp.Features
	arch, classArch       uint16
	hasArch, hasClassArch bool
	ipxe, ubootARM64      bool
}

// quirkTable lists the known quirks.
var quirkTable = [...]Quirk{
	{"ipxe-length-prefixed-class", "identifies as iPXE with a length-prefixed user class (RFC 3004); treated as iPXE",
		"Tinkerbell and others compare the raw string only and would miss it",
		func(f firmware) bool { return f.mark == dhcp.IPXELengthClass }, asIPXE},
	{"ipxe-option-175-only", "identifies as iPXE only by option 175, without a user class; treated as iPXE",
		"Mellanox FlexBoot (warewulf3 issue 104)",
		func(f firmware) bool { return f.mark == dhcp.IPXEOptions }, asIPXE},
	{"arch-only-in-class", "does not send its architecture in option 93; read from its vendor class instead",
		"PXE 2.1 has it in both places",
		func(f firmware) bool { return !f.hasArch && f.hasClassArch }, func(f firmware) firmware { return f.withArch(f.classArch) }},
	{"u-boot-arch-by-class", "is a 64-bit ARM U-Boot, which reports its architecture only in its vendor class",
		"U-Boot without CONFIG_BOOTP_PXE sends no option 93",
		func(f firmware) bool { return !f.hasArch && f.ubootARM64 }, func(f firmware) firmware { return f.withArch(22) }},
	{"uefi-x64-as-ebc", "reports EFI byte code for 64-bit UEFI, as many boards do; treated as UEFI x64",
		"RFC 4578 and IANA disagree on 7 and 9 (xcat-core pull 7645, opnsense core issue 2223)",
		func(f firmware) bool { return f.hasArch && (f.arch == 9 || f.arch == 17) }, func(f firmware) firmware {
			if f.arch == 9 {
				return f.withArch(7)
			}
			return f.withArch(16)
		}},
	{"raspberry-pi-as-bios", "is a Raspberry Pi that reports BIOS; treated as the Pi boot ROM, which cannot run an x86 loader",
		"raspberrypi/firmware issue 1928",
		func(f firmware) bool {
			return f.hasArch && f.arch == 0 && !f.ipxe && f.class == dhcp.PXEClass && isRaspberryPi(f.mac)
		}, func(f firmware) firmware { return f.withArch(rpiArch) }},
	{"ipxe-without-linux", "runs an iPXE build without HTTP or the required image format; served a full iPXE over TFTP first",
		"VirtualBox and some NIC ROMs (warewulf3 issue 104)",
		func(f firmware) bool { return f.ipxe && f.lacksFeatures() }, func(f firmware) firmware { f.ipxe, f.class = false, dhcp.PXEClass; return f }},
}

func asIPXE(f firmware) firmware { f.ipxe = true; return f }

func (f firmware) withArch(arch uint16) firmware { f.arch, f.hasArch = arch, true; return f }

// lacksFeatures reports whether an iPXE's feature list lacks something needed to boot.
// An iPXE that lists no features is assumed to be complete.
func (f firmware) lacksFeatures() bool {
	need := dhcp.HasHTTP | dhcp.HasEFI
	if f.arch == 0 {
		need = dhcp.HasHTTP | dhcp.HasBzImage
	}
	return f.hasArch && f.features&dhcp.ListsFeatures != 0 && f.features&need != need
}

// isRaspberryPi reports whether m has one of the Raspberry Pi MAC prefixes.
func isRaspberryPi(m dhcp.MAC) bool {
	switch [3]byte(m[:3]) {
	case [3]byte{0xb8, 0x27, 0xeb}, [3]byte{0xdc, 0xa6, 0x32}, [3]byte{0xe4, 0x5f, 0x01}, [3]byte{0x28, 0xcd, 0xc1}, [3]byte{0xd8, 0x3a, 0xdd}, [3]byte{0x2c, 0xcf, 0x67}:
		return true
	}
	return false
}

// Quirks is a bit set of quirks.
type Quirks uint32

// applyQuirks corrects the request and returns the quirks that matched.
func (q *Request) applyQuirks() (set Quirks) {
	f := firmware{q.MAC, q.Class, q.Mark, q.Features, q.Arch, q.ClassArch, q.HasArch, q.HasClassArch, q.IPXE, q.UBootARM64}
	for i := range quirkTable {
		if r := &quirkTable[i]; r.match(f) {
			f = r.apply(f)
			set |= 1 << i
		}
	}
	q.Class, q.Arch, q.HasArch, q.IPXE = f.class, f.arch, f.hasArch, f.ipxe
	return set
}

// Rows returns the quirks in the set, in table order.
func (s Quirks) Rows() []Quirk {
	var rows []Quirk
	for ; s != 0; s &= s - 1 {
		rows = append(rows, quirkTable[bits.TrailingZeros32(uint32(s))])
	}
	return rows
}

// String returns the comma-separated quirk names.
func (s Quirks) String() string {
	var names []string
	for _, r := range s.Rows() {
		names = append(names, r.Name)
	}
	return strings.Join(names, ",")
}
