package disklayout_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp/cmpopts"
	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/testbed/expect"
)

const sharedWWN, placeholderWWN = "naa.5000c500a1b2c3d4", "naa.0000000000000000"

var mounted = api.Content{Kind: disklayout.ContentMounted}

// withWWN returns the 1 TB disk /dev/NAME.
func withWWN(name, wwn, serial string, contents ...api.Content) api.Disk {
	d := disk("/dev/"+name, serial, 1e12, contents...)
	d.WWN = wwn
	return d
}

// namespace returns the 1 TB disk /dev/nvme<drive>n<n>.
func namespace(drive, n int) api.Disk {
	return api.Disk{
		Path: fmt.Sprintf("/dev/nvme%dn%d", drive, n), Model: "NVMe", Size: 1e12, SSD: true, Transport: "NVMe",
		Serial: fmt.Sprint("DRIVE-", drive), WWN: fmt.Sprintf("eui.00253800000a%02x%02x", drive, n),
	}
}

func changed(d api.Disk, change func(*api.Disk)) api.Disk { change(&d); return d }

// summarize returns a plan as "mirror sda sdb; log sdc; unused sdd". A disk with two paths is written "sda+sdb".
func summarize(p api.SetupPlan) string {
	var parts []string
	add := func(role string, disks []api.Disk) {
		for _, d := range disks {
			role += " " + strings.ReplaceAll(strings.Join(d.AllPaths(), "+"), "/dev/", "")
		}
		if len(disks) > 0 {
			parts = append(parts, strings.TrimSpace(role))
		}
	}
	for _, v := range p.VDevs {
		add(v.Type, v.Disks)
	}
	add("spare", p.Spares)
	add("log", p.Logs)
	add("cache", p.Cache)
	for _, u := range p.Unused {
		add("unused", []api.Disk{u.Disk})
	}
	return strings.Join(parts, "; ")
}

