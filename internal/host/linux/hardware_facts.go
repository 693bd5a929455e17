package linux

import (
	"io/fs"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Facts reads the machine's firmware identity, memory and NICs. The caller adds the
// disks, the public key and the agent version.
func (m *Machine) Facts() (inventory.Facts, error) {
	f := factsFrom(m.Sys, m.Proc, os.DirFS("/"))
	if host, err := os.Hostname(); err == nil && host != "(none)" {
		f.Hostname = host
	}
	f.MACs = nil
	for _, n := range physicalNICs(m.Sys) {
		f.MACs = append(f.MACs, permanentMAC(m.Sys, n))
	}
	slices.Sort(f.MACs)
	f.MACs = slices.DeleteFunc(slices.Compact(f.MACs), func(s string) bool { return s == "" })
	if f.UUID == "" && len(f.MACs) > 0 {
		// Derive a UUID from the first NIC's address, as some firmware does.
		f.UUID = "00000000-0000-0000-0000-" + strings.ReplaceAll(f.MACs[0], ":", "")
	}
	if f.Hostname == "" && len(f.MACs) > 0 {
		f.Hostname = strings.ReplaceAll(f.MACs[0], ":", "-")
	}
	if m.UUID == "" && inventory.SharedUUID(f.UUID) && len(f.MACs) > 0 {
		// The firmware's UUID is a vendor default. The booter normally assigns a
		// replacement, but a machine that was not netbooted must derive its own.
		if own, ok := inventory.BuiltinShared().DeriveUUID(f.Serial, f.MACs[0]); ok {
			f.UUID = own
		}
	}
	if m.UUID == "" {
		uuid, err := api.ParseUUID(f.UUID)
		if err != nil {
			return f, err
		}
		m.UUID = uuid
	}
	f.UUID = m.UUID
	return f, nil
}

func factsFrom(sys, proc, root fs.FS) inventory.Facts {
	dmi := func(name string) string { return readAttribute(sys, "class/dmi/id/"+name) }
	f := inventory.Facts{
		Manufacturer: dmi("sys_vendor"), Product: dmi("product_name"), Serial: inventory.RealSerial(dmi("product_serial")),
		CPUs: int64(runtime.NumCPU()), Firmware: "bios",
	}
	if uuid, err := api.ParseUUID(dmi("product_uuid")); err == nil {
		f.UUID = uuid
	} else if id := readAttribute(root, "etc/machine-id"); len(id) == 32 {
		f.UUID, _ = api.ParseUUID(id[:8] + "-" + id[8:12] + "-" + id[12:16] + "-" + id[16:20] + "-" + id[20:])
	}
	if _, err := fs.Stat(sys, "firmware/efi"); err == nil {
		f.Firmware = "uefi"
	}
	b, _ := fs.ReadFile(proc, "meminfo")
	for line := range strings.Lines(string(b)) {
		if w := strings.Fields(line); len(w) > 1 && w[0] == "MemTotal:" {
			kib, _ := strconv.ParseInt(w[1], 10, 64)
			f.MemoryMiB = kib >> 10
		}
	}
	return f
}

// physicalNICs returns the names of the NICs that are backed by a device.
func physicalNICs(sys fs.FS) []string {
	var all []string
	for _, n := range nicNamesOf(sys) {
		if _, err := fs.Stat(sys, path.Join("class/net", n, "device")); err == nil {
			all = append(all, n)
		}
	}
	return all
}

// permanentMAC returns a NIC's factory address. If it has none, as with some virtual
// NICs, it returns the current address.
func permanentMAC(sys fs.FS, nic string) string {
	var perm struct {
		cmd, size uint32
		data      [32]byte
	}
	perm.cmd, perm.size = unix.ETHTOOL_GPERMADDR, uint32(len(perm.data))
	var req struct {
		name [unix.IFNAMSIZ]byte
		data unsafe.Pointer
		_    [16]byte
	}
	copy(req.name[:unix.IFNAMSIZ-1], nic)
	req.data = unsafe.Pointer(&perm)
	if s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0); err == nil {
		defer unix.Close(s)
		_, _, e := unix.Syscall(unix.SYS_IOCTL, uintptr(s), unix.SIOCETHTOOL, uintptr(unsafe.Pointer(&req)))
		if e == 0 && perm.size == 6 && [6]byte(perm.data[:6]) != [6]byte{} {
			return formatMAC(perm.data[:6])
		}
	}
	mac, _ := api.ParseMAC(readAttribute(sys, path.Join("class/net", nic, "address")))
	return mac
}

func formatMAC(b []byte) string {
	const hex = "0123456789abcdef"
	var s strings.Builder
	for i, o := range b {
		if i > 0 {
			s.WriteByte(':')
		}
		s.WriteByte(hex[o>>4])
		s.WriteByte(hex[o&15])
	}
	return s.String()
}
