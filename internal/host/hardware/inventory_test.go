package hardware

import (
	"io/fs"
	"reflect"
	"slices"
	"testing"
	"testing/fstest"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

func TestHardwareWithoutSystemCalls(t *testing.T) {
	table := []byte{17, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x40, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3, 0, 4, 0, 0, 0, 0, 0}
	table = append(table, "A1\x00Hynix\x00S1\x00P1\x00\x00"...)
	sys := fstest.MapFS{
		"firmware/dmi/tables/DMI":           {Data: table},
		"class/dmi/id/sys_vendor":           {Data: []byte("Dell Inc.\n")},
		"class/dmi/id/product_name":         {Data: []byte("PowerEdge R640\n")},
		"class/dmi/id/bios_version":         {Data: []byte("2.8.1\n")},
		"class/net/eth0/device/vendor":      {Data: []byte("0x8086\n")},
		"class/net/eth0/device/device":      {Data: []byte("0x1521\n")},
		"block/nvme0n1/device/firmware_rev": {Data: []byte("GDC5602Q\n")},
		"block/sda/device/rev":              {Data: []byte("HPG1\n")},
		"block/vda":                         {Data: []byte("../devices/pci0000:00/0000:00:05.0/virtio2/block/vda"), Mode: fs.ModeSymlink},
		"block/sdb":                         {Data: []byte("../devices/pci0000:00/0000:00:1f.2/ata2/host1/target1:0:0/1:0:0:0/block/sdb"), Mode: fs.ModeSymlink},
		"block/sdc":                         {Data: []byte("../devices/pci0000:00/0000:03:00.0/host4/target4:2:1/4:2:1:0/block/sdc"), Mode: fs.ModeSymlink},
		"block/nvme1n1":                     {Data: []byte("../devices/pci0000:00/0000:00:01.0/0000:01:00.0/nvme/nvme1/nvme1n1"), Mode: fs.ModeSymlink},
	}
	proc := fstest.MapFS{"meminfo": {Data: []byte("MemTotal:       2097152 kB\n")}, "cpuinfo": {Data: []byte("processor : 0\nmodel name\t: Xeon  Silver\n")}}
	h := hardwareFrom(sys, proc, fstest.MapFS{})
	h.CPUs[0].Threads = 0 // depends on the test machine
	want := api.Hardware{Vendor: "Dell Inc.", Product: "PowerEdge R640", BIOS: api.BIOS{Version: "2.8.1", SecureBoot: api.SecureBootOff}, MemoryMiB: 2048,
		CPUs: []api.CPU{{Model: "Xeon Silver"}}, DIMMs: []api.DIMM{{Slot: "A1", SizeMiB: 16384, Vendor: "Hynix", Serial: "S1", Part: "P1"}}}
	if !reflect.DeepEqual(h, want) {
		t.Errorf("got  %+v\nwant %+v", h, want)
	}
	f := inventory.Facts{UUID: "00112233-4455-6677-8899-aabbccddeea1", Disks: []api.Disk{{Path: "/dev/sda"}}}
	f.Revisions = (&System{Sys: sys, Proc: proc, Root: t.TempDir()}).Revisions(f.Disks)
	f, err := inventory.Parse(f.Sysinfo())
	if h := inventory.HardwareOf(f); err != nil || h.BIOS.Version != "2.8.1" || h.Disks[0].Firmware != "HPG1" {
		t.Errorf("hardware at enrollment: %+v, %v", h, err)
	}
	if n := nicFrom(sys, "eth0"); n.Part != "8086:1521" || n.Vendor != "8086" {
		t.Errorf("%+v", n)
	}
	for name, want := range map[string]string{"nvme0n1": "GDC5602Q", "sda": "HPG1", "vdz": ""} {
		if got := diskFirmware(sys, name); got != want {
			t.Errorf("firmware of %s: %q", name, got)
		}
	}
	for name, want := range map[string]string{"vda": "pci-0000:00:05.0/virtio2", "sdb": "pci-0000:00:1f.2/ata2", "sdc": "pci-0000:03:00.0/scsi-2:1:0", "nvme1n1": "pci-0000:01:00.0", "sda": ""} {
		if got := slotOf(sys, name); got != want {
			t.Errorf("slot of %s: %q, want %q", name, got, want)
		}
	}
}

func TestControllersWithoutDriver(t *testing.T) {
	sys := fstest.MapFS{}
	for _, d := range [][3]string{
		{"0000:00:01.0", "0x030000"}, // VGA
		{"0000:00:02.0", "0x028000"}, // wireless
		{"0000:01:00.0", "0x010802", "driver"},
		{"0000:02:00.0", "0x020000"},
		{"0000:02:00.1", "0x020000", "physfn"},
		{"0000:3b:00.0", "0x010400"},
	} {
		dir := "bus/pci/devices/" + d[0] + "/"
		sys[dir+"class"], sys[dir+"vendor"], sys[dir+"device"] = text(d[1]+"\n"), text("0x1000\n"), text("0x00a5\n")
		if d[2] != "" {
			sys[dir+d[2]] = &fstest.MapFile{Mode: fs.ModeSymlink, Data: []byte("../elsewhere")}
		}
	}
	want := []api.Controller{{Kind: "network", Address: "0000:02:00.0", Part: "1000:00a5"}, {Kind: "storage", Address: "0000:3b:00.0", Part: "1000:00a5"}}
	if got := (&System{Sys: sys}).ControllersWithoutDriver(); !slices.Equal(got, want) {
		t.Errorf("got %+v", got)
	}
}
