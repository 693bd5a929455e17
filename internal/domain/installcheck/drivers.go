package installcheck

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A Machine describes the hardware for which an image needs drivers.
type Machine struct {
	Disk api.Disk // the system disk
	NICs []api.NIC
	// Needed has the MAC addresses of the NICs that the planned network uses.
	Needed []string
	// Modules holds the kernel modules that the enrollment image loaded for each disk and NIC, by path
	// or MAC address.
	Modules map[string][]string
	// Controllers maps a driver's name to the ID (vendor:device) of a PCI device that leads to the system disk.
	Controllers map[string]string
	Links       []resource.Link // the interfaces of the planned network
}

// CheckImage checks the requirements for an installation that depend on the contents of a cloud image,
// and records the results in allResults. name is the image's name, for messages. It returns a
// CodeInvalid problem if the image would fail to boot on the machine, or to connect to the control
// plane.
func CheckImage(allResults api.Requirements, name string, v api.ImageVariant, m Machine) error {
	if len(v.Disk.Contents) == 0 {
		allResults.Get(api.RequireOtherDisks).AddUnchecked("whether another disk has the image's labels or UUIDs, which its manifest does not list")
	}

	// Check the image's cloud-init settings.
	system := cmp.Or(v.System, &api.ImageSystem{Unchecked: []string{
		"the image's cloud-init and drivers, which its manifest does not describe; import it with muster image add",
	}})
	if len(system.Obstacles) > 0 {
		return api.Invalid("image",
			"%s would never connect: %s; change the image and import it again, or use another",
			name, strings.Join(system.Obstacles, "; also, "))
	}
	settings := allResults.Get(api.RequireImageSettings)
	for _, what := range system.Unchecked {
		settings.AddUnchecked(what)
	}
	settings.Checked()
	if !system.Netplan && slices.ContainsFunc(m.Links, needsNetplan) {
		allResults.Get(api.RequireNetwork).AddFault("the network needs netplan, which muster did not find in the image; without it, " +
			"cloud-init drops routing-policy, a route's from and table, and most DHCP overrides; " +
			"declare a network resource afterwards")
	}

	// Check that the image's kernel has drivers for the system disk, the NICs and the planned network.
	disk := allResults.Get(api.RequireDiskController)
	nics := allResults.Get(api.RequireNICDrivers)
	if system.Kernel == nil {
		disk.AddUnchecked("the image's drivers are unknown")
		nics.AddUnchecked("the image's drivers are unknown")
		return nil
	}
	k := kernel{*system.Kernel}
	faults := k.checkNICs(nics, m)
	if fault := k.checkDisk(disk, m); fault != "" {
		faults = slices.Insert(faults, 0, fault+", for the system disk "+m.Disk.Path)
	}
	if fault := k.fault(linkModules(m.Links)); fault != "" {
		faults = append(faults, fault+", for the planned network")
	}
	if len(faults) > 0 {
		return api.Invalid("image",
			"%s, with kernel %s, would not work on this machine: it %s; use an image for real hardware, "+
				"such as Debian's generic, or add a full kernel and its firmware "+
				"(on Ubuntu, linux-generic) and import it again",
			name, k.Release, strings.Join(faults, "; it "))
	}
	disk.Checked()
	nics.Checked()
	return nil
}

// checkDisk returns why the image's kernel could not reach its root file system on the system disk, or "".
// Whatever cannot be checked is recorded in r.
func (k kernel) checkDisk(r *api.Requirement, m Machine) string {
	modules := diskModules(m)
	if fault := k.diskFault(modules); fault != "" {
		return fault
	}
	if len(modules) == 0 {
		r.AddUnchecked("the driver of the system disk, which the machine did not report")
	} else if len(m.Controllers) == 0 {
		r.AddUnchecked("the controller of the system disk, whose PCI device the machine did not report")
	}
	if k.Early == "" {
		r.AddUnchecked("whether the image's initramfs has the driver of the system disk")
	}
	for _, name := range slices.Sorted(maps.Keys(m.Controllers)) {
		device := m.Controllers[name]
		if other := k.driverOf(device); other != "" && k.diskFault([]string{other}) == "" {
			continue // the image has a usable driver for exactly this device
		}
		driver := ModuleName(name)
		if fault := k.checkDevice(r, driver, device); fault != "" {
			return fault
		}
		// The machine reports no module for a driver that is built into the enrollment image's kernel, so that
		// driver was not checked above. The image to be installed may have it as a module.
		if fault := k.diskFault([]string{driver}); fault != "" && k.Devices[driver] != "" {
			return fault
		}
	}
	return ""
}

// checkNICs returns the reasons why NICs that the planned network needs would not work. A fault of any
// other NIC does not prevent the installation, and is only recorded in r.
func (k kernel) checkNICs(r *api.Requirement, m Machine) (faults []string) {
	for _, mac := range m.Needed {
		n := api.NIC{MAC: mac}
		if i := slices.IndexFunc(m.NICs, func(n api.NIC) bool { return n.MAC == mac }); i >= 0 {
			n = m.NICs[i]
		}
		if fault := k.checkNIC(r, n, nicModules(m, n)); fault != "" {
			faults = append(faults, fault+", for NIC "+mac)
		}
	}
	for _, n := range m.NICs {
		// Pass a throwaway requirement, because it does not matter if an unused NIC cannot be checked.
		if fault := k.checkNIC(new(api.Requirement), n, nicModules(m, n)); fault != "" && !slices.Contains(m.Needed, n.MAC) {
			r.AddFault(fmt.Sprintf("NIC %s will not work: the image %s; the planned network does not need it", n.MAC, fault))
		}
	}
	return faults
}

