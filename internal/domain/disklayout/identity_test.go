package disklayout_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

const sharedWWN = "naa.5000c500a1b2c3d4"

func withWWN(name, wwn, serial string, cs ...api.Content) api.Disk {
	d := disk("/dev/"+name, serial, 1e12, cs...)
	d.WWN = wwn
	return d
}

// namespace returns /dev/nvme<drive>n<n>.
func namespace(drive, n int) api.Disk {
	return api.Disk{Path: fmt.Sprintf("/dev/nvme%dn%d", drive, n), Model: "NVMe", Serial: fmt.Sprint("DRIVE-", drive), WWN: fmt.Sprintf("eui.00253800000a%02x%02x", drive, n),
		Size: 1e12, SSD: true, Transport: "NVMe"}
}

func changed(d api.Disk, change func(*api.Disk)) api.Disk { change(&d); return d }

// summarize returns a plan as "mirror sda sdb; log sdc; unused sdd", or the error.
func summarize(p api.SetupPlan, err error) string {
	if err != nil {
		return err.Error()
	}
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

func TestPathsMergeOnlyIfAllEvidenceAgrees(t *testing.T) {
	a := withWWN("sda", sharedWWN, "A")
	b := changed(a, func(d *api.Disk) { d.Path = "/dev/sdb" })
	for name, c := range map[string]struct {
		disks   []api.Disk
		want    string // identities of the usable disks
		problem string
	}{
		"two paths":             {[]api.Disk{a, b}, "[sda sdb] wwn " + sharedWWN, ""},
		"one WWN in two forms":  {[]api.Disk{a, withWWN("sdb", "0x5000C500A1B2C3D4", "A")}, "[sda sdb] wwn " + sharedWWN, ""},
		"one path is mounted":   {[]api.Disk{a, withWWN("sdb", sharedWWN, "A", api.Content{Kind: disklayout.ContentMounted})}, "[sda sdb] wwn " + sharedWWN, ""},
		"other serial numbers":  {[]api.Disk{a, withWWN("sdb", sharedWWN, "B")}, "[sda] wwn " + sharedWWN + " serial a, [sdb] wwn " + sharedWWN + " serial b", ""},
		"a placeholder WWN":     {[]api.Disk{withWWN("sda", "naa.0000000000000000", "A"), withWWN("sdb", "naa.0000000000000000", "B")}, "[sda] serial qemu|harddisk|a, [sdb] serial qemu|harddisk|b", ""},
		"a serial number alone": {[]api.Disk{withWWN("sda", "", "A"), withWWN("sdb", "", "A")}, "", "the same serial number"},
		"and a placeholder WWN": {[]api.Disk{withWWN("sda", "naa.5000000000000001", "A"), withWWN("sdb", "naa.5000000000000001", "A")}, "", "the same serial number"},
		"one path has no WWN":   {[]api.Disk{a, withWWN("sdb", "", "A")}, "[sda] wwn " + sharedWWN, "the same serial number"},
		"a WWN alone":           {[]api.Disk{withWWN("sda", sharedWWN, ""), withWWN("sdb", sharedWWN, "")}, "", "the same WWN"},
		"other model":           {[]api.Disk{a, changed(b, func(d *api.Disk) { d.Model = "X" })}, "", "different model"},
		"other size":            {[]api.Disk{a, changed(b, func(d *api.Disk) { d.Size++ })}, "", "different size"},
		"other contents":        {[]api.Disk{a, withWWN("sdb", sharedWWN, "A", api.Content{Kind: "xfs"})}, "", "different content"},
		"other namespace":       {[]api.Disk{withWWN("nvme0n1", sharedWWN, "A"), withWWN("nvme0n2", sharedWWN, "A")}, "", "different namespace"},
		"only placeholders":     {[]api.Disk{withWWN("sda", "naa.0000000000000000", "QM00001")}, "", "only a placeholder"},
		"a claimed identity":    {[]api.Disk{changed(a, func(d *api.Disk) { d.KnownAs = "wwn 1" })}, "[sda] wwn " + sharedWWN, ""},
	} {
		var usable []string
		paths := 0
		for _, d := range disklayout.Identify(c.disks) {
			if paths += len(d.AllPaths()); d.Problem == "" {
				usable = append(usable, strings.ReplaceAll(fmt.Sprint(d.AllPaths(), " ", d.Identity()), "/dev/", ""))
			} else if c.problem == "" || !strings.Contains(d.Problem, c.problem) {
				t.Errorf("%s: %s: %s", name, d.Path, d.Problem)
			}
		}
		if got := strings.Join(usable, ", "); got != c.want || paths != len(c.disks) {
			t.Errorf("%s: got %q and %d paths, want %q", name, got, paths, c.want)
		}
	}
}

func TestPlanIdentifiesPlaceholderWWNBySerialNumber(t *testing.T) {
	disks := []api.Disk{withWWN("sda", "naa.0000000000000000", "A"), withWWN("sdb", "naa.0000000000000000", "B"), withWWN("sdc", sharedWWN, "C")}
	p, err := disklayout.Realize(me, "S1", disks, api.SetupRequest{Exclude: []string{"A"}})
	if err != nil {
		t.Fatal(err)
	}
	if m := p.Members(); m[0].Identity() != "serial qemu|harddisk|b" || m[1].Identity() != "wwn "+sharedWWN ||
		!slices.ContainsFunc(p.Warnings, func(w string) bool { return strings.Contains(w, "reports the placeholder WWN") }) {
		t.Errorf("%+v", p)
	}
}

func TestRealizeChoosesDisks(t *testing.T) {
	one := []api.Disk{namespace(0, 1), namespace(0, 2)}
	two := []api.Disk{namespace(0, 1), namespace(0, 2), namespace(1, 1), namespace(1, 2)}
	three := append(two[:4:4], namespace(2, 1), namespace(2, 2))
	plain := []api.Disk{withWWN("sda", "", "A"), withWWN("sdb", "", "B"), withWWN("sdc", sharedWWN, "C"), withWWN("sdd", sharedWWN, "C")}
	twins := []api.Disk{withWWN("sda", "", "A"), withWWN("sdb", "", "A")}
	actuators := []api.Disk{withWWN("sda", "naa.6000c500d9b1a7fb0000000000000000", "Z10000"), withWWN("sdb", "naa.6000c500d9b1a7fb0001000000000000", "Z10001")}
	unnamed := []api.Disk{changed(one[0], func(d *api.Disk) { d.Serial = "" }), changed(one[1], func(d *api.Disk) { d.Serial = "" })}
	emmc := api.Disk{Path: "/dev/mmcblk0", Serial: "1234abcd", Size: 64e9, SSD: true, Transport: "MMC"}
	volume := changed(plain[1], func(d *api.Disk) { d.Remote = true })
	mirror := api.SetupRequest{Layout: "mirror"}
	for name, c := range map[string]struct {
		disks   []api.Disk
		request api.SetupRequest
		want    string // the whole plan, or "error: " and part of the error
	}{
		"one drive":                     {one, api.SetupRequest{}, "nvme0n1; unused nvme0n2"},
		"one drive, btrfs":              {one, api.SetupRequest{Pool: api.Btrfs}, "nvme0n1; unused nvme0n2"},
		"mirror of one drive":           {one, mirror, "error: /dev/nvme0n1 and /dev/nvme0n2 are on one physical device"},
		"btrfs mirror of one drive":     {one, api.SetupRequest{Pool: api.Btrfs, Layout: "mirror"}, "error: are on one physical device"},
		"without a serial number":       {unnamed, mirror, "error: are on one physical device"},
		"two actuators":                 {actuators, mirror, "error: are on one physical device"},
		"two drives":                    {two, api.SetupRequest{}, "mirror nvme0n1 nvme1n1; mirror nvme0n2 nvme1n2"},
		"two drives, one undivided":     {two[:3], mirror, "mirror nvme0n1 nvme1n1; unused nvme0n2"},
		"two drives, btrfs":             {two, api.SetupRequest{Pool: api.Btrfs}, "mirror nvme0n1 nvme1n1; unused nvme0n2; unused nvme1n2"},
		"raidz of two drives":           {two, api.SetupRequest{Layout: "raidz1"}, "error: are on one physical device"},
		"three drives":                  {three, api.SetupRequest{}, "raidz nvme0n1 nvme1n1 nvme2n1; raidz nvme0n2 nvme1n2 nvme2n2"},
		"a spare is a drive of its own": {three, mirror, "mirror nvme0n1 nvme1n1; mirror nvme0n2 nvme1n2; spare nvme2n1 nvme2n2"},

		"exclude by serial number":    {plain, api.SetupRequest{Exclude: []string{"a"}}, "mirror sdb sdc+sdd; unused sda"},
		"exclude by the second path":  {plain, api.SetupRequest{Exclude: []string{"sdd"}}, "mirror sda sdb; unused sdc+sdd"},
		"select by serial and WWN":    {plain, api.SetupRequest{Disks: []string{"A", "0x5000c500a1b2c3d4"}}, "mirror sda sdc+sdd; unused sdb"},
		"select an unknown serial":    {plain, api.SetupRequest{Disks: []string{"A", "Z"}}, `error: disks: the machine has no disk with the serial number, WWN or path "Z"`},
		"exclude an empty name":       {plain, api.SetupRequest{Exclude: []string{""}}, "error: exclude: the machine has no disk"},
		"exclude an ambiguous serial": {two, api.SetupRequest{Exclude: []string{"DRIVE-0"}}, "error: matches 2 disks; name them as eui.00253800000a0001, eui.00253800000a0002"},
		"select and exclude":          {plain, api.SetupRequest{Disks: []string{"A"}, Exclude: []string{"sda"}}, "error: both selected and excluded"},
		"select an ambiguous disk":    {twins, api.SetupRequest{Disks: []string{"sda"}}, "error: cannot use disk /dev/sda"},

		"exclude a path without a WWN":           {[]api.Disk{plain[0], plain[2], withWWN("sdd", "", "C")}, api.SetupRequest{Exclude: []string{"sdd"}}, "sda; unused sdc; unused sdd"},
		"exclude a path without a serial number": {[]api.Disk{plain[0], plain[2], withWWN("sdd", sharedWWN, "")}, api.SetupRequest{Exclude: []string{"sdd"}}, "sda; unused sdc; unused sdd"},
		"such a path is mounted": {[]api.Disk{plain[2], withWWN("sdd", "", "C", api.Content{Kind: disklayout.ContentMounted})}, api.SetupRequest{Disks: []string{"sdc"}},
			"error: it may be the same disk as /dev/sdd"},
		"such a path is idle":                {[]api.Disk{plain[2], withWWN("sdd", "", "C")}, api.SetupRequest{}, "sdc; unused sdd"},
		"exclude a namespace without an EUI": {[]api.Disk{one[0], changed(one[1], func(d *api.Disk) { d.WWN = "" })}, api.SetupRequest{Exclude: []string{"nvme0n2"}}, "nvme0n1; unused nvme0n2"},

		"no usable disk": {append(twins[:2:2], plain[2:]...), api.SetupRequest{Exclude: []string{"C"}},
			"error: /dev/sdb (QEMU HARDDISK serial A) is left out: it cannot be told apart from /dev/sda: they report the same serial number, and it has no WWN; " +
				"/dev/sdc and /dev/sdd (QEMU HARDDISK serial C) is left out: excluded"},
		"only a tiny disk":   {[]api.Disk{disk("/dev/sda", "A", 1e6)}, api.SetupRequest{}, "error: is left out: too small"},
		"eMMC alone":         {[]api.Disk{emmc}, api.SetupRequest{}, "mmcblk0"},
		"eMMC is not a log":  {[]api.Disk{emmc, plain[0]}, api.SetupRequest{}, "sda; unused mmcblk0"},
		"eMMC when selected": {[]api.Disk{emmc, plain[0]}, api.SetupRequest{Disks: []string{"1234abcd"}}, "mmcblk0; unused sda"},

		"network volume beside a disk": {[]api.Disk{plain[0], volume}, api.SetupRequest{}, "sda; unused sdb"},
		"network volume alone":         {[]api.Disk{volume}, api.SetupRequest{}, "error: is left out: it is on a storage network"},
		"network volume when selected": {[]api.Disk{plain[0], volume}, api.SetupRequest{Disks: []string{"B"}}, "sdb; unused sda"},
	} {
		p, err := disklayout.Realize(me, "S1", c.disks, c.request)
		got := summarize(p, err)
		if text, fails := strings.CutPrefix(c.want, "error: "); fails != (err != nil) || fails && !strings.Contains(got, text) || !fails && got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
	if p, _ := disklayout.Realize(me, "S1", three, api.SetupRequest{}); p.Capacity != 4e12 {
		t.Errorf("two raidz1 groups of three 1 TB disks hold %d bytes", p.Capacity)
	}
}

// Whatever the request, the loss of one drive costs a group at most one disk, even after a
// spare has taken over.
func TestNoRedundancyWithinOneDevice(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var disks []api.Disk
		for drive := range rapid.IntRange(1, 9).Draw(t, "drives") {
			for n := range rapid.IntRange(1, 3).Draw(t, "namespaces") {
				disks = append(disks, changed(namespace(drive, n+1), func(d *api.Disk) { d.Size = rapid.SampledFrom([]int64{1e12, 1e12, 1.01e12, 5e11}).Draw(t, "size") }))
			}
		}
		q := api.SetupRequest{Pool: rapid.SampledFrom(api.PoolKinds).Draw(t, "pool"), Layout: rapid.SampledFrom([]string{"", "", "mirror", "raidz1", "raidz2"}).Draw(t, "layout")}
		p, err := disklayout.Realize(me, "S1", disks, q)
		if err != nil {
			return
		}
		if n := len(p.Members()) + len(p.Unused); n != len(disks) {
			t.Fatalf("%d of %d disks are listed: %s", n, len(disks), summarize(p, nil))
		}
		for _, v := range p.VDevs {
			drives := map[string]bool{}
			for _, d := range v.Disks {
				drives[d.Serial] = true
			}
			for _, d := range p.Spares {
				delete(drives, d.Serial)
			}
			if len(drives) != len(v.Disks) {
				t.Fatal(summarize(p, nil))
			}
		}
	})
}