// Two devices are paths to one disk only if their WWN, serial number, model, size, contents and namespace agree. Devices that
// can be neither merged nor told apart must be unusable, with the reason. No path may be lost.
func TestPathsMergeOnlyIfAllEvidenceAgrees(t *testing.T) {
	sda := withWWN("sda", sharedWWN, "A")
	sdb := withWWN("sdb", sharedWWN, "A")
	const identity, bridgeWWN = "wwn " + sharedWWN, "naa.5000000000000001"
	for _, tt := range []struct {
		name        string
		disks       []api.Disk
		wantUsable  map[string]string // the identity of each usable disk, by its paths
		wantProblem string            // a part of the problem of every other disk
	}{
		{name: "two paths", disks: []api.Disk{sda, sdb}, wantUsable: map[string]string{"/dev/sda /dev/sdb": identity}},
		{
			name: "one WWN in two forms", disks: []api.Disk{sda, withWWN("sdb", "0x5000C500A1B2C3D4", "A")},
			wantUsable: map[string]string{"/dev/sda /dev/sdb": identity},
		},
		{
			name: "one path is mounted", disks: []api.Disk{sda, withWWN("sdb", sharedWWN, "A", mounted)},
			wantUsable: map[string]string{"/dev/sda /dev/sdb": identity},
		},
		{
			name: "other serial numbers", disks: []api.Disk{sda, withWWN("sdb", sharedWWN, "B")},
			wantUsable: map[string]string{"/dev/sda": identity + " serial a", "/dev/sdb": identity + " serial b"},
		},
		{
			name: "a placeholder WWN", disks: []api.Disk{withWWN("sda", placeholderWWN, "A"), withWWN("sdb", placeholderWWN, "B")},
			wantUsable: map[string]string{"/dev/sda": "serial qemu|harddisk|a", "/dev/sdb": "serial qemu|harddisk|b"},
		},
		{
			name: "a serial number alone", disks: []api.Disk{withWWN("sda", "", "A"), withWWN("sdb", "", "A")},
			wantProblem: "the same serial number",
		},
		{
			name: "a serial number and a placeholder WWN", disks: []api.Disk{withWWN("sda", bridgeWWN, "A"), withWWN("sdb", bridgeWWN, "A")},
			wantProblem: "the same serial number",
		},
		{
			name: "one path has no WWN", disks: []api.Disk{sda, withWWN("sdb", "", "A")},
			wantUsable: map[string]string{"/dev/sda": identity}, wantProblem: "the same serial number",
		},
		{name: "a WWN alone", disks: []api.Disk{withWWN("sda", sharedWWN, ""), withWWN("sdb", sharedWWN, "")}, wantProblem: "the same WWN"},
		{name: "other model", disks: []api.Disk{sda, changed(sdb, func(d *api.Disk) { d.Model = "X" })}, wantProblem: "different model"},
		{name: "other size", disks: []api.Disk{sda, changed(sdb, func(d *api.Disk) { d.Size++ })}, wantProblem: "different size"},
		{name: "other contents", disks: []api.Disk{sda, withWWN("sdb", sharedWWN, "A", api.Content{Kind: "xfs"})}, wantProblem: "different content"},
		{
			name: "other namespace", disks: []api.Disk{withWWN("nvme0n1", sharedWWN, "A"), withWWN("nvme0n2", sharedWWN, "A")},
			wantProblem: "different namespace",
		},
		{name: "only placeholders", disks: []api.Disk{withWWN("sda", placeholderWWN, "QM00001")}, wantProblem: "only a placeholder"},
		{
			name: "a claimed identity is ignored", disks: []api.Disk{changed(sda, func(d *api.Disk) { d.KnownAs = "wwn 1" })},
			wantUsable: map[string]string{"/dev/sda": identity},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			usable := map[string]string{}
			var allPaths []string
			for _, identified := range disklayout.Identify(tt.disks) {
				allPaths = append(allPaths, identified.AllPaths()...)
				switch {
				case identified.Problem == "":
					usable[strings.Join(identified.AllPaths(), " ")] = identified.Identity()
				case tt.wantProblem == "":
					t.Errorf("%s has the problem %q, want none", identified.Path, identified.Problem)
				default:
					expect.Contains(t, "the problem of "+identified.Path, identified.Problem, tt.wantProblem)
				}
			}
			expect.Equal(t, "the usable disks", usable, tt.wantUsable, cmpopts.EquateEmpty())
			expect.Len(t, "the paths of all disks", allPaths, len(tt.disks))
		})
	}
}

func TestIdentifyKeepsTheOrderOfDisksThatShareAWWN(t *testing.T) {
	for _, wwn := range []string{sharedWWN, placeholderWWN} {
		var paths []string
		for _, identified := range disklayout.Identify([]api.Disk{withWWN("sda", wwn, "A"), withWWN("sdb", wwn, "B")}) {
			paths = append(paths, identified.Path)
		}
		expect.Equal(t, "the disks with the WWN "+wwn, paths, []string{"/dev/sda", "/dev/sdb"})
	}
}

func TestPlanIdentifiesPlaceholderWWNBySerialNumber(t *testing.T) {
	disks := []api.Disk{withWWN("sda", placeholderWWN, "A"), withWWN("sdb", placeholderWWN, "B"), withWWN("sdc", sharedWWN, "C")}

	plan, err := disklayout.Realize(me, "S1", disks, api.SetupRequest{Exclude: []string{"A"}})

	expect.NoError(t, "Realize", err)
	members := plan.Members()
	expect.Len(t, "the members", members, 2)
	expect.Equal(t, "the identity of sdb", members[0].Identity(), "serial qemu|harddisk|b")
	expect.Equal(t, "the identity of sdc", members[1].Identity(), "wwn "+sharedWWN)
	expect.Contains(t, "the warnings", strings.Join(plan.Warnings, "\n"), "reports the placeholder WWN")
}

