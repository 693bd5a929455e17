package installcheck

import (
	"cmp"
	"fmt"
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
	Links   []resource.Link // of the planned network
}

// CheckImage returns an invalid problem if an image would not start on the machine and connect. The
// warnings include everything that could not be checked.
func CheckImage(name string, v api.ImageVariant, m Machine) (warnings []string, err error) {
	unchecked := func(what string) { warnings = append(warnings, api.UncheckedPrefix+what) }
	if len(v.Disk.Contents) == 0 {
		unchecked("whether another disk has the image's labels or UUIDs, which its manifest does not list")
	}
	s := v.System
	if (s == nil || !s.Netplan) && slices.ContainsFunc(m.Links, needsNetplan) {
		warnings = append(warnings, "the network needs netplan, which muster did not find in the image; without it, "+
			"cloud-init drops routing-policy, a route's from and table, and most DHCP overrides; "+
			"declare a network resource afterwards")
	}
	if s == nil {
		unchecked("the image's cloud-init and drivers, which its manifest does not describe; " +
			"import it with muster image add")
		return warnings, nil
	}
	if len(s.Obstacles) > 0 {
		return nil, api.Invalid("image",
			"%s would never connect: %s; change the image and import it again, or use another",
			name, strings.Join(s.Obstacles, "; also, "))
	}
	for _, what := range s.Unchecked {
		unchecked(what)
	}
	if s.Kernel == nil {
		return warnings, nil
	}
	k := kernel{*s.Kernel}
	var faults []string
	if modules := diskModules(m); len(modules) == 0 {
		unchecked("the driver of the system disk, which the machine did not report")
	} else if fault := k.diskFault(modules); fault != "" {
		faults = append(faults, fault+", for the system disk "+m.Disk.Path)
	}
	for _, mac := range m.Needed {
		if !slices.ContainsFunc(m.NICs, func(n api.NIC) bool { return n.MAC == mac }) {
			m.NICs = append(slices.Clone(m.NICs), api.NIC{MAC: mac})
		}
	}
	for _, n := range m.NICs {
		switch fault := k.nicFault(nicModules(m, n), n.Part); {
		case len(nicModules(m, n)) == 0 && slices.Contains(m.Needed, n.MAC):
			unchecked("the driver of NIC " + n.MAC + ", which the machine did not report")
		case fault == "":
		case slices.Contains(m.Needed, n.MAC):
			faults = append(faults, fault+", for NIC "+n.MAC)
		default:
			warnings = append(warnings, fmt.Sprintf("NIC %s will not work: the image %s", n.MAC, fault))
		}
	}
	if fault := k.fault(linkModules(m.Links)); fault != "" {
		faults = append(faults, fault+", for the planned network")
	}
	if len(faults) > 0 {
		return nil, api.Invalid("image",
			"%s, with kernel %s, would not work on this machine: it %s; use an image for real hardware, "+
				"such as Debian's generic, or add a full kernel and its firmware "+
				"(on Ubuntu, linux-generic) and import it again",
			name, k.Release, strings.Join(faults, "; it "))
	}
	return warnings, nil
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

// nicFault is fault for a NIC with a PCI device, which may be empty. The image's kernel may be older
// than the device, or have another name for its driver.
func (k kernel) nicFault(modules []string, device string) string {
	for driver, devices := range k.NICs {
		if device != "" && listed(devices, device) && k.fault([]string{driver}) == "" {
			return ""
		}
	}
	if fault := k.fault(modules); fault != "" {
		return fault
	}
	if len(modules) > 0 && device != "" && k.NICs[modules[0]] != "" {
		return "has a driver " + modules[0] + " that is too old for the device " + device
	}
	return ""
}
