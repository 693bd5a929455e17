package boot

import (
	"fmt"
	"slices"
)

// An arch is a client architecture from IANA's "Processor Architecture Types". If it has no
// loaders, its clients are served only if they already run iPXE. If it has no goarch, they are never
// served, because the booter would have to guess their image variant.
type arch struct {
	name    string
	goarch  string   // architecture of the image variant to serve
	loaders []string // loader files in order of preference
	remedy  string   // how to install one of the loaders
}

var (
	biosLoaders  = []string{"undionly.kpxe"}
	x64Loaders   = []string{"snponly.efi", "ipxe-amd64.efi", "ipxe.efi"}
	arm64Loaders = []string{"snponly-arm64.efi", "ipxe-arm64.efi"}
)

const (
	// These are the remedies for a missing loader.
	anyIPXE   = "install the package ipxe"
	arm64IPXE = "install the ipxe package from Debian 13 or later, or run `muster-booter loaders DIR` and point --ipxe at DIR"
)

// archs lists the architectures by code. Boards report either 7 or 9, and either 16 or
// 17, for 64-bit UEFI. Officially 9 and 17 mean EFI byte code; a firmware quirk rule corrects them.
var archs = [...]arch{
	0:  {"BIOS", "amd64", biosLoaders, anyIPXE},
	1:  {name: "NEC PC98"},
	2:  {name: "Itanium"},
	3:  {name: "DEC Alpha"},
	4:  {name: "Arc x86"},
	5:  {name: "Intel Lean Client"},
	6:  {name: "UEFI x86, 32 bits"},
	7:  {"UEFI x64", "amd64", x64Loaders, anyIPXE},
	8:  {name: "EFI Xscale"},
	9:  {"UEFI x64", "amd64", x64Loaders, anyIPXE},
	10: {name: "UEFI arm, 32 bits"},
	11: {"UEFI arm64", "arm64", arm64Loaders, arm64IPXE},
	12: {name: "PowerPC Open Firmware"},
	13: {name: "PowerPC ePAPR"},
	14: {name: "POWER OPAL"},
	15: {name: "UEFI x86 HTTP boot, 32 bits"},
	16: {"UEFI x64 HTTP boot", "amd64", x64Loaders, anyIPXE},
	17: {"UEFI x64 HTTP boot", "amd64", x64Loaders, anyIPXE},
	18: {name: "UEFI arm HTTP boot, 32 bits"},
	19: {"UEFI arm64 HTTP boot", "arm64", arm64Loaders, arm64IPXE},
	20: {"BIOS HTTP boot", "amd64", biosLoaders, anyIPXE},
	21: {name: "U-Boot arm, 32 bits"},
	22: {"U-Boot arm64", "arm64", arm64Loaders, arm64IPXE},
	23: {name: "U-Boot arm HTTP boot, 32 bits"},
	24: {name: "U-Boot arm64 HTTP boot"},
	25: {name: "UEFI RISC-V, 32 bits"},
	26: {name: "UEFI RISC-V HTTP boot, 32 bits"},
	27: {name: "UEFI RISC-V, 64 bits"},
	28: {name: "UEFI RISC-V HTTP boot, 64 bits"},
	29: {name: "UEFI RISC-V, 128 bits"},
	30: {name: "UEFI RISC-V HTTP boot, 128 bits"},
	31: {name: "s390 Basic"},
	32: {name: "s390 Extended"},
	33: {name: "UEFI MIPS, 32 bits"},
	34: {name: "UEFI MIPS, 64 bits"},
	35: {name: "UEFI Sunway, 32 bits"},
	36: {name: "UEFI Sunway, 64 bits"},
	37: {name: "UEFI LoongArch, 32 bits"},
	38: {name: "UEFI LoongArch HTTP boot, 32 bits"},
	39: {name: "UEFI LoongArch, 64 bits"},
	40: {name: "UEFI LoongArch HTTP boot, 64 bits"},
	41: {name: "Raspberry Pi boot ROM"},
}

// rpiArch is the code that the Raspberry Pi's boot ROM should report.
const rpiArch = 41

// archOf returns the architecture with this code, or the zero arch if the code is unknown.
func archOf(code uint16) arch {
	if int(code) < len(archs) {
		return archs[code]
	}
	return arch{}
}

// isKnownArch reports whether code has a known meaning, supported or not.
func isKnownArch(code int) bool { return code >= 0 && code < len(archs) && archs[code].name != "" }

// ArchName returns the display name of a client architecture.
func ArchName(code uint16) string {
	if a := archOf(code); a.name != "" {
		return fmt.Sprintf("%s (architecture %d)", a.name, code)
	}
	return fmt.Sprintf("architecture %d", code)
}

// findLoader returns the first of the architecture's loader files that exists according to the function
// has. If none exists, it returns the preferred one and false.
func (a arch) findLoader(has func(string) bool) (name string, found bool) {
	for _, l := range a.loaders {
		if has(l) {
			return l, true
		}
	}
	return a.loaders[0], false
}

// A LoaderSet lists the loader files for one kind of firmware. Any one of them is
// enough.
type LoaderSet struct {
	Arch   string // display name
	Files  []string
	Remedy string // how to install one of the files
}

// LoaderSets returns the loaders needed for every supported kind of firmware.
func LoaderSets() []LoaderSet {
	return []LoaderSet{{"BIOS", biosLoaders, anyIPXE}, {"UEFI x64", x64Loaders, anyIPXE}, {"UEFI arm64", arm64Loaders, arm64IPXE}}
}

// Loaders returns the name of every iPXE file that a booter serves by default. A quirk rule, which works
// around a particular firmware, may select another file.
func Loaders() []string {
	var names []string
	for _, s := range LoaderSets() {
		names = append(names, s.Files...)
	}
	return names
}

// isStandardLoader reports whether name is one of Loaders or SignedLoaders.
func isStandardLoader(name string) bool {
	if slices.Contains(biosLoaders, name) || slices.Contains(x64Loaders, name) || slices.Contains(arm64Loaders, name) {
		return true
	}
	return IsShim(name) || IsGRUB(name)
}

// builds maps iPXE build architectures to codes. A 32-bit BIOS build can boot 64-bit
// kernels.
var builds = map[string]uint16{"i386": 0, "x86_64": 7, "arm64": 11}

// ArchOfBuild converts iPXE's ${buildarch} or GRUB's $grub_cpu to an architecture code.
func ArchOfBuild(name string) (uint16, bool) {
	a, ok := builds[name]
	return a, ok
}
