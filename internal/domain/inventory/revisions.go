package inventory

import (
	"maps"
	"reflect"
	"slices"

	"muster.internal/api"
)

// TruncateWorkloads returns at most as many unmanaged workloads as CleanHardware
// accepts. The control plane refuses a factory reset of a machine that reports such workloads. A longer
// list would get the whole report rejected, and the machine would lose that protection.
func TruncateWorkloads(all []api.ForeignName) []api.ForeignName { return all[:min(len(all), maxDisks)] }

// readCollectionFields reads the fields "foreign" (unmanaged workloads) and "revisions" of a machine's
// report, from which its hardware snapshot is made. They are validated like a connected agent's
// hardware report.
func (f *Facts) readCollectionFields(m *reader) error {
	earlierWarnings := m.warnings.count
	if m.readInto("foreign", &f.Foreign) {
		if err := checkHardwareLimits(api.Hardware{Foreign: f.Foreign}); err != nil {
			return api.Invalid(m.path("foreign"), "%v", err)
		}
		if m.warnings.count > earlierWarnings {
			// A new warning means that the list may be incomplete. Treat the machine as not scanned for
			// workloads, because a workload that is missing from the list would not block a factory reset.
			f.Foreign = nil
		}
		m.warnings.cleanValue(m.path("foreign"), reflect.ValueOf(f.Foreign))
	}
	if m.readInto("revisions", &f.Revisions) {
		if err := checkHardwareLimits(f.Revisions.asHardware()); err != nil {
			return api.Invalid(m.path("revisions"), "%v", err)
		}
		// BIOS settings have their own rules, so hide them from cleanValue.
		settings := CleanSettings(f.Revisions.Settings)
		f.Revisions.Settings = nil
		m.warnings.cleanValue(m.path("revisions"), reflect.ValueOf(f.Revisions))
		f.Revisions.Settings = settings
	}
	return nil
}

// Revisions holds a machine's parts, firmware versions and BIOS settings. The machine reports them at
// enrollment, so that the approving operator can be warned about old firmware and odd hardware.
type Revisions struct {
	BIOS  api.BIOS          `json:"bios,omitzero"`
	NICs  []api.NIC         `json:"nics,omitempty"`
	Disks map[string]string `json:"disks,omitempty"` // firmware version by disk path
	// Modules holds the loaded kernel modules that each disk and NIC depends on, by path or MAC address.
	// The device's own driver is first.
	Modules map[string][]string `json:"modules,omitempty"`
	// Controllers holds the PCI devices that lead to each disk, such as 1000:005d, by the disk's path
	// and then by the device's driver.
	Controllers map[string]map[string]string `json:"controllers,omitempty"`
	// WithoutDriver lists the controllers that the running system cannot use.
	WithoutDriver []api.Controller `json:"without_driver,omitempty"`

	// The following fields mean the same as the fields with these names in api.Hardware.
	CPUs        []api.CPU         `json:"cpus,omitempty"`
	DIMMs       []api.DIMM        `json:"dimms,omitempty"`
	PCI         []api.PCIDevice   `json:"pci,omitempty"`
	BMCFirmware string            `json:"bmc_firmware,omitempty"`
	Settings    map[string]string `json:"settings,omitempty"`
}

// asHardware returns an api.Hardware that holds only the revisions.
func (r *Revisions) asHardware() api.Hardware {
	h := api.Hardware{BIOS: r.BIOS, NICs: r.NICs, WithoutDriver: r.WithoutDriver, CPUs: r.CPUs, DIMMs: r.DIMMs, PCI: r.PCI}
	for _, path := range slices.Sorted(maps.Keys(r.Disks)) {
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: api.Disk{Path: path}, Firmware: r.Disks[path]})
	}
	return h
}

// addTo copies the parts and firmware versions in r to h. It only completes the NICs and disks that h
// already lists, and adds no others. r may be nil.
func (r *Revisions) addTo(h *api.Hardware) {
	if r == nil {
		return
	}
	h.BIOS = r.BIOS
	h.WithoutDriver = r.WithoutDriver
	h.DIMMs = r.DIMMs
	h.PCI = r.PCI
	h.BMCFirmware = r.BMCFirmware
	h.Settings = r.Settings
	if len(r.CPUs) > 0 {
		h.CPUs = r.CPUs
	}
	for i, n := range h.NICs {
		if k := slices.IndexFunc(r.NICs, func(o api.NIC) bool { return o.MAC == n.MAC }); k >= 0 {
			h.NICs[i] = r.NICs[k]
			h.NICs[i].Tags = n.Tags
		}
	}
	for i, d := range h.Disks {
		h.Disks[i].Firmware = r.Disks[d.Path]
	}
}
