package hardware

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// readSysfsFixture reads a sysfs tree from a text file with a path and a quoted value
// on each line.
func readSysfsFixture(t testing.TB, file string) fs.FS {
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	all := fstest.MapFS{}
	for line := range strings.Lines(string(b)) {
		name, quoted, _ := strings.Cut(strings.TrimSpace(line), " ")
		v, err := strconv.Unquote(quoted)
		if err != nil {
			t.Fatalf("%s: %s: %v", file, line, err)
		}
		all[name] = &fstest.MapFile{Data: []byte(v)}
	}
	return all
}

func golden(t *testing.T, file string, v any) {
	t.Helper()
	got, _ := json.MarshalIndent(v, "", " ")
	got = append(got, '\n')
	if *update {
		if err := os.WriteFile(file, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile(file); err != nil || string(want) != string(got) {
		t.Errorf("%s (%v): got\n%s", file, err, got)
	}
}

func TestReadDisks(t *testing.T) {
	mounts, _ := os.ReadFile("testdata/mountinfo.txt")
	swaps, _ := os.ReadFile("testdata/swaps.txt")
	proc := fstest.MapFS{"self/mountinfo": {Data: mounts}, "swaps": {Data: swaps}}
	files, _ := filepath.Glob("testdata/sysfs/*.txt")
	if len(files) < 4 {
		t.Fatal("the sysfs fixtures are missing")
	}
	for _, f := range files {
		disks, err := ReadDisks(readSysfsFixture(t, f), proc, "/dev")
		if err != nil {
			t.Fatal(err)
		}
		golden(t, strings.TrimSuffix(f, ".txt")+".json", disks)
	}
}

// TestPlansForOddDisks plans the default pool for the disks in each sysfs listing.
func TestPlansForOddDisks(t *testing.T) {
	for name, want := range map[string]string{
		"emmc":        "single [/dev/mmcblk0] unused []",
		"one-drive":   "single [/dev/nvme0n1] unused [/dev/nvme0n2]",
		"two-drives":  "mirror [/dev/nvme0n1 /dev/nvme1n1 /dev/nvme0n2 /dev/nvme1n2] unused []",
		"same-wwn":    "mirror [/dev/sda /dev/sdb] unused []",
		"zero-wwn":    "mirror [/dev/sda /dev/sdb] unused []",
		"same-serial": "/dev/vdd (serial EXAMPLE16000-2K_ZL2) is left out: it cannot be told apart from /dev/vdb, /dev/vdc",
		"boot-card":   "the log disks (15.4 TB) are larger than the storage disks (240 GB)",
		"zoned":       "/dev/sdb (ATA EXAMPLE HM-SMR serial Zb) are each left out: it is a host-managed zoned drive",
		"zoned-nvme":  "is left out: it is a host-managed zoned drive",
	} {
		disks, err := ReadDisks(readSysfsFixture(t, "testdata/plans/"+name+".txt"), fstest.MapFS{}, "/dev")
		if err != nil {
			t.Fatal(err)
		}
		p, err := disklayout.Realize("00112233-4455-6677-8899-aabbccddeea1", "S1", disks, api.SetupRequest{})
		var used, unused []string
		for _, d := range p.Members() {
			used = append(used, d.Path)
		}
		for _, d := range p.Unused {
			unused = append(unused, d.Path)
		}
		if got := fmt.Sprintf("%s %v unused %v %q %v", p.Layout, used, unused, p.Warnings, err); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

func TestUnusableDrives(t *testing.T) {
	sys := fstest.MapFS{}
	for dir, attributes := range map[string]string{
		"block/sda":        "size=7814037168 device/wwid=naa.5000c500a0000001",
		"block/sdb":        "size=0 device/wwid=naa.5000c500a0000002",
		"block/sdc":        "size=0 device/wwid=naa.5000c500a0000002",             // a second path
		"block/sdd":        "size=0 device/wwid=naa.5000c500a0000001",             // a dead path
		"block/sde":        "size=0 device/wwid=naa.5000c500a0000003 removable=1", // in a hot-plug bay
		"block/sdf":        "size=0 device/model=Card-Reader removable=1",
		"block/sdg":        "size=0 device/model=Virtual-HDisk0",
		"block/nvme0n1":    "size=2048 device/serial=USED",
		"class/nvme/nvme0": "transport=pcie state=live serial=USED",
		"class/nvme/nvme1": "transport=pcie state=live serial=DETACHED",
		"class/nvme/nvme2": "transport=tcp state=live serial=DISCOVERY",
	} {
		for a := range strings.FieldsSeq(attributes) {
			name, value, _ := strings.Cut(a, "=")
			sys[dir+"/"+name] = &fstest.MapFile{Data: []byte(value)}
		}
	}
	if usable, err := ReadDisks(sys, fstest.MapFS{}, "/dev"); err != nil || len(usable) != 2 {
		t.Errorf("usable: %+v, %v", usable, err)
	}
	all, _ := ReadAllDisks(sys, fstest.MapFS{}, "/dev")
	p, err := disklayout.Realize("00112233-4455-6677-8899-aabbccddeea1", "S1", all, api.SetupRequest{})
	got := map[string]string{}
	for _, u := range p.Unused {
		got[u.Path] = u.Reason
	}
	delete(got, "/dev/nvme0n1") // too small
	want := map[string]string{"/dev/sdb": noCapacity, "/dev/sde": noCapacity, "/dev/nvme1": noNamespace}
	if err != nil || !maps.Equal(got, want) {
		t.Errorf("the plan leaves out %q, %v", got, err)
	}
	m := &System{Sys: sys, Proc: fstest.MapFS{}, Dev: "/dev"}
	all[0].Contents = []api.Content{{Kind: "xfs"}}
	if d := m.RelistDisks(all)[0]; d.Path != "/dev/sda" || len(d.Contents) != 1 {
		t.Errorf("unchanged: %+v", d)
	}
	sys["block/sda/size"].Data = []byte("0")
	if d := m.RelistDisks(all)[0]; d.Unusable != noCapacity || len(d.Contents) != 0 {
		t.Errorf("after it lost its capacity: %+v", d)
	}
}

func TestNoDisksIsNoError(t *testing.T) {
	disks, err := ReadDisks(fstest.MapFS{"block/loop0/size": {Data: []byte("0")}}, fstest.MapFS{}, "/dev")
	if b, _ := json.Marshal(disks); err != nil || string(b) != "[]" {
		t.Errorf("got %s, %v", b, err)
	}
	if _, err := ReadDisks(fstest.MapFS{}, fstest.MapFS{}, "/dev"); err == nil {
		t.Error("a missing /sys was treated as having no disks")
	}
}

// A disk that is merely visible from here is no evidence of the machine's identity.
func TestClearSharedIdentities(t *testing.T) {
	for name, c := range map[string]struct {
		path, mark string
		environ    string
		want       bool
	}{
		"no device node":     {"/dev/none", "", "HOME=/\x00", false},
		"no block device":    {"/dev/null", "", "", false},
		"Docker":             {"", ".dockerenv", "", false},
		"Podman":             {"", "run/.containerenv", "", false},
		"systemd-nspawn":     {"", "", "HOME=/\x00container=systemd-nspawn\x00", false},
		"LXC":                {"", "", "container=lxc\x00", false},
		"named by its value": {"", "", "X=container=\x00", true},
		"none":               {"", "", "", true},
	} {
		root := t.TempDir()
		if c.mark != "" {
			if err := os.MkdirAll(filepath.Join(root, filepath.Dir(c.mark)), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(root, c.mark), nil, 0o644); err != nil {
				t.Fatal(err)
			}
		}
		node := c.path
		if node == "" {
			if node = filepath.Join(root, "disk"); unix.Mknod(node, unix.S_IFBLK|0o600, 0) != nil {
				t.Skip("block devices cannot be made here, which needs root")
			}
		}
		m := &System{Root: root, Proc: fstest.MapFS{"1/environ": {Data: []byte(c.environ)}}}
		d := m.ClearSharedIdentities([]api.Disk{{Path: node, Serial: "S1", WWN: "naa.5000c500a1b2c3d4"}})[0]
		if has := d.Serial != "" && d.WWN != ""; has != c.want || has != (d.Identity() != "") {
			t.Errorf("%s: %+v", name, d)
		}
	}
}

func TestRemoteDisks(t *testing.T) {
	const pci = "devices/pci0000:00/0000:00:03.0/"
	for _, c := range []struct {
		device, attribute, value string
		remote                   bool
	}{
		{device: pci + "ata1/host0/target0:0:0/0:0:0:0/block/sda"},
		{device: pci + "host0/port-0:0/end_device-0:0/target0:0:0/0:0:0:0/block/sda"},
		{device: pci + "host7/rport-7:0-2/target7:0:1/7:0:1:3/block/sda", remote: true},
		{device: "devices/platform/host3/session12/target3:0:0/3:0:0:1/block/sda", remote: true},
		{pci + "nvme/nvme0/nvme0n1", "transport", "pcie", false},
		{"devices/virtual/nvme-subsystem/nvme-subsys0/nvme0n1", "nvme0/transport", "pcie", false},
		{"devices/virtual/nvme-fabrics/ctl/nvme1/nvme1n1", "transport", "tcp", true},
		{"devices/virtual/nvme-subsystem/nvme-subsys1/nvme1n1", "nvme2/transport", "rdma", true},
	} {
		sys := fstest.MapFS{
			"block/" + path.Base(c.device):                       {Mode: fs.ModeSymlink, Data: []byte("../" + c.device)},
			c.device + "/size":                                   {Data: []byte("2048\n")},
			c.device + "/device/" + cmp.Or(c.attribute, "model"): {Data: []byte(c.value + "\n")},
		}
		disks, err := ReadDisks(sys, fstest.MapFS{}, "/dev")
		if err != nil || len(disks) != 1 || disks[0].Remote != c.remote {
			t.Errorf("%s: read %+v (%v), want remote = %v", c.device, disks, err, c.remote)
		}
	}
}
