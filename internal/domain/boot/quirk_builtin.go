package boot

import (
	"slices"

	"muster.internal/api"
)

// BuiltinQuirks returns the workarounds for firmware that are built into muster, in the order in which
// they apply. The caller must not modify their fields.
func BuiltinQuirks() []api.FirmwareQuirk { return slices.Clone(builtinQuirks) }

// builtinQuirks lists the workarounds for firmware that apply in every installation. The architectures
// are codes of DHCP option 93. Each entry has a sample packet in testdata/quirks.
var builtinQuirks = []api.FirmwareQuirk{
	{
		Name:        "u-boot-arch-by-class",
		Description: "U-Boot without PXE support names its architecture only in its vendor class.",
		Match:       api.QuirkMatch{Architectures: []int{unknownArch}, VendorClass: "U-Boot.armv8*"},
		Effect:      api.QuirkEffect{TreatAsArch: new(22)},
	},
	{ // xcat-core pull 7645, opnsense core issue 2223
		Name:        "uefi-x64-as-ebc",
		Description: "Many 64-bit UEFI boards report EFI byte code, because RFC 4578 and IANA disagree.",
		Match:       api.QuirkMatch{Architectures: []int{9}},
		Effect:      api.QuirkEffect{TreatAsArch: new(7)},
	},
	{
		Name:        "uefi-http-x64-as-ebc",
		Description: "Some 64-bit UEFI boards report EFI byte code for HTTP boot.",
		Match:       api.QuirkMatch{Architectures: []int{17}},
		Effect:      api.QuirkEffect{TreatAsArch: new(16)},
	},
	{ // raspberrypi/firmware issue 1928
		Name:        "raspberry-pi-by-uuid",
		Description: "A Raspberry Pi 4 or later reports BIOS, but its UUID starts with RPi. It cannot run an x86 loader.",
		Match: api.QuirkMatch{Architectures: []int{0}, Clients: []api.BootClient{api.ClientPXE},
			Options: []api.QuirkOption{{Code: 97, Value: "hex:00525069*"}}},
		Effect: api.QuirkEffect{TreatAsArch: new(rpiArch)},
	},
	{
		Name:        "raspberry-pi-as-bios",
		Description: "An older Raspberry Pi reports BIOS, and only its MAC address identifies it.",
		Match: api.QuirkMatch{Architectures: []int{0}, Clients: []api.BootClient{api.ClientPXE},
			MACPrefixes: []string{"b8:27:eb", "dc:a6:32", "e4:5f:01", "28:cd:c1", "d8:3a:dd", "2c:cf:67", "88:a2:9e"}},
		Effect: api.QuirkEffect{TreatAsArch: new(rpiArch)},
	},
	{ // warewulf3 issue 104
		Name:        "ipxe-without-linux",
		Description: "The iPXE of VirtualBox and some NICs lacks HTTP or the image format. It loads a full iPXE first.",
		Match:       api.QuirkMatch{Clients: []api.BootClient{api.ClientLimitedIPXE}},
		Effect:      api.QuirkEffect{TreatAs: api.ClientPXE},
	},
	{
		Name:        "gpxe",
		Description: "gPXE lists features as iPXE does, but cannot run its scripts. It loads iPXE first.",
		Match:       api.QuirkMatch{Clients: []api.BootClient{api.ClientIPXE}, UserClass: "gPXE"},
		Effect:      api.QuirkEffect{TreatAs: api.ClientPXE},
	},
}
