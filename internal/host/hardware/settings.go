package hardware

import (
	"io/fs"
	"path"

	"muster.internal/internal/domain/inventory"
)

// biosSettings returns the BIOS settings that a vendor's kernel driver offers, without secrets. The result must
// not be modified. They are read once: each is a slow call into the firmware, and a change needs a reboot.
func (m *System) biosSettings() map[string]string {
	if known := m.settings.Load(); known != nil {
		return *known
	}
	files, _ := fs.Glob(m.Sys, "class/firmware-attributes/*/attributes/*/current_value")
	if len(files) == 0 { // the driver may be loaded later
		return nil
	}
	raw := map[string]string{}
	for _, file := range files {
		if value, err := fs.ReadFile(m.Sys, file); err == nil {
			raw[path.Base(path.Dir(file))] = string(value)
		}
	}
	settings := inventory.CleanSettings(raw)
	m.settings.Store(&settings)
	return settings
}

// bmcFirmware returns the version that the BMC has told the kernel's IPMI driver, or "".
func bmcFirmware(sys fs.FS) string {
	return ReadAttribute(sys, "class/ipmi/ipmi0/device/bmc/firmware_revision")
}