// A choiceCase says which disks Realize must choose, or why it must refuse.
type choiceCase struct {
	name    string
	disks   []api.Disk
	request api.SetupRequest
	want    string // the plan, as summarize prints it
	wantErr string // a part of the error
}

func (c choiceCase) run(t *testing.T) {
	plan, err := disklayout.Realize(me, "S1", c.disks, c.request)
	if c.wantErr != "" {
		expect.Error(t, "Realize", err, c.wantErr)
		return
	}
	expect.NoError(t, "Realize", err)
	expect.Equal(t, "the plan", summarize(plan), c.want)
}

func selecting(names ...string) api.SetupRequest { return api.SetupRequest{Disks: names} }
func excluding(names ...string) api.SetupRequest { return api.SetupRequest{Exclude: names} }

// dividedDrives returns the disks of count NVMe drives, each of which has two namespaces.
func dividedDrives(count int) (disks []api.Disk) {
	for drive := range count {
		disks = append(disks, namespace(drive, 1), namespace(drive, 2))
	}
	return disks
}

// The namespaces of one NVMe drive, or the actuators of one disk, fail together. So Realize must never put two of them into one
// mirror or raidz group, and must refuse a layout that would need that.
func TestRealizeSpreadsGroupsOverPhysicalDrives(t *testing.T) {
	const oneDevice = "are on one physical device"
	mirror, btrfs := api.SetupRequest{Layout: "mirror"}, api.SetupRequest{Pool: api.Btrfs}
	withoutSerials := dividedDrives(1)
	withoutSerials[0].Serial, withoutSerials[1].Serial = "", ""
	actuators := []api.Disk{
		withWWN("sda", "naa.6000c500d9b1a7fb0000000000000000", "Z10000"),
		withWWN("sdb", "naa.6000c500d9b1a7fb0001000000000000", "Z10001"),
	}
	for _, tt := range []choiceCase{
		{name: "one drive", disks: dividedDrives(1), want: "nvme0n1; unused nvme0n2"},
		{name: "one drive, btrfs", disks: dividedDrives(1), request: btrfs, want: "nvme0n1; unused nvme0n2"},
		{name: "mirror of one drive", disks: dividedDrives(1), request: mirror, wantErr: "/dev/nvme0n1 and /dev/nvme0n2 " + oneDevice},
		{name: "btrfs mirror of one drive", disks: dividedDrives(1), request: api.SetupRequest{Pool: api.Btrfs, Layout: "mirror"}, wantErr: oneDevice},
		{name: "without a serial number", disks: withoutSerials, request: mirror, wantErr: oneDevice},
		{name: "two actuators", disks: actuators, request: mirror, wantErr: oneDevice},
		{name: "two drives", disks: dividedDrives(2), want: "mirror nvme0n1 nvme1n1; mirror nvme0n2 nvme1n2"},
		{name: "two drives, one undivided", disks: dividedDrives(2)[:3], request: mirror, want: "mirror nvme0n1 nvme1n1; unused nvme0n2"},
		{name: "two drives, btrfs", disks: dividedDrives(2), request: btrfs, want: "mirror nvme0n1 nvme1n1; unused nvme0n2; unused nvme1n2"},
		{name: "raidz of two drives", disks: dividedDrives(2), request: api.SetupRequest{Layout: "raidz1"}, wantErr: oneDevice},
		{name: "three drives", disks: dividedDrives(3), want: "raidz nvme0n1 nvme1n1 nvme2n1; raidz nvme0n2 nvme1n2 nvme2n2"},
		{
			name: "a spare is a drive of its own", disks: dividedDrives(3), request: mirror,
			want: "mirror nvme0n1 nvme1n1; mirror nvme0n2 nvme1n2; spare nvme2n1 nvme2n2",
		},
	} {
		t.Run(tt.name, tt.run)
	}
}

