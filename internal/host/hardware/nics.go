package hardware

import (
	"cmp"
	"io/fs"
	"net"
	"path"
	"slices"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
)

// physicalNICs returns the names of the network interfaces that are backed by a device. That excludes
// bridges, bonds, VLANs, tunnels and veth pairs. It also omits SR-IOV virtual functions, which come and
// go with virtual machines, and which it recognizes by their link "physfn".
func physicalNICs(sys fs.FS) []string {
	var all []string
	for _, n := range InterfaceNames(sys) {
		device := path.Join("class/net", n, "device")
		if _, err := fs.Stat(sys, device); err != nil {
			continue
		}
		if _, err := fs.Lstat(sys, path.Join(device, "physfn")); err != nil {
			all = append(all, n)
		}
	}
	return all
}

// bmcAdapters lists the USB vendor IDs, or vendor and product IDs, with which BMCs present a
// network adapter to their host. Such an adapter often has the same MAC address on every board, so it
// cannot identify a machine.
var bmcAdapters = []string{
	"46b/",       // AMI
	"557/",       // ATEN, on Supermicro boards
	"b1f/",       // Insyde, on Supermicro boards
	"413c/a102/", // Dell iDRAC
	"3f0/2927/",  // HPE iLO
	"4b3/4010/",  // IBM IMM and Lenovo XClarity Controller
	"1d6b/",      // Linux USB gadgets, as in OpenBMC
	"525/",       // older Linux USB gadgets
}

// identifiesMachine reports whether a NIC's address is stable and belongs to this machine
// alone. A locally administered address can qualify, because hypervisors assign such addresses.
func identifiesMachine(sys fs.FS, nic string) bool {
	attribute := func(name string) string { return ReadAttribute(sys, path.Join("class/net", nic, name)) }
	// Unless addr_assign_type is 0 (NET_ADDR_PERM), the current address was generated, copied from another
	// interface or set by a program. The NIC then qualifies only if its driver also knows a factory address.
	if kind := attribute("addr_assign_type"); kind != "" && kind != "0" && factoryMAC(nic) == "" {
		return false
	}
	uevent, _ := fs.ReadFile(sys, path.Join("class/net", nic, "device/uevent"))
	for line := range strings.Lines(string(uevent)) {
		product, isUSB := strings.CutPrefix(line, "PRODUCT=")
		if isUSB && slices.ContainsFunc(bmcAdapters, func(id string) bool { return strings.HasPrefix(product, id) }) {
			return false
		}
	}
	return true
}

// permanentMACs returns the sorted addresses of the given NICs.
func (m *System) permanentMACs(nics []string) (macs []string) {
	for _, n := range nics {
		if mac := permanentMAC(m.Sys, n); mac != "" {
			macs = append(macs, mac)
		}
	}
	slices.Sort(macs)
	return slices.Compact(macs)
}

// permanentMAC returns a NIC's factory address. If it has none, as with some virtual
// NICs, it returns the current address.
func permanentMAC(sys fs.FS, nic string) string {
	mac, _ := api.ParseMAC(cmp.Or(factoryMAC(nic), ReadAttribute(sys, path.Join("class/net", nic, "address"))))
	return mac
}

// factoryMAC returns the address that a NIC's driver reports as permanent, or "".
func factoryMAC(nic string) string {
	var perm struct { // struct ethtool_perm_addr
		cmd, size uint32
		data      [32]byte
	}
	perm.cmd, perm.size = unix.ETHTOOL_GPERMADDR, uint32(len(perm.data))
	var req struct { // struct ifreq
		name [unix.IFNAMSIZ]byte
		data unsafe.Pointer
		_    [16]byte
	}
	copy(req.name[:unix.IFNAMSIZ-1], nic)
	req.data = unsafe.Pointer(&perm)
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return ""
	}
	defer unix.Close(s)
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(s), unix.SIOCETHTOOL, uintptr(unsafe.Pointer(&req)))
	if errno != 0 {
		return ""
	}
	if perm.size != 6 || [6]byte(perm.data[:6]) == [6]byte{} {
		return ""
	}
	return net.HardwareAddr(perm.data[:6]).String()
}

// InterfaceNames returns the names of all network interfaces except the loopback.
func InterfaceNames(sys fs.FS) []string {
	entries, _ := fs.ReadDir(sys, "class/net")
	var all []string
	for _, e := range entries {
		if e.Name() != "lo" {
			all = append(all, e.Name())
		}
	}
	return all
}