func TestPoorPlansAreWarnedOf(t *testing.T) {
	hdd := func(name string, size int64) api.Disk { return disk("/dev/sd"+name, name, size) }
	ssd := func(name string, size int64) api.Disk {
		return changed(hdd(name, size), func(d *api.Disk) { d.SSD = true })
	}
	own := api.Content{Kind: "btrfs", Name: "zones", GUID: "1", Stamp: me}
	both := []string{"a", "b"}
	for name, c := range map[string]struct {
		disks   []api.Disk
		request api.SetupRequest
		want    string // part of a warning, or "" for none at all
	}{
		"a good pool":      {[]api.Disk{hdd("a", 8e12), hdd("b", 8e12), ssd("c", 2e11)}, api.SetupRequest{}, ""},
		"a good btrfs":     {[]api.Disk{hdd("a", 2e12), hdd("b", 1e12), hdd("c", 1e12)}, api.SetupRequest{Pool: api.Btrfs, Disks: []string{"a", "b", "c"}}, ""},
		"large logs":       {[]api.Disk{hdd("a", 2e11), ssd("b", 4e12)}, api.SetupRequest{}, "the log disks (4 TB) are larger than the storage disks (200 GB)"},
		"a large cache":    {[]api.Disk{hdd("a", 8e12), hdd("b", 6e12), hdd("c", 6e12)}, api.SetupRequest{}, "the cache disks (12 TB) are larger"},
		"a spinning cache": {[]api.Disk{hdd("a", 8e12), hdd("b", 8e12), hdd("c", 1e12)}, api.SetupRequest{}, "the cache on /dev/sdc is no faster"},
		"a log on a storage device": {[]api.Disk{namespace(0, 1), namespace(1, 1), changed(namespace(0, 2), func(d *api.Disk) { d.Size = 1e10 })}, api.SetupRequest{},
			"the log on /dev/nvme0n2 is no faster"},
		"most space left out":  {[]api.Disk{hdd("a", 2e11), ssd("b", 4e12)}, api.SetupRequest{Pool: api.Btrfs}, "stores data on 200 GB of disks and leaves out 4 TB (/dev/sdb)"},
		"an unequal mirror":    {[]api.Disk{hdd("a", 1e12), hdd("b", 8e12)}, api.SetupRequest{Disks: both}, "it can use only 1 TB of the 8 TB of /dev/sdb"},
		"an unequal btrfs":     {[]api.Disk{hdd("a", 1e12), hdd("b", 8e12)}, api.SetupRequest{Pool: api.Btrfs, Disks: both}, "very unequal"},
		"a mixed mirror":       {[]api.Disk{hdd("a", 1e12), ssd("b", 1e12)}, api.SetupRequest{Disks: both}, "mixes solid-state and spinning disks"},
		"a shared WWN":         {[]api.Disk{withWWN("sda", sharedWWN, "A"), withWWN("sdb", sharedWWN, "B")}, api.SetupRequest{}, "check that they are separate disks"},
		"an excluded old part": {[]api.Disk{hdd("a", 1e12), disk("/dev/sdb", "b", 1e12, own)}, api.SetupRequest{Rebuild: true, Exclude: []string{"b"}}, "the rebuild destroys the part"},
	} {
		p, err := disklayout.Realize(me, "S1", c.disks, c.request)
		if got := strings.Join(p.Warnings, "\n"); err != nil || !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%s: %s: got %q, want %q", name, summarize(p, err), got, c.want)
		}
	}
}