func TestCapacityCountsEveryGroupOfDividedDrives(t *testing.T) {
	plan, err := disklayout.Realize(me, "S1", dividedDrives(3), api.SetupRequest{})
	expect.NoError(t, "Realize", err)
	expect.Equal(t, "the capacity of two raidz1 groups of three 1 TB disks", plan.Capacity, 4e12)
}

func TestRealizeSelectsAndExcludesDisksByName(t *testing.T) {
	// sdc and sdd are two paths to one disk.
	sda, sdb, sdc, sdd := withWWN("sda", "", "A"), withWWN("sdb", "", "B"), withWWN("sdc", sharedWWN, "C"), withWWN("sdd", sharedWWN, "C")
	all := []api.Disk{sda, sdb, sdc, sdd}
	twinOfSDA := withWWN("sdb", "", "A")
	for _, tt := range []choiceCase{
		{name: "exclude by serial number", disks: all, request: excluding("a"), want: "mirror sdb sdc+sdd; unused sda"},
		{name: "exclude by the second path", disks: all, request: excluding("sdd"), want: "mirror sda sdb; unused sdc+sdd"},
		{name: "select by serial and WWN", disks: all, request: selecting("A", "0x5000c500a1b2c3d4"), want: "mirror sda sdc+sdd; unused sdb"},
		{
			name: "select an unknown serial", disks: all, request: selecting("A", "Z"),
			wantErr: `disks: the machine has no disk with the serial number, WWN or path "Z"`,
		},
		{name: "exclude an empty name", disks: all, request: excluding(""), wantErr: "exclude: the machine has no disk"},
		{
			name: "exclude an ambiguous serial", disks: dividedDrives(2), request: excluding("DRIVE-0"),
			wantErr: "matches 2 disks; name them as eui.00253800000a0001, eui.00253800000a0002",
		},
		{
			name: "select and exclude", disks: all, request: api.SetupRequest{Disks: []string{"A"}, Exclude: []string{"sda"}},
			wantErr: "both selected and excluded",
		},
		{name: "select an ambiguous disk", disks: []api.Disk{sda, twinOfSDA}, request: selecting("sda"), wantErr: "cannot use disk /dev/sda"},
		{
			name: "no usable disk", disks: []api.Disk{sda, twinOfSDA, sdc, sdd}, request: excluding("C"),
			wantErr: "/dev/sdb (QEMU HARDDISK serial A) is left out: it cannot be told apart from /dev/sda: " +
				"they report the same serial number, and it has no WWN; /dev/sdc and /dev/sdd (QEMU HARDDISK serial C) is left out: excluded",
		},
	} {
		t.Run(tt.name, tt.run)
	}
}

// Here sdd shares only a part of its identity with sdc, so it may be a second path to that disk. If sdd is excluded or mounted,
// the plan must therefore not overwrite sdc either.
func TestRealizeSparesADiskThatMayBeAnExcludedOrMountedOne(t *testing.T) {
	sda, sdc := withWWN("sda", "", "A"), withWWN("sdc", sharedWWN, "C")
	withoutWWN, withoutSerial := withWWN("sdd", "", "C"), withWWN("sdd", sharedWWN, "")
	for _, tt := range []choiceCase{
		{name: "an excluded path has no WWN", disks: []api.Disk{sda, sdc, withoutWWN}, request: excluding("sdd"), want: "sda; unused sdc; unused sdd"},
		{
			name: "an excluded path has no serial number", disks: []api.Disk{sda, sdc, withoutSerial}, request: excluding("sdd"),
			want: "sda; unused sdc; unused sdd",
		},
		{
			name: "the path is mounted", disks: []api.Disk{sdc, withWWN("sdd", "", "C", mounted)}, request: selecting("sdc"),
			wantErr: "it may be the same disk as /dev/sdd",
		},
		{name: "the path is idle", disks: []api.Disk{sdc, withoutWWN}, want: "sdc; unused sdd"},
		{
			name:    "another namespace is never a second path",
			disks:   []api.Disk{namespace(0, 1), changed(namespace(0, 2), func(d *api.Disk) { d.WWN = "" })},
			request: excluding("nvme0n2"), want: "nvme0n1; unused nvme0n2",
		},
	} {
		t.Run(tt.name, tt.run)
	}
}

