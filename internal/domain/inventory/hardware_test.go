package inventory_test

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

func newDIMM(slot, serial string) api.DIMM {
	return api.DIMM{Slot: slot, SizeMiB: 16384, Vendor: "Hynix", Part: "HMA82GR7", Serial: serial}
}

func diskInSlot(slot, serial string, contents ...api.Content) api.HardwareDisk {
	return api.HardwareDisk{Disk: api.Disk{Path: "/dev/sda", Vendor: "ATA", Model: "M", Serial: serial, Size: 1e9, Contents: contents}, Firmware: "1.0", Slot: slot}
}

// Each change is formatted as "change part name (serial) field from -> to".
func TestDiffHardware(t *testing.T) {
	for _, c := range []struct {
		name string
		a, b api.Hardware
		want []string
	}{
		{"nothing", api.Hardware{}, api.Hardware{}, nil},
		{"DIMM removed", api.Hardware{MemoryMiB: 32768, DIMMs: []api.DIMM{newDIMM("A1", "11"), newDIMM("A2", "22")}},
			api.Hardware{MemoryMiB: 16384, DIMMs: []api.DIMM{newDIMM("A1", "11")}},
			[]string{"changed memory the memory () size 32 GiB -> 16 GiB", "removed dimm 16 GiB Hynix HMA82GR7 (22)  A2 -> "}},
		{"DIMMs swapped", api.Hardware{DIMMs: []api.DIMM{newDIMM("A1", "11"), newDIMM("A2", "22")}},
			api.Hardware{DIMMs: []api.DIMM{newDIMM("A1", "22"), newDIMM("A2", "11")}},
			[]string{"moved dimm 16 GiB Hynix HMA82GR7 (22)  A2 -> A1", "moved dimm 16 GiB Hynix HMA82GR7 (11)  A1 -> A2"}},
		{"DIMM replaced", api.Hardware{DIMMs: []api.DIMM{newDIMM("A1", "11")}},
			api.Hardware{DIMMs: []api.DIMM{newDIMM("A1", "33")}},
			[]string{"removed dimm 16 GiB Hynix HMA82GR7 (11)  A1 -> ", "added dimm 16 GiB Hynix HMA82GR7 (33)   -> A1"}},
		{"DIMMs without serial numbers are matched by slot", api.Hardware{DIMMs: []api.DIMM{{Slot: "A1", SizeMiB: 8}, {Slot: "A2", SizeMiB: 8}}},
			api.Hardware{DIMMs: []api.DIMM{{Slot: "A1", SizeMiB: 16}}},
			[]string{"removed dimm 8 MiB ()  A2 -> ", "changed dimm 16 MiB () size 8 MiB -> 16 MiB"}},
		{"disk moved to another slot", api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata1", "s1")}}, api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata2", "s1")}},
			[]string{"moved disk ATA M serial s1 (s1)  ata1 -> ata2"}},
		{"a new device path is not a move", api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata1", "s1")}},
			api.Hardware{Disks: []api.HardwareDisk{func() api.HardwareDisk { d := diskInSlot("ata1", "s1"); d.Path = "/dev/sdb"; return d }()}}, nil},
		{"disk replaced", api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata1", "s1")}}, api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata1", "s2")}},
			[]string{"removed disk ATA M serial s1 (s1)  ata1 -> ", "added disk ATA M serial s2 (s2)   -> ata1"}},
		{"disk contents changed", api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata1", "s1")}}, api.Hardware{Disks: []api.HardwareDisk{diskInSlot("ata1", "s1", api.Content{Kind: "ext4", Name: "data"})}},
			[]string{"changed disk ATA M serial s1 (s1) contents  -> ext4 data"}},
		{"firmware", api.Hardware{BIOS: api.BIOS{Version: "1.2"}, NICs: []api.NIC{{MAC: "m", Firmware: "5"}}}, api.Hardware{BIOS: api.BIOS{Version: "1.3"}, NICs: []api.NIC{{MAC: "m", Firmware: "6", Name: "eth7"}}},
			[]string{"changed bios the firmware () version 1.2 -> 1.3", "changed nic m () firmware 5 -> 6"}},
		{"a processor", api.Hardware{CPUs: []api.CPU{{Socket: "CPU1", Model: "X", Cores: 8}}}, api.Hardware{CPUs: []api.CPU{{Socket: "CPU1", Model: "X", Cores: 6}, {Socket: "CPU2"}}},
			[]string{"changed cpu X () cores 8 -> 6", "added cpu processor CPU2 ()   -> CPU2"}},
		{"workload added between scans", api.Hardware{ForeignScanned: true}, api.Hardware{ForeignScanned: true, Foreign: []api.ForeignName{{Kind: "container", Name: "db"}}},
			[]string{"added workload container db ()   -> "}},
		{"workloads not scanned", api.Hardware{ForeignScanned: true, Foreign: []api.ForeignName{{Kind: "container", Name: "db"}}}, api.Hardware{}, nil},
	} {
		var got []string
		for _, x := range inventory.DiffHardware(c.a, c.b) {
			got = append(got, fmt.Sprintf("%s %s %s (%s) %s %s -> %s", x.Change, x.Part, x.Name, x.Serial, x.Field, x.From, x.To))
		}
		if !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s:\n got %q\nwant %q", c.name, got, c.want)
		}
	}
}

