//go:build linux

package efiboot

import (
	"slices"
	"testing"
)

func TestSetEntriesKeepsTheNetworkFirst(t *testing.T) {
	v := Variables(t.TempDir())
	write := func(name string, value []byte) {
		if err := v.write(name, value); err != nil {
			t.Fatal(err)
		}
	}
	vendor, mac := node(1, 4, nil), node(messagingNode, macSubtype, nil)
	for n, b := range [][]byte{loadOption("Disk", vendor), loadOption("Shell", vendor), loadOption("NIC 1", vendor), loadOption("NIC 2", mac)} {
		write(entryName(uint16(n)), b)
	}
	write("BootOrder", encodeNumbers([]uint16{0, 1, 2, 3}))
	disk := func(n byte) DevicePath { return LoaderPath(Partition{Signature: [16]byte{n}}, "loader") }
	a, b, c := disk(1), disk(2), disk(3)
	for _, step := range []struct {
		current uint16
		disks   []DevicePath
		want    []uint16
	}{
		{2, []DevicePath{a, b}, []uint16{2, 3, 4, 5, 0, 1}},
		{4, []DevicePath{a, b}, []uint16{2, 3, 4, 5, 0, 1}}, // booted from disk
		{2, []DevicePath{c, b}, []uint16{2, 3, 6, 5, 0, 1}},
		{6, nil, []uint16{2, 3, 0, 1}},
	} {
		write("BootCurrent", encodeNumbers([]uint16{step.current}))
		err := v.SetEntries("muster", step.disks, step.current == 2)
		all, order, _ := v.entries()
		if err != nil || !slices.Equal(order, step.want) || len(all) != len(order) {
			t.Fatalf("order %v with %d entries, %v; want %v", order, len(all), err, step.want)
		}
		err = v.BootNext([]DevicePath{b})
		if next, _ := v.readNumbers("BootNext"); (err == nil) != (step.disks != nil) || !slices.Equal(next, []uint16{5}) {
			t.Errorf("BootNext is %v, %v", next, err)
		}
	}
}