func TestRealizeAvoidsUnsuitableDisks(t *testing.T) {
	sda := withWWN("sda", "", "A")
	emmc := api.Disk{Path: "/dev/mmcblk0", Serial: "1234abcd", Size: 64e9, SSD: true, Transport: "MMC"}
	volume := changed(withWWN("sdb", "", "B"), func(d *api.Disk) { d.Remote = true })
	usb := changed(withWWN("sdb", "", "B"), func(d *api.Disk) { d.USB = true })
	for _, tt := range []choiceCase{
		{name: "only a tiny disk", disks: []api.Disk{disk("/dev/sda", "A", 1e6)}, wantErr: "is left out: too small"},
		{name: "eMMC alone", disks: []api.Disk{emmc}, want: "mmcblk0"},
		{name: "eMMC is not a log", disks: []api.Disk{emmc, sda}, want: "sda; unused mmcblk0"},
		{name: "eMMC when selected", disks: []api.Disk{emmc, sda}, request: selecting("1234abcd"), want: "mmcblk0; unused sda"},
		{name: "USB disk beside a disk", disks: []api.Disk{sda, usb}, want: "sda; unused sdb"},
		{name: "USB disk alone", disks: []api.Disk{usb}, wantErr: "is left out: it is attached by USB"},
		{name: "USB disk when selected", disks: []api.Disk{sda, usb}, request: selecting("B"), want: "sdb; unused sda"},
		{name: "network volume beside a disk", disks: []api.Disk{sda, volume}, want: "sda; unused sdb"},
		{name: "network volume alone", disks: []api.Disk{volume}, wantErr: "is left out: it is on a storage network"},
		{name: "network volume when selected", disks: []api.Disk{sda, volume}, request: selecting("B"), want: "sdb; unused sda"},
	} {
		t.Run(tt.name, tt.run)
	}
}

// Whatever the request, the loss of one drive costs a group at most one disk, even after a
// spare has taken over.
func TestNoRedundancyWithinOneDevice(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var disks []api.Disk
		for drive := range rapid.IntRange(1, 9).Draw(t, "drives") {
			for n := range rapid.IntRange(1, 3).Draw(t, "namespaces") {
				d := namespace(drive, n+1)
				d.Size = rapid.SampledFrom([]int64{1e12, 1e12, 1.01e12, 5e11}).Draw(t, "size")
				disks = append(disks, d)
			}
		}
		request := api.SetupRequest{
			Pool:   rapid.SampledFrom(api.PoolKinds).Draw(t, "pool"),
			Layout: rapid.SampledFrom([]string{"", "", "mirror", "raidz1", "raidz2"}).Draw(t, "layout"),
		}

		plan, err := disklayout.Realize(me, "S1", disks, request)
		if err != nil {
			return // a refusal is safe
		}

		if listed := len(plan.Members()) + len(plan.Unused); listed != len(disks) {
			t.Fatalf("the plan %q lists %d disks, want %d", summarize(plan), listed, len(disks))
		}
		for _, group := range plan.VDevs {
			drives := map[string]bool{} // the namespaces of a drive share its serial number
			for _, d := range group.Disks {
				drives[d.Serial] = true
			}
			for _, spare := range plan.Spares {
				delete(drives, spare.Serial)
			}
			if len(drives) != len(group.Disks) {
				t.Fatalf("in the plan %q, a group has %d drives that hold no spare, want %d", summarize(plan), len(drives), len(group.Disks))
			}
		}
	})
}

// hdd and ssd return the disk /dev/sdLETTER, whose serial number is LETTER.
func hdd(letter string, size int64) api.Disk { return disk("/dev/sd"+letter, letter, size) }

