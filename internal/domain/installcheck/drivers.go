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

// A Machine is the hardware that an image must drive.
type Machine struct {
	Disk api.Disk // the system disk
	NICs []api.NIC
	// Needed has the MAC addresses of the NICs that the planned network uses.
	Needed []string
	// Modules holds the kernel modules that the enrollment image loaded for each disk and NIC, by path
	// or MAC address.
	Modules map[string][]string
	// Controllers holds the PCI devices that lead to the system disk, by their drivers.
	Controllers map[string]string
	Links       []resource.Link // of the planned network
}

// CheckImage records the requirements that depend on the content of an image. It returns an invalid problem if
// the image would not start on the machine and connect.
func CheckImage(all api.Requirements, name string, v api.ImageVariant, m Machine) error {
	if len(v.Disk.Contents) == 0 {
		all.Get(api.RequireOtherDisks).AddUnchecked("whether another disk has the image's labels or UUIDs, which its manifest does not list")
	}
	s := cmp.Or(v.System, &api.ImageSystem{Unchecked: []string{
		"the image's cloud-init and drivers, which its manifest does not describe; import it with muster image add",
	}})
	if len(s.Obstacles) > 0 {
		return api.Invalid("image",
			"%s would never connect: %s; change the image and import it again, or use another",
			name, strings.Join(s.Obstacles, "; also, "))
	}
	settings, disk, nics := all.Get(api.RequireImageSettings), all.Get(api.RequireDiskController), all.Get(api.RequireNICDrivers)
	for _, what := range s.Unchecked {
		settings.AddUnchecked(what)
	}
	settings.Checked()
	if !s.Netplan && slices.ContainsFunc(m.Links, needsNetplan) {
		all.Get(api.RequireNetwork).AddFault("the network needs netplan, which muster did not find in the image; without it, " +
			"cloud-init drops routing-policy, a route's from and table, and most DHCP overrides; " +
			"declare a network resource afterwards")
	}
	if s.Kernel == nil {
		disk.AddUnchecked("the image's drivers are unknown")
		nics.AddUnchecked("the image's drivers are unknown")
		return nil
	}
	k := kernel{*s.Kernel}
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

// checkDisk returns why the image could not find its root, or "". It records what it cannot compare.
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
			continue
		}
		driver := ModuleName(name)
		if fault := k.checkDevice(r, driver, device); fault != "" {
			return fault
		}
		// A driver that the enrollment image has built in is not among the modules, but the image may need to load it.
		if fault := k.diskFault([]string{driver}); fault != "" && k.Devices[driver] != "" {
			return fault
		}
	}
	return ""
}

// checkNICs returns why the NICs that the network needs would not work. It records the faults of the others.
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
		// Doubts about a NIC that the network does not use are of no interest.
		if fault := k.checkNIC(new(api.Requirement), n, nicModules(m, n)); fault != "" && !slices.Contains(m.Needed, n.MAC) {
			r.AddFault(fmt.Sprintf("NIC %s will not work: the image %s; the planned network does not need it", n.MAC, fault))
		}
	}
	return faults
}

// needsNetplan reports whether l has routing that cloud-init's own renderers leave out.
func needsNetplan(l resource.Link) bool {
	l.DHCP4Overrides.RouteMetric, l.DHCP6Overrides.RouteMetric = nil, nil
	var none resource.DHCPOverrides
	return len(l.RoutingPolicy) > 0 || l.DHCP4Overrides != none || l.DHCP6Overrides != none ||
		slices.ContainsFunc(l.Routes, func(r resource.Route) bool { return r.From != "" || r.Table != 0 })
}

// ModuleName returns the name by which the kernel knows a module, for which hyphens and underscores are alike.
func ModuleName(name string) string { return strings.ReplaceAll(name, "-", "_") }

func diskModules(m Machine) []string {
	if modules := m.Modules[m.Disk.Path]; len(modules) > 0 {
		return modules
	}
	return map[string][]string{"NVMe": {"nvme"}, "virtio": {"virtio_blk"}}[m.Disk.Transport]
}

func nicModules(m Machine, n api.NIC) []string {
	if modules := m.Modules[n.MAC]; len(modules) > 0 || n.Driver == "" {
		return modules
	}
	return []string{ModuleName(n.Driver)}
}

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

func listed(list, word string) bool { return strings.Contains(" "+list+" ", " "+word+" ") }

// fault says why one of the modules cannot be used, or returns "".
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

func (k kernel) diskFault(modules []string) string {
	late := ""
	if i := slices.IndexFunc(modules, func(m string) bool { return !listed(k.Early, m) }); i >= 0 && k.Early != "" {
		late = "lacks the driver " + modules[i] + " in its initramfs"
	}
	return cmp.Or(k.fault(modules), late)
}

// checkNIC returns why the image cannot drive a NIC, or "". It records what it cannot compare.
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
		return "" // it is no PCI device, so the driver's name is all that can be compared
	}
	return k.checkDevice(r, modules[0], n.Part)
}

// driverOf returns a usable driver that lists exactly this PCI device, or "". The image's kernel may have
// another name for it than the enrollment image.
func (k kernel) driverOf(device string) string {
	for _, driver := range slices.Sorted(maps.Keys(k.Devices)) {
		if device != "" && listed(k.Devices[driver], device) && k.fault([]string{driver}) == "" {
			return driver
		}
	}
	return ""
}

// checkDevice returns a fault if a driver does not list a PCI device, which may be empty. The image's kernel may be
// older than the device, or have dropped it.
func (k kernel) checkDevice(r *api.Requirement, driver, device string) string {
	vendor, _, _ := strings.Cut(device, ":")
	lists := func(suffix string) bool {
		return slices.ContainsFunc([]string{device, vendor + ":*", "*"}, func(id string) bool { return listed(k.Devices[driver], id+suffix) })
	}
	switch {
	case k.Devices[driver] == "" || device == "" && !lists(""):
		r.AddUnchecked("whether the image's driver " + driver + " supports the device " + cmp.Or(device, "that the machine has"))
	case lists(""):
	case lists("?"):
		r.AddUnchecked("whether the image's driver " + driver + " supports this card; it lists only some with the device " + device)
	default:
		return "has a driver " + driver + " that has dropped or is too old for the device " + device
	}
	return ""
}
