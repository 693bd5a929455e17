package sim

import (
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Parts describes a machine's components and BIOS settings. muster looks for hardware differences
// between machines of the same model, and a simulated machine takes part only if it has Parts.
type Parts struct {
	BIOSVersion  string            `json:"bios_version"`
	StagedBIOS   string            `json:"staged_bios,omitempty"` // replaces BIOSVersion at the next power-on
	BMCFirmware  string            `json:"bmc_firmware"`
	DiskFirmware string            `json:"disk_firmware"`
	CPUs         []api.CPU         `json:"cpus"`
	DIMMs        []api.DIMM        `json:"dimms"`
	PCI          []api.PCIDevice   `json:"pci"`
	Ports        []api.NIC         `json:"ports"` // one for each of the machine's MACs
	Settings     map[string]string `json:"settings"`
}

// Equip gives the machine two processors, 16 DIMMs, a network card, a storage controller, some GPUs
// and about 400 BIOS settings. As on real servers, some differences between machines are harmless: a
// few settings hold values that are unique to the machine, and some GPUs have slowed their PCIe links
// because they are idle.
func (m *Machine) Equip(gpus int) {
	gen4 := func(width int64) api.PCIeLink { return api.PCIeLink{Width: width, SpeedMTs: 16000} }
	p := &Parts{BIOSVersion: "2.8.1", BMCFirmware: "7.10", DiskFirmware: "F310", PCI: []api.PCIDevice{
		{Kind: api.PCIStorage, Address: "0000:18:00.0", Part: "1000:00e6", Subsystem: "1028:200b", Driver: "mpt3sas", Link: gen4(8),
			MaxLink: gen4(8)},
		{Kind: api.PCINetwork, Address: "0000:31:00.0", Part: "15b3:101f", Driver: "mlx5_core", Link: gen4(8),
			MaxLink: gen4(8)},
	}}
	for socket := range 2 {
		threads := m.LogicalCPUs() / 2
		p.CPUs = append(p.CPUs, api.CPU{Socket: fmt.Sprint("CPU", socket+1), Model: "Simulated CPU", Cores: threads / 2,
			Threads: threads})
		for n := 1; n <= 8; n++ {
			slot := fmt.Sprintf("%c%d", 'A'+socket, n)
			p.DIMMs = append(p.DIMMs, api.DIMM{
				Slot: slot, SizeMiB: m.MemoryMiB / 16, SpeedMTs: 3200, Vendor: "SIMRAM", Part: "R3200",
				Serial: m.Serial + "-" + slot,
			})
		}
	}
	for i := range gpus {
		gpu := api.PCIDevice{Kind: api.PCIGPU, Address: fmt.Sprintf("0000:%02x:00.0", 0x81+i), Part: "10de:20b5",
			Driver: "nvidia"}
		gpu.Link, gpu.MaxLink = gen4(16), gen4(16)
		// Every fifth GPU is idle. The serial number decides which, so that it varies between machines.
		lastDigit := int(m.Serial[len(m.Serial)-1])
		if (lastDigit+i)%5 == 0 {
			gpu.Link.SpeedMTs = 2500
		}
		p.PCI = append(p.PCI, gpu)
	}
	for i, mac := range m.MACs {
		p.Ports = append(p.Ports, api.NIC{
			MAC: mac, Vendor: "15b3", Part: "15b3:101f", Driver: "mlx5_core", Firmware: "26.39.1002",
			Address: fmt.Sprint("0000:31:00.", i), SpeedMbps: 25000,
		})
	}
	p.Settings = map[string]string{
		"LogicalProc": "Enabled", "SysProfile": "Performance", "SriovGlobalEnable": "Enabled", "BootMode": "Uefi",
		"SystemServiceTag": m.Serial, "BoardId": "B-" + m.Serial, "Port1Address": m.MACs[0], "SetupPasswordSalt": m.UUID,
	}
	for i := range 392 {
		p.Settings[fmt.Sprintf("Option%03d", i)] = []string{"Enabled", "Disabled", "Auto"}[i%3]
	}
	m.Parts = p
}

// RemoveDIMM takes the DIMM out of a slot, which reduces the machine's memory.
func (m *Machine) RemoveDIMM(slot string) {
	i := slices.IndexFunc(m.Parts.DIMMs, func(d api.DIMM) bool { return d.Slot == slot })
	m.MemoryMiB -= m.Parts.DIMMs[i].SizeMiB
	m.Parts.DIMMs = slices.Delete(m.Parts.DIMMs, i, i+1)
}

// withoutLastDIMM returns a copy of the machine that lacks its last DIMM.
func (m *Machine) withoutLastDIMM() *Machine {
	machine, parts := *m, *m.Parts
	parts.DIMMs = slices.Clone(parts.DIMMs)
	machine.Parts = &parts
	machine.RemoveDIMM(parts.DIMMs[len(parts.DIMMs)-1].Slot)
	return &machine
}

// addParts adds the machine's Parts, if it has any, to the inventory r.
func (m *Machine) addParts(r *inventory.Revisions) {
	p := m.Parts
	if p == nil {
		return
	}
	r.BIOS.Version, r.BMCFirmware = p.BIOSVersion, p.BMCFirmware
	r.CPUs, r.DIMMs, r.PCI = slices.Clone(p.CPUs), slices.Clone(p.DIMMs), slices.Clone(p.PCI)
	r.NICs = slices.Clone(p.Ports)
	for i, port := range r.NICs {
		if n, cabled := m.Neighbors[port.MAC]; cabled {
			r.NICs[i].Neighbor = &n
		}
	}
	r.Disks = map[string]string{}
	for _, d := range m.Disks {
		r.Disks[d.Path] = p.DiskFirmware
	}
	// A real BIOS also lists the memory size and its own version among its settings.
	r.Settings = maps.Clone(p.Settings)
	r.Settings["SysMemSize"] = fmt.Sprint(m.MemoryMiB>>10, " GB")
	r.Settings["SystemBiosVersion"] = p.BIOSVersion
}
