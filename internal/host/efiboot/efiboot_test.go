//go:build linux

package efiboot

import (
	"encoding/hex"
	"slices"
	"testing"
)

func TestBootOrder(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	v := Variables(t.TempDir())
	nic := func(n byte) DevicePath {
		return slices.Concat(node(1, 1, []byte{0, n}), node(messagingNode, macSubtype, []byte{n}), []byte(endOfPath))
	}
	for n, path := range []DevicePath{LoaderPath(Partition{Number: 1}, `\old`), nic(1), nic(2), nic(3)} {
		check(v.write(entryName(uint16(n)), slices.Concat([]byte{1, 0, 0, 0, byte(len(path)), 0}, encodeText("other"), path, []byte("options"))))
	}
	check(v.write("Boot0004", []byte{1})) // malformed
	check(v.write("BootNext", []byte{1, 0}))
	check(v.write("BootCurrent", []byte{2, 0}))
	expect := func(want ...uint16) {
		t.Helper()
		if got, err := v.readNumbers("BootOrder"); err != nil || !slices.Equal(got, want) {
			t.Errorf("boot order = %v, %v; want %v", got, err, want)
		}
	}
	netboot, err := v.Netboot()
	check(err)
	loader := LoaderPath(Partition{15, 0x2000, 0x8000, true, [16]byte{0xab}}, `\a`)

	check(v.write("BootOrder", encodeNumbers([]uint16{0, 1, 2, 3})))
	for range 2 { // a second installation reuses the entry
		check(v.SetEntry("m", loader, netboot))
		expect(1, 2, 5, 0, 3)
	}
	const want = "01000000" + "3800" + "6d000000" +
		"04012a00" + "0f000000" + "0020000000000000" + "0080000000000000" + "ab000000000000000000000000000000" + "0202" +
		"04040a00" + "5c0061000000" + "7fff0400"
	if got, _ := v.read("Boot0005"); hex.EncodeToString(got) != want {
		t.Errorf("entry = %x, want %s", got, want)
	}

	check(v.write("BootOrder", encodeNumbers([]uint16{0, 2, 5, 3})))
	check(v.PutFirst(netboot))
	expect(2, 0, 5, 3)
	check(v.write("BootOrder", encodeNumbers([]uint16{5, 3})))
	check(v.PutFirst(netboot))
	expect(2, 5, 3)
	check(v.PutFirst(nic(9))) // the NIC was replaced
	expect(2, 5, 3)
}