// Collections from different sources are compared only on the data that both report.
func TestDiffOfTwoSources(t *testing.T) {
	disk := func(serial string, contents ...api.Content) api.HardwareDisk {
		return api.HardwareDisk{Disk: api.Disk{Path: "/dev/vda", Model: "M", Serial: serial, Size: 1e9, Contents: contents}}
	}
	zones := api.Content{Kind: "zpool", Name: "zones"}
	sysinfo := inventory.HardwareOf(inventory.Facts{Manufacturer: "Dell", Product: "R640", Serial: "8CX", MemoryMiB: 100, CPUs: 32, MACs: []string{"m1", "m2"},
		Tags: map[string][]string{"m1": {"admin"}}, Disks: []api.Disk{disk("s1").Disk}})
	host := api.Hardware{Vendor: "Dell", Product: "R640", Serial: "8CX", MemoryMiB: 100, BIOS: api.BIOS{Version: "1.2"},
		CPUs:  []api.CPU{{Socket: "CPU1", Model: "X", Cores: 8, Threads: 16}, {Socket: "CPU2", Model: "X", Cores: 8, Threads: 16}},
		DIMMs: []api.DIMM{newDIMM("A1", "11")}, NICs: []api.NIC{{MAC: "m1", Firmware: "5"}, {MAC: "m2"}}, Disks: []api.HardwareDisk{diskInSlot("ata1", "s1", zones)}}
	host.Disks[0].Vendor = ""
	less := host
	less.CPUs, less.NICs = less.CPUs[:1], less.NICs[:1]
	of := func(s api.CollectionSource, h api.Hardware) api.Collection {
		return api.Collection{Source: s, Hardware: &h}
	}
	survey := api.Hardware{Disks: []api.HardwareDisk{disk("s1")}}
	for name, c := range map[string]struct {
		a, b api.Collection
		want []string
	}{
		"sysinfo and agent": {of(api.SourceSysinfo, sysinfo), of(api.SourceHost, host), nil},
		"agent and sysinfo": {of(api.SourceHost, host), of(api.SourceSysinfo, sysinfo), nil},
		"survey and agent":  {of(api.SourceSurvey, survey), of(api.SourceHost, host), []string{"changed disk M serial s1 contents  -> zpool zones"}},
		"parts removed":     {of(api.SourceSysinfo, sysinfo), of(api.SourceHost, less), []string{"changed cpu processor threads 32 -> 16", "removed nic m2   -> "}},
		"same source twice": {of(api.SourceHost, host), of(api.SourceHost, survey), nil},
		"disk replaced":     {of(api.SourceSurvey, survey), of(api.SourceSysinfo, api.Hardware{Disks: []api.HardwareDisk{disk("s2")}}), []string{"removed disk M serial s1  /dev/vda -> ", "added disk M serial s2   -> /dev/vda"}},
		"empty survey":      {of(api.SourceSurvey, api.Hardware{}), of(api.SourceHost, host), nil},
	} {
		var got []string
		for _, x := range inventory.DiffCollections(c.a, c.b) {
			got = append(got, fmt.Sprintf("%s %s %s %s %s -> %s", x.Change, x.Part, x.Name, x.Field, x.From, x.To))
		}
		if name == "same source twice" {
			if len(got) < 5 {
				t.Errorf("%s: got only %q, want every part that the source no longer reports", name, got)
			}
			continue
		}
		if !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s:\n got %q\nwant %q", name, got, c.want)
		}
	}
	if host.Disks[0].Slot != "ata1" || len(host.Disks[0].Contents) == 0 || host.CPUs[0].Cores != 8 {
		t.Errorf("DiffCollections modified its input: %+v", host)
	}
}

