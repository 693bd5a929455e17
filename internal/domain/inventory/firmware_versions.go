package inventory

import (
	"slices"

	"muster.internal/api"
)

// FirmwareOf returns the versions of the firmware in an inventory.
func FirmwareOf(h api.Hardware) api.FirmwareVersions {
	var nics, disks []string
	for _, n := range h.NICs {
		nics = append(nics, n.Firmware)
	}
	for _, d := range h.Disks {
		disks = append(disks, d.Firmware)
	}
	return api.FirmwareVersions{BIOS: h.BIOS.Version, BMC: h.BMCFirmware, NICs: distinctVersions(nics), Disks: distinctVersions(disks)}
}

func distinctVersions(all []string) []string {
	known := slices.DeleteFunc(all, func(version string) bool { return version == "" })
	return slices.Compact(slices.Sorted(slices.Values(known)))
}
