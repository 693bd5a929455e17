package hardware

import (
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

const pciBus = "bus/pci/devices"

// consoleVendors holds the PCI vendor IDs of the display adapters in BMCs and virtual machines, which
// do not count as GPUs: ASPEED, Matrox, Huawei, Cirrus, QEMU, Red Hat (two), VMware and Microsoft.
var consoleVendors = []string{"1a03", "102b", "19e5", "1013", "1234", "1af4", "1b36", "15ad", "1414"}

// pciKind returns the kind of a device by its class code, or "" if the inventory omits it.
func pciKind(class, vendor string) api.PCIKind {
	const accelerator, display, nvme = "12", "03", "0108"
	switch {
	case strings.HasPrefix(class, accelerator), strings.HasPrefix(class, display) && !slices.Contains(consoleVendors, vendor):
		return api.PCIGPU
	case strings.HasPrefix(class, nvme):
		return api.PCINVMe
	}
	for prefix, kind := range controllerKinds {
		if strings.HasPrefix(class, prefix) {
			return api.PCIKind(kind)
		}
	}
	return ""
}

// listPCIDevices returns the GPUs, network cards, storage controllers and NVMe drives, with or without a driver.
func listPCIDevices(sys fs.FS) (all []api.PCIDevice) {
	functions, _ := fs.ReadDir(sys, pciBus)
	for _, f := range functions {
		dir := path.Join(pciBus, f.Name())
		read := func(name string) string { return strings.TrimPrefix(ReadAttribute(sys, path.Join(dir, name)), "0x") }
		d := api.PCIDevice{Kind: pciKind(read("class"), read("vendor")), Address: f.Name()}
		if d.Kind == "" {
			continue
		}
		if _, err := fs.Lstat(sys, path.Join(dir, "physfn")); err == nil {
			continue // SR-IOV virtual functions come and go with the machine's guests
		}
		// List a card with several functions of one kind, such as a NIC with two ports, only once.
		device, _, _ := strings.Cut(d.Address, ".")
		if slices.ContainsFunc(all, func(o api.PCIDevice) bool { return o.Kind == d.Kind && strings.HasPrefix(o.Address, device+".") }) {
			continue
		}
		d.Part = read("vendor") + ":" + read("device")
		if subvendor := read("subsystem_vendor"); subvendor != "" {
			d.Subsystem = subvendor + ":" + read("subsystem_device")
		}
		if driver, err := fs.ReadLink(sys, path.Join(dir, "driver")); err == nil {
			d.Driver = path.Base(driver)
		}
		// A suspended device's link is down, and reading the link's state may wake the device.
		if read("power/runtime_status") != "suspended" {
			d.Link, d.MaxLink = readPCIeLink(sys, dir, "current"), readMaxPCIeLink(sys, dir)
		}
		all = append(all, d)
	}
	return all[:min(len(all), inventory.MaxPCIDevices)]
}

// readMaxPCIeLink returns the best link that a device and the port above it support.
func readMaxPCIeLink(sys fs.FS, dir string) api.PCIeLink {
	best := readPCIeLink(sys, dir, "max")
	target, _ := fs.ReadLink(sys, dir) // in the link's target, the device's parent directory is its port
	if port := readPCIeLink(sys, path.Join(pciBus, path.Base(path.Dir(target))), "max"); port.Width > 0 && port.SpeedMTs > 0 {
		best = api.PCIeLink{Width: min(best.Width, port.Width), SpeedMTs: min(best.SpeedMTs, port.SpeedMTs)}
	}
	return best
}

// readPCIeLink returns the width and speed of a device's PCIe link. The last argument is "current" or
// "max". A device without a PCIe link reports a width of 0, 63 or 255, and gets the zero value.
func readPCIeLink(sys fs.FS, dir, which string) api.PCIeLink {
	width, err := strconv.ParseInt(ReadAttribute(sys, path.Join(dir, which+"_link_width")), 10, 64)
	if err != nil {
		return api.PCIeLink{}
	}
	if width < 1 || width > 32 {
		return api.PCIeLink{}
	}
	speed, _, _ := strings.Cut(ReadAttribute(sys, path.Join(dir, which+"_link_speed")), " ") // "16.0 GT/s PCIe" or "Unknown"
	gigatransfers, _ := strconv.ParseFloat(speed, 64)
	return api.PCIeLink{Width: width, SpeedMTs: int64(gigatransfers * 1000)}
}

// pciFunctionOf returns the address of the PCI function that a NIC belongs to, or "".
func pciFunctionOf(sys fs.FS, nic string) (address string) {
	target, _ := fs.ReadLink(sys, path.Join("class/net", nic))
	for part := range strings.SplitSeq(target, "/") {
		if slotParts().pciFunction.MatchString(part) {
			address = part // the last match counts, because the earlier ones are bridges
		}
	}
	return address
}

// linkSpeed returns a NIC's speed in megabits per second, or 0 without a link.
func linkSpeed(sys fs.FS, nic string) int64 {
	speed, _ := strconv.ParseInt(ReadAttribute(sys, path.Join("class/net", nic, "speed")), 10, 32)
	if speed < 0 || speed == 65535 || speed > 1<<30 { // drivers use these values for an unknown speed
		return 0
	}
	return speed
}

// UpdateLinkSpeeds reads the speeds of nics again. A link takes seconds to come up, so an earlier reading
// may have found no speed.
func (m *System) UpdateLinkSpeeds(nics []api.NIC) {
	for i := range nics {
		nics[i].SpeedMbps = linkSpeed(m.Sys, nics[i].Name)
	}
}