func TestCompareVersions(t *testing.T) {
	// Each line is in ascending order.
	for _, line := range []string{"1.9 1.10 1.10.1 2", "1.rc 1.0", "GDC5302Q GDC5602Q", "HPG1 HPG2 HPG10", "F.20 F.21", "0001 0002 10", "2.1a 2.1b"} {
		versions := strings.Fields(line)
		for i := range versions {
			for j := range versions {
				want := min(max(i-j, -1), 1)
				if got := inventory.CompareVersions(versions[i], versions[j]); got != want {
					t.Errorf("%s and %s: %d, want %d", versions[i], versions[j], got, want)
				}
			}
		}
	}
	for _, same := range [][2]string{{"1.2", "1.2"}, {"v1-2", "V1.2"}, {"01.2", "1.02"}, {"", ""}, {"..", ""}} {
		if got := inventory.CompareVersions(same[0], same[1]); got != 0 {
			t.Errorf("%q and %q: %d, want 0", same[0], same[1], got)
		}
	}
}

func TestBelowMinimum(t *testing.T) {
	h := api.Hardware{Vendor: "Dell Inc.", Product: "R640", BIOS: api.BIOS{Version: "2.8.1"},
		NICs: []api.NIC{{MAC: "m1", Vendor: "Intel", Part: "8086:1521", Firmware: "1.6"}, {MAC: "m2", Vendor: "Intel", Part: "8086:1521"}}, Disks: []api.HardwareDisk{diskInSlot("ata1", "s1")}}
	minimum := func(vendor, part, version string) api.FirmwareMinimum {
		return api.FirmwareMinimum{Vendor: vendor, Part: part, Version: version}
	}
	for _, c := range []struct {
		m    api.FirmwareMinimum
		want string
	}{
		{minimum("dell  inc.", "r640", "2.10"), "the firmware of the machine, a Dell Inc. R640, is 2.8.1; 2.10 is the minimum"},
		{minimum("Dell Inc.", "R640", "2.8.1"), ""},
		{minimum("Dell Inc.", "R740", "9"), ""},
		{minimum("ATA", "M", "1.1"), "the firmware of disk ATA M serial s1 is 1.0; 1.1 is the minimum"},
		{minimum("intel", "8086:1521", "1.7"), "the firmware of NIC m1 is 1.6; 1.7 is the minimum|the firmware of NIC m2 is unknown; 1.7 is the minimum"},
	} {
		if got := strings.Join(inventory.BelowMinimum(h, []api.FirmwareMinimum{c.m}), "|"); got != c.want {
			t.Errorf("%+v: %s, want %s", c.m, got, c.want)
		}
	}
}

func FuzzCompareVersions(f *testing.F) {
	f.Add("1.2", "1.10")
	f.Add("a-1", "A.01")
	f.Fuzz(func(t *testing.T, a, b string) {
		x, y := inventory.CompareVersions(a, b), inventory.CompareVersions(b, a)
		if x != -y || inventory.CompareVersions(a, a) != 0 {
			t.Errorf("%q and %q: %d and %d", a, b, x, y)
		}
	})
}
