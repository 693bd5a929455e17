package hardware

import (
	"io/fs"
	"path"

	"muster.internal/internal/domain/inventory"
)

// biosSettings returns the BIOS settings that a vendor's kernel driver offers, without secrets. The result must
// not be modified. The settings are cached, because reading each is a slow call into the firmware, and a
// change takes effect only at a reboot.
func (m *System) biosSettings() map[string]string {
	if known := m.settings.Load(); known != nil {
		return *known
	}
	files, _ := fs.Glob(m.Sys, "class/firmware-attributes/*/attributes/*/current_value")
	if len(files) == 0 { // do not cache this result, because the driver may be loaded later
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

// bmcFirmware returns the BMC's firmware version according to the kernel's IPMI driver, or "".
func bmcFirmware(sys fs.FS) string {
	return ReadAttribute(sys, "class/ipmi/ipmi0/device/bmc/firmware_revision")
}
