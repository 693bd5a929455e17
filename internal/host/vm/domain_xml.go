package vm

import (
	"encoding/json"
	"encoding/xml"
	"fmt"
	"path/filepath"

	"libvirt.org/go/libvirtxml"

	"muster.internal/api/resource"
)

const (
	architecture    = "x86_64"
	markerNamespace = "urn:muster:vm"
	seedFile        = "seed.iso"
	cephConfig      = "/etc/ceph/ceph.conf"
)

// A layout is everything that determines a libvirt domain (a virtual machine). Both nodes of a live
// migration build the domain from their own declaration, so the source node cannot make the destination
// open other files. Changing the devices or their PCI slots breaks migration from older agents.
type layout struct {
	VM          resource.VM `json:"vm"`
	Directory   string      `json:"directory"` // holds the disk files
	Accelerator string      `json:"-"`
	Machine     string      `json:"-"`
	HasSeed     bool        `json:"-"`
	// CephUsers has the Ceph user name with which this node opens each disk on Ceph, by the disk's name.
	CephUsers map[string]string `json:"-"`
}

// PCI slots. The disk with cloud-init's seed comes last, so that its presence does not change the guest's
// names for the other disks.
const (
	slotVideo = 2 + iota
	slotNetwork
	slotRandom
	slotFirstDisk = 8
	slotSeed      = 30
)

func slot(n int) *libvirtxml.DomainAddress {
	return &libvirtxml.DomainAddress{PCI: &libvirtxml.DomainAddressPCI{Domain: new(uint), Bus: new(uint), Slot: new(uint(n)), Function: new(uint)}}
}

func diskTarget(index int) string { return fmt.Sprintf("vd%c", 'a'+index) }

func diskFile(directory string, d resource.VMDisk) string {
	return filepath.Join(directory, d.Name+".qcow2")
}

// A marker in a domain's metadata shows that muster created it, and lets an agent that has lost
// its state rebuild its record of the virtual machine. The field Layout holds the domain's layout as JSON.
type marker struct {
	XMLName xml.Name
	Layout  string `xml:",chardata"`
}

func newMarker(l layout) string {
	text, _ := json.Marshal(l) // plain values always marshal
	element, _ := xml.Marshal(marker{xml.Name{Space: markerNamespace, Local: "guest"}, string(text)})
	return string(element)
}

func parseMarker(text string) (l layout, err error) {
	var m marker
	if err := xml.Unmarshal([]byte(text), &m); err != nil {
		return l, err
	}
	err = json.Unmarshal([]byte(m.Layout), &l)
	return l, err
}

func (l layout) domainXML() (string, error) {
	v := &l.VM
	devices := &libvirtxml.DomainDeviceList{
		Controllers: []libvirtxml.DomainController{{Type: "usb", Model: "none"}},
		MemBalloon:  &libvirtxml.DomainMemBalloon{Model: "none"},
		// Some boot loaders of cloud images fail without a display.
		Videos: []libvirtxml.DomainVideo{{Model: libvirtxml.DomainVideoModel{Type: "vga", VRam: 4096}, Address: slot(slotVideo)}},
		RNGs: []libvirtxml.DomainRNG{{Model: "virtio", Address: slot(slotRandom),
			Backend: &libvirtxml.DomainRNGBackend{Random: &libvirtxml.DomainRNGBackendRandom{Device: "/dev/urandom"}}}},
		Serials: []libvirtxml.DomainSerial{{Source: &libvirtxml.DomainChardevSource{Pty: &libvirtxml.DomainChardevSourcePty{}},
			Log: &libvirtxml.DomainChardevLog{File: serialLogFile(v.Name), Append: "on"}}},
	}
	for i := range v.Disks {
		devices.Disks = append(devices.Disks, l.disk(i))
	}
	if l.HasSeed {
		devices.Disks = append(devices.Disks, libvirtxml.DomainDisk{
			Device:   "disk",
			Driver:   &libvirtxml.DomainDiskDriver{Name: "qemu", Type: "raw"},
			Source:   fileSource(filepath.Join(l.Directory, seedFile)),
			Target:   &libvirtxml.DomainDiskTarget{Dev: "vdz", Bus: "virtio"},
			ReadOnly: &libvirtxml.DomainDiskReadOnly{},
			Address:  slot(slotSeed),
		})
	}
	if v.Bridge != "" {
		devices.Interfaces = []libvirtxml.DomainInterface{{
			MAC:     &libvirtxml.DomainInterfaceMAC{Address: v.MACAddress()},
			Model:   &libvirtxml.DomainInterfaceModel{Type: "virtio"},
			Address: slot(slotNetwork),
			Source:  &libvirtxml.DomainInterfaceSource{Bridge: &libvirtxml.DomainInterfaceSourceBridge{Bridge: v.Bridge}},
			// The size of the NIC's boot ROM differs between distributions, which would prevent migration.
			ROM: &libvirtxml.DomainROM{Enabled: "no"},
		}}
	}
	d := libvirtxml.Domain{
		Type:     l.Accelerator,
		Name:     v.Name,
		UUID:     v.UUID(),
		Metadata: &libvirtxml.DomainMetadata{XML: newMarker(l)},
		Memory:   &libvirtxml.DomainMemory{Value: uint(v.MemoryMiB), Unit: "MiB"},
		VCPU:     &libvirtxml.DomainVCPU{Value: uint(v.CPUs)},
		OS: &libvirtxml.DomainOS{
			Type:        &libvirtxml.DomainOSType{Type: "hvm", Arch: architecture, Machine: l.Machine},
			BootDevices: []libvirtxml.DomainBootDevice{{Dev: "hd"}},
		},
		CPU: &libvirtxml.DomainCPU{
			Mode:     "custom",
			Match:    "exact",
			Model:    &libvirtxml.DomainCPUModel{Value: v.Model(), Fallback: "forbid"},
			Topology: &libvirtxml.DomainCPUTopology{Sockets: 1, Cores: v.CPUs, Threads: 1},
		},
		Features: &libvirtxml.DomainFeatureList{ACPI: &libvirtxml.DomainFeature{}, APIC: &libvirtxml.DomainFeatureAPIC{}},
		Devices:  devices,
	}
	return d.Marshal()
}

func (l layout) disk(index int) libvirtxml.DomainDisk {
	d := l.VM.Disks[index]
	disk := libvirtxml.DomainDisk{
		Device:  "disk",
		Serial:  d.Name,
		Target:  &libvirtxml.DomainDiskTarget{Dev: diskTarget(index), Bus: "virtio"},
		Address: slot(slotFirstDisk + index),
		Driver:  &libvirtxml.DomainDiskDriver{Name: "qemu", Type: "qcow2", Discard: "unmap"},
		Source:  fileSource(diskFile(l.Directory, d)),
	}
	if c := d.Ceph; c != nil {
		disk.Driver.Type, disk.Driver.Cache = "raw", "none"
		disk.Source = &libvirtxml.DomainDiskSource{Network: &libvirtxml.DomainDiskSourceNetwork{
			Protocol: "rbd", Name: c.Pool + "/" + c.Image, Config: &libvirtxml.DomainDiskSourceNetworkConfig{File: cephConfig},
			Auth: &libvirtxml.DomainDiskAuth{Username: l.CephUsers[d.Name], Secret: &libvirtxml.DomainDiskSecret{Type: "ceph", Usage: secretUsage(&l.VM, d)}},
		}}
	}
	return disk
}

func fileSource(path string) *libvirtxml.DomainDiskSource {
	return &libvirtxml.DomainDiskSource{File: &libvirtxml.DomainDiskSourceFile{File: path}}
}
