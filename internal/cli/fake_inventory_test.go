package cli_test

import (
	"context"
	"time"

	"muster.internal/api"
)

// hardware returns the node's inventory, which has an unadopted disk and old firmware.
func (m *fakeFleet) hardware() api.Hardware {
	return api.Hardware{Vendor: "Dell Inc.", Product: "PowerEdge R640", Serial: "8CX2P53", MemoryMiB: 16384, BIOS: api.BIOS{Vendor: "Dell Inc.", Version: "2.8.1", Date: "06/26/2020"},
		CPUs:  []api.CPU{{Socket: "CPU1", Model: "Xeon Silver 4110", Cores: 8, Threads: 16}},
		DIMMs: []api.DIMM{{Slot: "A1", SizeMiB: 16384, Vendor: "Hynix", Part: "HMA82GR7", Serial: "2C0A1B"}},
		NICs:  []api.NIC{{Name: "eno1", MAC: "52:54:00:77:00:01", Part: "8086:1521", Driver: "igb", Firmware: "1.61"}},
		Disks: []api.HardwareDisk{{Disk: bareDisks()[0], Firmware: "HPG1", Slot: "pci-0000:00:1f.2/ata1"},
			{Disk: api.Disk{Path: "/dev/sdz", Model: "SSDPE2KX010T8", Serial: "PHLJ9", Size: 1e12, Contents: []api.Content{{Kind: "ext4", Name: "data"}}}, Slot: "pci-0000:3b:00.0"}},
		Foreign: []api.ForeignName{{Kind: "container", Name: "db"}}}
}

func (m *fakeFleet) NodeInventory(_ context.Context, id string, number int64) (c api.Collection, err error) {
	if _, err := m.node(id); err != nil && m.regs[id] == nil {
		return c, err
	}
	h := m.hardware()
	c = api.Collection{Number: 2, ServerUUID: uuidWeb1, NodeID: id, Source: api.SourceHost, CollectedAt: noon.Add(-time.Hour), Hardware: &h}
	for _, x := range m.minimums {
		c.Warnings = append(c.Warnings, "the firmware of "+x.Part+" is old; "+x.Version+" is the minimum")
	}
	return c, nil
}

func (m *fakeFleet) NodeInventories(ctx context.Context, id string) ([]api.Collection, error) {
	c, err := m.NodeInventory(ctx, id, 0)
	c.Hardware = nil
	before := c
	before.Number, before.CollectedAt, before.Source, before.NodeID = 1, noon.Add(-2*time.Hour), api.SourceSurvey, ""
	return []api.Collection{c, before}, err
}

func (m *fakeFleet) DiffInventory(ctx context.Context, id string, from, to int64) (d api.HardwareDiff, err error) {
	cs, err := m.NodeInventories(ctx, id)
	if err != nil || from > 2 || to > 2 {
		return d, api.Problemf(api.CodeNotFound, "node %s has no collection %d", id, max(from, to))
	}
	until := noon.Add(-3 * time.Hour)
	return api.HardwareDiff{From: cs[1], To: cs[0], Changes: []api.HardwareChange{
		{Part: "dimm", Change: "removed", Name: "16384 MiB Hynix", From: "A2"},
		{Part: "disk", Change: "removed", Name: "X serial s1", From: "ata1", OtherLocation: &api.DiskLocation{Hostname: "web2", Slot: "ata4"}},
		{Part: "disk", Change: "added", Name: "X serial s2", To: "ata1", OtherLocation: &api.DiskLocation{Hostname: "web3", Until: &until}},
		{Part: "disk", Change: "moved", Name: "X serial s3", From: "ata2", To: "ata3"},
		{Part: "bios", Change: "changed", Name: "the firmware", Field: "version", From: "2.7", To: "2.8.1"}}}, nil
}

func (m *fakeFleet) UnadoptedMachines(context.Context, api.UnadoptedMachineFilter) (api.Page[api.UnadoptedMachine], error) {
	r := m.regs[uuidBare]
	return api.Page[api.UnadoptedMachine]{Items: []api.UnadoptedMachine{{ServerUUID: r.ServerUUID, Vendor: r.Manufacturer, Part: r.Product, Serial: r.Serial, State: string(r.State), LastSeen: r.LastSeen, Next: "muster registration approve-setup"}}}, m.checkAvailable()
}

func (m *fakeFleet) UnadoptedDisks(context.Context, api.UnadoptedDiskFilter) (api.Page[api.UnadoptedDisk], error) {
	all := []api.UnadoptedDisk{{NodeID: m.nodes[0].ID, Hostname: "web1", Name: m.hardware().Disks[1].Serial, Disk: m.hardware().Disks[1], Refused: "it holds ext4 data"}}
	if m.spare {
		all = append(all, api.UnadoptedDisk{NodeID: m.nodes[0].ID, Name: "PHLJ9 B", Disk: api.HardwareDisk{Disk: api.Disk{Path: "/dev/sdy", Serial: "PHLJ9 B"}}})
	}
	return api.Page[api.UnadoptedDisk]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) AdoptDisk(_ context.Context, id string, a api.AdoptDiskRequest) (d api.AdoptedDisk, err error) {
	if a.Disk == "PHLJ9" {
		return d, conflictError("", "", "disk PHLJ9 of node %s is not adopted: it holds ext4 data", id)
	}
	d.NodeDisk, err = m.disk(diskWeb1)
	d.Warnings = []string{"the firmware of disk X is 1.0; 1.1 is the minimum"}
	return d, err
}

func (m *fakeFleet) FirmwareMinimums(context.Context) ([]api.FirmwareMinimum, error) {
	return m.minimums, m.checkAvailable()
}

func (m *fakeFleet) SetFirmwareMinimum(_ context.Context, x api.FirmwareMinimum) (api.FirmwareMinimum, error) {
	x.SetAt, x.SetBy = noon, "operator:admin"
	m.minimums = append(m.minimums, x)
	return x, m.checkAvailable()
}

func (m *fakeFleet) RemoveFirmwareMinimum(_ context.Context, vendor, part string) error {
	if len(m.minimums) == 0 {
		return api.Problemf(api.CodeNotFound, "no minimum is set for %q of %q", part, vendor)
	}
	m.minimums = nil
	return m.checkAvailable()
}