// needsNetplan reports whether l has routing settings that cloud-init applies only if the image has
// netplan.
func needsNetplan(l resource.Link) bool {
	// The route metric is the only DHCP override that works without netplan, so ignore it.
	l.DHCP4Overrides.RouteMetric, l.DHCP6Overrides.RouteMetric = nil, nil
	var none resource.DHCPOverrides
	hasOverrides := l.DHCP4Overrides != none || l.DHCP6Overrides != none
	isPolicyRoute := func(r resource.Route) bool { return r.From != "" || r.Table != 0 }
	return hasOverrides || len(l.RoutingPolicy) > 0 || slices.ContainsFunc(l.Routes, isPolicyRoute)
}

// ModuleName returns the canonical name of a kernel module. The kernel treats hyphens in it as underscores.
func ModuleName(name string) string { return strings.ReplaceAll(name, "-", "_") }

// diskModules returns the kernel modules that the system disk needs. If the machine reported none, it
// infers the module from the disk's transport, where that is possible.
func diskModules(m Machine) []string {
	if modules := m.Modules[m.Disk.Path]; len(modules) > 0 {
		return modules
	}
	return map[string][]string{"NVMe": {"nvme"}, "virtio": {"virtio_blk"}}[m.Disk.Transport]
}

// nicModules returns the kernel modules that the machine reported for a NIC, or else the NIC's driver.
func nicModules(m Machine, n api.NIC) []string {
	if modules := m.Modules[n.MAC]; len(modules) > 0 || n.Driver == "" {
		return modules
	}
	return []string{ModuleName(n.Driver)}
}

// linkModules returns the kernel modules that the bonds, VLANs and bridges among the given links need.
func linkModules(links []resource.Link) (all []string) {
	modules := map[string]string{resource.LinkBond: "bonding", resource.LinkVLAN: "8021q",
		resource.LinkBridge: "bridge"}
	for _, l := range links {
		if module := modules[l.Type]; module != "" {
			all = append(all, module)
		}
	}
	return all
}

type kernel struct{ api.ImageKernel }

// listed reports whether word is in a space-separated list.
func listed(list, word string) bool { return strings.Contains(" "+list+" ", " "+word+" ") }

// fault says why the image's kernel cannot use one of the given kernel modules, or returns "".
func (k kernel) fault(modules []string) string {
	for _, module := range modules {
		switch {
		case !listed(k.Modules, module):
			return "lacks the driver " + module
		case listed(k.WithoutFirmware, module):
			return "lacks the firmware of the driver " + module
		}
	}
	return ""
}

// diskFault is like fault, but also requires the modules to be in the initramfs, if its contents are known.
func (k kernel) diskFault(modules []string) string {
	late := ""
	if i := slices.IndexFunc(modules, func(m string) bool { return !listed(k.Early, m) }); i >= 0 && k.Early != "" {
		late = "lacks the driver " + modules[i] + " in its initramfs"
	}
	return cmp.Or(k.fault(modules), late)
}

// checkNIC returns why the image has no working driver for a NIC, or "". modules lists the kernel modules
// that the NIC uses now. Whatever cannot be checked is recorded in r.
func (k kernel) checkNIC(r *api.Requirement, n api.NIC, modules []string) string {
	if k.driverOf(n.Part) != "" {
		return ""
	}
	if len(modules) == 0 {
		r.AddUnchecked("the driver of NIC " + n.MAC + ", which the machine did not report")
		return ""
	}
	if fault := k.fault(modules); fault != "" {
		return fault
	}
	if n.Part == "" && k.Devices[modules[0]] == "" {
		return "" // the NIC is not a PCI device, so the driver's name is all that can be compared
	}
	return k.checkDevice(r, modules[0], n.Part)
}

// driverOf returns a usable driver that lists exactly this PCI device, or "". The driver may have another
// name in the image's kernel than in the enrollment image, which the machine runs now.
func (k kernel) driverOf(device string) string {
	for _, driver := range slices.Sorted(maps.Keys(k.Devices)) {
		if device != "" && listed(k.Devices[driver], device) && k.fault([]string{driver}) == "" {
			return driver
		}
	}
	return ""
}

// checkDevice returns a fault if the image's driver does not support a PCI device, and otherwise "". The
// image's kernel may be older than the device, or may have dropped support for it. device has the form
// vendor:device, and is empty if unknown. Whatever cannot be checked is recorded in r.
func (k kernel) checkDevice(r *api.Requirement, driver, device string) string {
	vendor, _, _ := strings.Cut(device, ":")
	// lists reports whether the driver's list of IDs covers the device, exactly or by a wildcard. An entry
	// counts only if it ends with the given suffix.
	lists := func(suffix string) bool {
		ids := []string{device, vendor + ":*", "*"}
		return slices.ContainsFunc(ids, func(id string) bool { return listed(k.Devices[driver], id+suffix) })
	}
	isSupported := lists("")
	mayBeSupported := lists("?") // the driver supports only some cards with this ID
	switch {
	case k.Devices[driver] == "", device == "" && !isSupported:
		r.AddUnchecked("whether the image's driver " + driver + " supports the device " + cmp.Or(device, "that the machine has"))
	case isSupported:
	case mayBeSupported:
		r.AddUnchecked("whether the image's driver " + driver + " supports this card; it lists only some with the device " + device)
	default:
		return "has a driver " + driver + " that has dropped or is too old for the device " + device
	}
	return ""
}
