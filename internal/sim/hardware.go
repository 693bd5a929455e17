package sim

import (
	"fmt"

	"muster.internal/api"
)

// Hardware returns machine n of a simulated fleet, counting from 1. The result depends
// only on n. Odd machines have a BIOS. Disks vary between machines, and some contain
// old data.
func Hardware(n int) *Machine {
	m := &Machine{
		Name: fmt.Sprintf("m%02d", n), Firmware: UEFI,
		UUID:         fmt.Sprintf("5ca1ab1e-%04x-4000-8000-5254007700%02x", n, n&0xff),
		Serial:       fmt.Sprintf("SIM%05d", n),
		Manufacturer: "Muster Simulation", Product: "Simulated 1U",
		MemoryMiB: 65536,
		MACs:      []string{macAddress(0, n), macAddress(1, n)},
	}
	m.Cable(1, n)
	if n%2 == 1 {
		m.Firmware = BIOSiPXE
	}
	switch n % 4 {
	case 0: // one small disk
		m.AddDisks(1, 480e9, true)
	case 1: // two SSDs
		m.AddDisks(2, 960e9, true)
	case 2: // four hard disks and an SSD for the log
		m.AddDisks(4, 4e12, false)
		m.AddDisks(1, 240e9, true)
	case 3: // two SSDs, with an old file system on the second
		m.AddDisks(2, 960e9, true)
		m.Disks[1].Contents = []api.Content{{Kind: "ext4", Name: "old-root"}}
	}
	return m
}

// Cable connects the machine's first NIC to the given port of the rack's first switch, the second NIC to
// the same port of the second switch, and so on.
func (m *Machine) Cable(rack, port int) {
	m.Neighbors = map[string]api.Neighbor{}
	for i, mac := range m.MACs {
		m.Neighbors[mac] = api.Neighbor{
			Chassis: macAddress(8+i, rack), // the offset keeps the switches' addresses apart from the NICs'
			Name:    fmt.Sprintf("r%d-tor-%c", rack, 'a'+i),
			Port:    fmt.Sprint("Ethernet", port),
		}
	}
}

// macAddress returns the address of the NIC with index nic in machine n.
func macAddress(nic, n int) string {
	return fmt.Sprintf("52:54:00:%02x:%02x:%02x", 0x77+nic, n>>8&0xff, n&0xff)
}

// AddDisks adds count identical disks to the machine.
func (m *Machine) AddDisks(count int, bytes int64, ssd bool) {
	for range count {
		i := len(m.Disks)
		model := "Spinner 7200"
		if ssd {
			model = "Flash 3"
		}
		m.Disks = append(m.Disks, api.Disk{
			Path: fmt.Sprintf("/dev/sd%c", 'a'+i), Vendor: "SIMDISK", Model: model,
			Serial: fmt.Sprintf("%s-%d", m.Serial, i+1), WWN: fmt.Sprintf("0x5000c500%s%04x", m.UUID[9:13], i+1),
			Size: bytes, Transport: "SCSI", SSD: ssd,
		})
	}
}