func ssd(letter string, size int64) api.Disk {
	return changed(hdd(letter, size), func(d *api.Disk) { d.SSD = true })
}

func TestPoorPlansAreWarnedOf(t *testing.T) {
	ownPool := api.Content{Kind: "btrfs", Name: "zones", GUID: "1", Stamp: me}
	smallNamespace := changed(namespace(0, 2), func(d *api.Disk) { d.Size = 1e10 })
	for _, tt := range []struct {
		name    string
		disks   []api.Disk
		request api.SetupRequest
		want    string // part of a warning, or "" for none at all
	}{
		{name: "a good pool", disks: []api.Disk{hdd("a", 8e12), hdd("b", 8e12), ssd("c", 2e11)}},
		{
			name: "a good btrfs", disks: []api.Disk{hdd("a", 2e12), hdd("b", 1e12), hdd("c", 1e12)},
			request: api.SetupRequest{Pool: api.Btrfs, Disks: []string{"a", "b", "c"}},
		},
		{
			name: "large logs", disks: []api.Disk{hdd("a", 2e11), ssd("b", 4e12)},
			want: "the log disks (4 TB) are larger than the storage disks (200 GB)",
		},
		{name: "a large cache", disks: []api.Disk{hdd("a", 8e12), hdd("b", 6e12), hdd("c", 6e12)}, want: "the cache disks (12 TB) are larger"},
		{name: "a spinning cache", disks: []api.Disk{hdd("a", 8e12), hdd("b", 8e12), hdd("c", 1e12)}, want: "the cache on /dev/sdc is no faster"},
		{
			name: "a log on a storage device", disks: []api.Disk{namespace(0, 1), namespace(1, 1), smallNamespace},
			want: "the log on /dev/nvme0n2 is no faster",
		},
		{
			name: "most space left out", disks: []api.Disk{hdd("a", 2e11), ssd("b", 4e12)}, request: api.SetupRequest{Pool: api.Btrfs},
			want: "stores data on 200 GB of disks and leaves out 4 TB (/dev/sdb)",
		},
		{
			name: "an unequal mirror", disks: []api.Disk{hdd("a", 1e12), hdd("b", 8e12)}, request: selecting("a", "b"),
			want: "it can use only 1 TB of the 8 TB of /dev/sdb",
		},
		{
			name: "an unequal btrfs", disks: []api.Disk{hdd("a", 1e12), hdd("b", 8e12)},
			request: api.SetupRequest{Pool: api.Btrfs, Disks: []string{"a", "b"}},
			want:    "very unequal",
		},
		{
			name: "a mixed mirror", disks: []api.Disk{hdd("a", 1e12), ssd("b", 1e12)}, request: selecting("a", "b"),
			want: "mixes solid-state and spinning disks",
		},
		{
			name: "a shared WWN", disks: []api.Disk{withWWN("sda", sharedWWN, "A"), withWWN("sdb", sharedWWN, "B")},
			want: "check that they are separate disks",
		},
		{
			name: "an excluded old part", disks: []api.Disk{hdd("a", 1e12), disk("/dev/sdb", "b", 1e12, ownPool)},
			request: api.SetupRequest{Rebuild: true, Exclude: []string{"b"}},
			want:    "the rebuild destroys the part",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			plan, err := disklayout.Realize(me, "S1", tt.disks, tt.request)
			expect.NoError(t, "Realize", err)
			if tt.want == "" {
				expect.Empty(t, "the warnings", plan.Warnings)
			} else {
				expect.Contains(t, "the warnings", strings.Join(plan.Warnings, "\n"), tt.want)
			}
		})
	}
}