func TestReservedDisksAreLeftOut(t *testing.T) {
	const reason = "it is the missing disk of n1"
	data, member := disk("/dev/sdb", "B", 4e9, api.Content{Kind: "ext4"}), disk("/dev/sdb", "B", 4e9, api.Content{Kind: "btrfs", Name: "zones", Stamp: other})
	realize := func(d api.Disk, q api.SetupRequest) (api.SetupPlan, error) {
		return disklayout.Realize(me, "S1", []api.Disk{disk("/dev/sda", "A", 4e9), d}, q, api.UnusedDisk{Disk: d, Reason: reason})
	}
	if p, err := realize(data, api.SetupRequest{}); summarize(p, err) != "sda; unused sdb" || p.Unused[0].Reason != reason {
		t.Errorf("%+v, %v", p, err)
	}
	if got := summarize(realize(data, api.SetupRequest{Disks: []string{"B"}})); !strings.Contains(got, reason) {
		t.Errorf("selected: %s", got)
	}
	if got := summarize(realize(member, api.SetupRequest{})); !strings.Contains(got, reason) || strings.Contains(got, "erase") {
		t.Errorf("a pool member: %s", got)
	}
}

func TestVirtualDisksWithoutSerialNumbersGetAdvice(t *testing.T) {
	for want, d := range map[string]api.Disk{
		"add serial=NAME":       {Vendor: "QEMU", Model: "QEMU HARDDISK", Serial: "drive-scsi0"},
		"power the VM off":      {Vendor: "ATA", Model: "QEMU HARDDISK", Serial: "QM00001"},
		"<serial>NAME</serial>": {Transport: "virtio"},
		"disk.EnableUUID":       {Vendor: "VMware", Model: "Virtual disk"},
	} {
		d.Path, d.Size = "/dev/sda", 32e9
		other := changed(d, func(d *api.Disk) { d.Path = "/dev/sdb" })
		got := summarize(disklayout.Realize(me, "S1", []api.Disk{d, other}, api.SetupRequest{}))
		if strings.Count(got, want) != 1 || !strings.Contains(got, "/dev/sda") || !strings.Contains(got, "/dev/sdb") {
			t.Errorf("want both disks and %q once: %s", want, got)
		}
	}
	if got := disklayout.Identify([]api.Disk{{Path: "/dev/sda", Vendor: "JMicron"}})[0].Problem; strings.Contains(got, "VM") {
		t.Errorf("a physical disk: %s", got)
	}
}

// The database's writer identifies the disks of each report, so no node may make that expensive.
func TestIdentifyingEqualDevicesTakesLinearWork(t *testing.T) {
	allocations := func(count int) float64 {
		var devices []api.Disk
		for i := range count {
			devices = append(devices, withWWN(fmt.Sprint("sd", i), sharedWWN, "ZA81K2", api.Content{Kind: "ext4", Name: "data"}))
		}
		devices[count-1].Size++
		return testing.AllocsPerRun(1, func() {
			want := fmt.Sprintf("from /dev/sd0, /dev/sd2, /dev/sd3, /dev/sd4 and %d more:", count-5)
			if got := disklayout.Identify(devices)[1].Problem; !strings.Contains(got, want) {
				t.Errorf("got %q, want %q", got, want)
			}
		})
	}
	if few, many := allocations(20), allocations(200); many > 20*few {
		t.Errorf("ten times the devices take %.0f allocations instead of %.0f", many, few)
	}
}
