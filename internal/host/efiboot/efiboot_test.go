//go:build linux

package efiboot

import (
	"encoding/hex"
	"slices"
	"testing"
)

type firmware struct {
	*testing.T
	Variables
}

// newFirmware returns variables with one entry for each path, in that order.
func newFirmware(t *testing.T, paths ...DevicePath) firmware {
	f := firmware{t, Variables(t.TempDir())}
	var order []uint16
	for n, path := range paths {
		f.check(f.write(entryName(uint16(n)), append(loadOption("other", path), "options"...)))
		order = append(order, uint16(n))
	}
	f.set("BootOrder", order...)
	return f
}

func (f firmware) check(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f firmware) set(name string, numbers ...uint16) { f.check(f.write(name, encodeNumbers(numbers))) }

func (f firmware) expect(name string, want ...uint16) {
	f.Helper()
	if got, err := f.readNumbers(name); err != nil || !slices.Equal(got, want) {
		f.Errorf("%s = %v, %v; want %v", name, got, err, want)
	}
}

// netboot boots entry n.
func (f firmware) netboot(n uint16) DevicePath {
	f.set("BootCurrent", n)
	path, err := f.Netboot()
	f.check(err)
	return path
}

const ipv4, ipv6 = 12, 13

func nic(n, protocol byte) DevicePath {
	return slices.Concat(node(1, 1, []byte{0, n}), node(messagingNode, macSubtype, []byte{n}), node(messagingNode, protocol, nil), []byte(endOfPath))
}

func disk(n byte) DevicePath { return LoaderPath(Partition{Signature: [16]byte{n}}, "loader") }

func TestBootOrder(t *testing.T) {
	f := newFirmware(t, disk(9), nic(1, ipv6), nic(1, ipv4), nic(2, ipv6), nic(2, ipv4))
	f.check(f.write("Boot0005", []byte{1})) // malformed
	f.set("BootNext", 1)
	netboot := f.netboot(2)
	for range 2 {
		f.check(f.SetEntries(netboot, LoaderPath(Partition{15, 0x2000, 0x8000, true, [16]byte{0xab}}, `\a`)))
		f.expect("BootOrder", 1, 2, 4, 6, 0, 3)
	}
	const want = "01000000" + "3800" + "6d00750073007400650072000000" +
		"04012a00" + "0f000000" + "0020000000000000" + "0080000000000000" + "ab000000000000000000000000000000" + "0202" +
		"04040a00" + "5c0061000000" + "7fff0400"
	if got, _ := f.read("Boot0006"); hex.EncodeToString(got) != want {
		t.Errorf("entry = %x, want %s", got, want)
	}

	f.set("BootOrder", 0, 2, 6, 3)
	f.check(f.PutFirst(netboot))
	f.expect("BootOrder", 2, 0, 6, 3)
	f.set("BootOrder", 6, 3)
	f.check(f.PutFirst(netboot))
	f.expect("BootOrder", 2, 6, 3)
	f.check(f.PutFirst(nic(9, ipv4))) // the NIC was replaced
	f.expect("BootOrder", 2, 3, 6)
}

func TestEntriesOfAMirror(t *testing.T) {
	vendor := func(n byte) DevicePath { return node(1, 4, []byte{n}) }
	f := newFirmware(t, vendor(0), vendor(1), vendor(2)) // a disk, a shell and a NIC
	netboot := f.netboot(2)
	f.check(f.SetEntries(netboot, disk(1), disk(2)))
	f.expect("BootOrder", 2, 3, 4, 0, 1)
	f.check(f.BootNextFromNetwork())
	f.expect("BootNext") // it would only be tried twice

	f.set("BootOrder", 0, 3, 4, 2, 1) // the firmware has moved the disks ahead
	f.check(f.BootNextFromNetwork())
	f.check(f.CancelBootNext())
	f.expect("BootNext", 2)
	f.check(f.SetEntries(nil, disk(3), disk(2)))
	f.expect("BootOrder", 2, 5, 4, 0, 1)
	f.check(f.BootNextFromDisk())
	f.expect("BootNext", 4)
	f.check(f.CancelBootNext())
	f.expect("BootNext")

	f.check(f.SetEntries(nil))
	f.expect("BootOrder", 2, 0, 1)
	if all, _, _ := f.entries(); len(all) != 3 || f.BootNextFromDisk() == nil {
		t.Errorf("entries are left: %v", all)
	}
}
