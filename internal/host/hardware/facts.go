package hardware

import (
	"io/fs"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Facts reads the machine's firmware identity, memory and NICs. The caller adds the
// disks, the public key and the agent version.
func (m *System) Facts() (inventory.Facts, error) {
	f := factsFrom(m.Sys, m.Proc, os.DirFS("/"))
	if host, err := os.Hostname(); err == nil && host != "(none)" {
		f.Hostname = host
	}
	all := physicalNICs(m.Sys)
	f.MACs = m.permanentMACs(slices.DeleteFunc(slices.Clone(all), func(n string) bool { return !identifiesMachine(m.Sys, n) }))
	macs := f.MACs
	if len(macs) == 0 { // for deriving a UUID or a hostname, an address that may not be unique is better than none
		macs = m.permanentMACs(all)
	}
	if f.UUID == "" && len(macs) > 0 {
		// Derive a UUID from the first NIC's address, as some firmware does.
		f.UUID = "00000000-0000-0000-0000-" + strings.ReplaceAll(macs[0], ":", "")
	}
	if f.Hostname == "" && len(macs) > 0 {
		f.Hostname = strings.ReplaceAll(macs[0], ":", "-")
	}
	if m.UUID == "" && inventory.SharedUUID(f.UUID) && len(macs) > 0 {
		// The firmware's UUID is a vendor default. The booter normally assigns a
		// replacement, but a machine that was not netbooted must derive its own.
		if own, ok := inventory.BuiltinShared().DeriveUUID(f.Serial, macs[0]); ok {
			f.UUID = own
		}
	}
	// If m.UUID is already set, it overrides the UUID found above. Otherwise remember that UUID there.
	if m.UUID == "" {
		uuid, err := api.ParseUUID(f.UUID)
		if err != nil {
			return f, err
		}
		m.UUID = uuid
	}
	f.UUID = m.UUID
	return f, nil
}

// factsFrom reads the DMI identity, the kind of firmware, and the numbers of CPUs and MiB of memory.
// If the firmware has no UUID, it makes one from the file etc/machine-id in the file system root.
func factsFrom(sys, proc, root fs.FS) inventory.Facts {
	dmi := func(name string) string { return ReadAttribute(sys, "class/dmi/id/"+name) }
	plate := inventory.Identify(inventory.DMI{
		System:  inventory.Nameplate{Vendor: dmi("sys_vendor"), Product: dmi("product_name"), Serial: dmi("product_serial")},
		Board:   inventory.Nameplate{Vendor: dmi("board_vendor"), Product: dmi("board_name"), Serial: dmi("board_serial")},
		Chassis: inventory.Nameplate{Vendor: dmi("chassis_vendor")},
	})
	f := inventory.Facts{
		Manufacturer: plate.Vendor, Product: plate.Product, Serial: plate.Serial,
		CPUs: int64(runtime.NumCPU()), Firmware: "bios",
	}
	if uuid, err := api.ParseUUID(dmi("product_uuid")); err == nil {
		f.UUID = uuid
	} else if id := ReadAttribute(root, "etc/machine-id"); len(id) == 32 {
		f.UUID, _ = api.ParseUUID(id[:8] + "-" + id[8:12] + "-" + id[12:16] + "-" + id[16:20] + "-" + id[20:])
	}
	if _, err := fs.Stat(sys, "firmware/efi"); err == nil {
		f.Firmware = "uefi"
	}
	b, _ := fs.ReadFile(proc, "meminfo")
	for line := range strings.Lines(string(b)) {
		if w := strings.Fields(line); len(w) > 1 && w[0] == "MemTotal:" {
			kib, _ := strconv.ParseInt(w[1], 10, 64)
			f.MemoryMiB = kib >> 10
		}
	}
	return f
}