func TestReservedDisksAreLeftOut(t *testing.T) {
	const reason = "it is the missing disk of n1"
	// realize plans for an empty sda and a reserved sdb with the given content.
	realize := func(content api.Content, request api.SetupRequest) (api.SetupPlan, error) {
		reserved := api.UnusedDisk{Disk: disk("/dev/sdb", "B", 4e9, content), Reason: reason}
		return disklayout.Realize(me, "S1", []api.Disk{disk("/dev/sda", "A", 4e9), reserved.Disk}, request, reserved)
	}

	t.Run("the plan gives the reason", func(t *testing.T) {
		plan, err := realize(api.Content{Kind: "ext4"}, api.SetupRequest{})
		expect.NoError(t, "Realize", err)
		expect.Equal(t, "the plan", summarize(plan), "sda; unused sdb")
		expect.Len(t, "the unused disks", plan.Unused, 1)
		expect.Equal(t, "why sdb is unused", plan.Unused[0].Reason, reason)
	})
	t.Run("it cannot be selected", func(t *testing.T) {
		_, err := realize(api.Content{Kind: "ext4"}, selecting("B"))
		expect.Error(t, "Realize", err, reason)
	})
	t.Run("nobody is advised to erase a pool member", func(t *testing.T) {
		_, err := realize(api.Content{Kind: "btrfs", Name: "zones", Stamp: other}, api.SetupRequest{})
		expect.Error(t, "Realize", err, reason)
		expect.NotContains(t, "the error", errorText(err), "erase")
	})
}

// The error names both disks, and gives the advice for their hypervisor once.
func TestVirtualDisksWithoutSerialNumbersGetAdvice(t *testing.T) {
	for _, tt := range []struct {
		name       string
		disk       api.Disk
		wantAdvice string
	}{
		{"QEMU SCSI", api.Disk{Vendor: "QEMU", Model: "QEMU HARDDISK", Serial: "drive-scsi0"}, "add serial=NAME"},
		{"QEMU ATA", api.Disk{Vendor: "ATA", Model: "QEMU HARDDISK", Serial: "QM00001"}, "power the VM off"},
		{"virtio", api.Disk{Transport: "virtio"}, "<serial>NAME</serial>"},
		{"VMware", api.Disk{Vendor: "VMware", Model: "Virtual disk"}, "disk.EnableUUID"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			sda := changed(tt.disk, func(d *api.Disk) { d.Path, d.Size = "/dev/sda", 32e9 })
			sdb := changed(sda, func(d *api.Disk) { d.Path = "/dev/sdb" })

			_, err := disklayout.Realize(me, "S1", []api.Disk{sda, sdb}, api.SetupRequest{})

			expect.Error(t, "Realize", err, "/dev/sda", "/dev/sdb")
			if count := strings.Count(errorText(err), tt.wantAdvice); count != 1 {
				t.Errorf("the error has %q %d times, want once: %v", tt.wantAdvice, count, err)
			}
		})
	}
}

func TestPhysicalDiskGetsNoAdviceForVMs(t *testing.T) {
	identified := disklayout.Identify([]api.Disk{{Path: "/dev/sda", Vendor: "JMicron"}})
	expect.NotContains(t, "the problem", identified[0].Problem, "VM")
}

// The database's writer identifies the disks of each report, so no node may make that expensive.
func TestIdentifyingEqualDevicesTakesLinearWork(t *testing.T) {
	allocations := func(count int) float64 {
		var devices []api.Disk
		for i := range count {
			devices = append(devices, withWWN(fmt.Sprint("sd", i), sharedWWN, "ZA81K2", api.Content{Kind: "ext4", Name: "data"}))
		}
		// One different size keeps the devices from being merged, so each gets a problem that names the others.
		devices[count-1].Size++
		return testing.AllocsPerRun(1, func() {
			want := fmt.Sprintf("from /dev/sd0, /dev/sd2, /dev/sd3, /dev/sd4 and %d more:", count-5)
			expect.Contains(t, "the problem of /dev/sd1", disklayout.Identify(devices)[1].Problem, want)
		})
	}
	if few, many := allocations(20), allocations(200); many > 20*few {
		t.Errorf("Identify allocates %.0f times for 20 devices and %.0f times for 200, want at most 20 times as often", few, many)
	}
}
