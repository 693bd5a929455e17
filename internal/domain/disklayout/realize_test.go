package disklayout_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"

	"pgregory.net/rapid"
)

var update = flag.Bool("update", false, "rewrite the golden files")

const (
	me    = "00112233-4455-6677-8899-aabbccddeea1"
	other = "00112233-4455-6677-8899-aabbccddeea2"
)

func disk(path, serial string, size int64, cs ...api.Content) api.Disk {
	return api.Disk{Path: path, Vendor: "QEMU", Model: "HARDDISK", Serial: serial, Size: size, Transport: "SCSI", Contents: cs}
}

func num(n int) *int { return &n }

func TestRealize(t *testing.T) {
	two := []api.Disk{disk("/dev/sda", "A", 4e9), disk("/dev/sdb", "B", 4e9)}
	wwn := func(d api.Disk, w string) api.Disk { d.WWN = w; return d }
	for _, c := range []struct {
		name    string
		disks   []api.Disk
		request api.SetupRequest
	}{
		{"two empty disks", two, api.SetupRequest{Hostname: "n1"}},
		{"btrfs mirror of three", append(slices.Clone(two), disk("/dev/sdc", "C", 4e9)), api.SetupRequest{Pool: api.Btrfs}},
		{"btrfs single", two[:1], api.SetupRequest{Pool: api.Btrfs, Compression: "zstd"}},
		{"old contents are warned of", []api.Disk{
			disk("/dev/sda", "A", 4e9, api.Content{Kind: "partitions", Name: "gpt"}, api.Content{Kind: "ext4", Name: "home"}),
			disk("/dev/sdb", "B", 4e9, api.Content{Kind: "btrfs", Name: "tank", GUID: "123"})}, api.SetupRequest{}},
		{"rebuild of the own pool", []api.Disk{disk("/dev/sda", "A", 4e9, api.Content{Kind: "zpool", Name: "zones", GUID: "7", Stamp: me})}, api.SetupRequest{Rebuild: true}},
		{"two paths are one disk", []api.Disk{wwn(two[0], "naa.5000"), wwn(two[1], "naa.6000"), wwn(disk("/dev/sdc", "A", 4e9), "naa.5000")}, api.SetupRequest{}},
		{"set aside", []api.Disk{
			two[0],
			disk("/dev/sdb", "", 4e9), // no identity
			disk("/dev/sdc", "C", 4e9, api.Content{Kind: disklayout.ContentMounted, Name: "/"}),
			disk("/dev/sdd", "D", 4e9, api.Content{Kind: disklayout.ContentInUse, Name: "dm-0"}),
			disk("/dev/sde", "E", 1e8), // too small
			disk("/dev/sdj", "J", 4e9, api.Content{Kind: disklayout.ContentHidden, Name: "input/output error"}),
			{Path: "/dev/sdf", Serial: "F", Size: 4e9, Removable: true},
			disk("/dev/sdg", "G", 4e9),                             // excluded
			disk("/dev/sdh", "H", 4e9), disk("/dev/sdi", "H", 8e9), // one identity, two sizes
		}, api.SetupRequest{Exclude: []string{"SDG"}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			p, err := disklayout.Realize(me, "S1", c.disks, c.request)
			if err != nil {
				t.Fatal(err)
			}
			got, _ := json.MarshalIndent(p, "", " ")
			golden(t, "realize-"+strings.ReplaceAll(c.name, " ", "-")+".json", append(got, '\n'))
		})
	}
}

func golden(t *testing.T, name string, got []byte) {
	t.Helper()
	f := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(f, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(f)
	if err != nil || string(got) != string(want) {
		t.Errorf("%s (%v): got\n%s", f, err, got)
	}
}

func TestRealizeRefuses(t *testing.T) {
	zones := func(kind, stamp string) []api.Disk {
		return []api.Disk{disk("/dev/sda", "A", 4e9), disk("/dev/sdb", "B", 4e9, api.Content{Kind: kind, Name: "zones", GUID: "4711", Stamp: stamp})}
	}
	plain := []api.Disk{disk("/dev/sda", "A", 4e9), disk("/dev/sdb", "B", 4e9), disk("/dev/sdc", "C", 4e9)}
	for _, c := range []struct {
		name    string
		disks   []api.Disk
		request api.SetupRequest
		code    api.Code
		want    string
	}{
		{"pool without stamp", zones("zpool", ""), api.SetupRequest{Rebuild: true}, api.CodeConflict, "/dev/sdb (QEMU HARDDISK serial B) holds a pool 'zones' (guid 4711) without a stamp"},
		{"pool of another", zones("zpool", other), api.SetupRequest{Rebuild: true}, api.CodeConflict, "stamped by machine " + other},
		{"pool of another, excluded", zones("btrfs", other), api.SetupRequest{Exclude: []string{"sdb"}}, api.CodeConflict, "guid 4711"},
		{"pool of another name", []api.Disk{disk("/dev/sda", "A", 4e9), disk("/dev/sdb", "B", 4e9, api.Content{Kind: "zpool", Name: "tank", GUID: "123", Stamp: me})},
			api.SetupRequest{Rebuild: true}, api.CodeConflict, "/dev/sdb (QEMU HARDDISK serial B) belongs to a pool 'tank' (guid 123)"},
		{"own pool, no rebuild", zones("zpool", me), api.SetupRequest{}, api.CodeConflict, "request a rebuild"},
		{"no disks", nil, api.SetupRequest{}, api.CodeInvalid, "disks: no primary storage disks available"},
		{"unknown pool", plain, api.SetupRequest{Pool: "ext4"}, api.CodeInvalid, "pool:"},
		{"unknown layout", plain, api.SetupRequest{Layout: "raidz"}, api.CodeInvalid, "layout:"},
		{"unknown compression", plain, api.SetupRequest{Compression: "gzip-9; reboot"}, api.CodeInvalid, "disk_compress:"},
		{"hostname", plain, api.SetupRequest{Hostname: "a'b"}, api.CodeInvalid, "hostname:"},
		{"odd mirror", plain, api.SetupRequest{Layout: "mirror", Spares: num(0)}, api.CodeInvalid, "spares: 3 disks less 0 spares leave one"},
		{"exclude nothing", plain, api.SetupRequest{Exclude: []string{"sdz"}}, api.CodeInvalid, "exclude:"},
		{"exclude all", plain, api.SetupRequest{Exclude: []string{"/dev/sda", "sdb", "sdc"}}, api.CodeInvalid, "disks:"},
		{"btrfs raidz", plain, api.SetupRequest{Pool: api.Btrfs, Layout: "raidz1"}, api.CodeInvalid, "layout: btrfs"},
		{"btrfs lz4", plain, api.SetupRequest{Pool: api.Btrfs, Compression: "lz4"}, api.CodeInvalid, "disk_compress: btrfs"},
		{"btrfs spares", plain, api.SetupRequest{Pool: api.Btrfs, Spares: num(1)}, api.CodeInvalid, "spares: btrfs"},
		{"btrfs width", plain, api.SetupRequest{Pool: api.Btrfs, Width: num(2)}, api.CodeInvalid, "width:"},
		{"btrfs mirror of one", plain[:1], api.SetupRequest{Pool: api.Btrfs, Layout: "mirror"}, api.CodeInvalid, "at least 2"},
		{"negative width", plain, api.SetupRequest{Width: num(-1)}, api.CodeInvalid, "width:"},
	} {
		_, err := disklayout.Realize(me, "S1", c.disks, c.request)
		if !api.IsCode(err, c.code) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %s with %q", c.name, err, c.code, c.want)
		}
	}
}

// For any machine and request, each disk is accounted for exactly once, and is used
// only if it is identifiable and eligible.
func TestRealizeInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var disks []api.Disk
		for i := range rapid.IntRange(0, 12).Draw(t, "disks") {
			d := disk(fmt.Sprintf("/dev/sd%c", 'a'+i), rapid.SampledFrom([]string{"", "0", "A", "B", "C", "D", "E"}).Draw(t, "serial"), rapid.SampledFrom([]int64{1e8, 4e9, 4e9, 8e9}).Draw(t, "size"))
			d.WWN = rapid.SampledFrom([]string{"", "", "w1", "w2", "0"}).Draw(t, "wwn")
			d.SSD = rapid.Bool().Draw(t, "ssd")
			d.Removable = rapid.IntRange(0, 8).Draw(t, "removable") == 0
			if rapid.IntRange(0, 5).Draw(t, "contents") == 0 {
				d.Contents = []api.Content{{Kind: rapid.SampledFrom([]string{"zpool", "btrfs", "ext4", disklayout.ContentMounted, disklayout.ContentInUse}).Draw(t, "kind"),
					Name: rapid.SampledFrom([]string{"zones", "home"}).Draw(t, "name"), Stamp: rapid.SampledFrom([]string{"", me, other}).Draw(t, "stamp")}}
			}
			disks = append(disks, d)
		}
		q := api.SetupRequest{Pool: rapid.SampledFrom([]api.PoolKind{"", api.ZFS, api.Btrfs}).Draw(t, "pool"), Rebuild: rapid.Bool().Draw(t, "rebuild"), NoCache: rapid.Bool().Draw(t, "no cache")}
		p, err := disklayout.Realize(me, "S1", disks, q)
		again, err2 := disklayout.Realize(me, "S1", disks, q)
		if !reflect.DeepEqual(p, again) || text(err) != text(err2) {
			t.Fatal("the same request gave different results")
		}
		if err != nil {
			return
		}
		ids, paths := map[string]bool{}, map[string]bool{}
		count := func(d api.Disk) {
			for _, x := range append([]string{d.Path}, d.Paths[min(1, len(d.Paths)):]...) {
				if paths[x] {
					t.Fatalf("%s is there twice", x)
				}
				paths[x] = true
			}
		}
		for _, d := range p.Members() {
			count(d)
			id := d.Identity()
			if id == "" || ids[id] || d.Removable {
				t.Fatalf("disk %+v is planned", d)
			}
			ids[id] = true
			for _, c := range d.Contents {
				if c.Kind == disklayout.ContentMounted || c.Kind == disklayout.ContentInUse || c.Name == "zones" && c.Kind != "ext4" && (c.Stamp != me || !q.Rebuild) {
					t.Fatalf("disk with %+v is planned", c)
				}
			}
			if len(d.Contents) > 0 && len(p.Warnings) == 0 {
				t.Fatal("contents are destroyed without a warning")
			}
		}
		for _, d := range p.Unused {
			count(d.Disk)
			if d.Reason == "" {
				t.Fatal("unused without a reason")
			}
		}
		if len(paths) != len(disks) {
			t.Fatalf("%d paths, %d accounted for", len(disks), len(paths))
		}
	})
}

func TestMismatch(t *testing.T) {
	d := disk("/dev/sda", "A", 4e9, api.Content{Kind: "ext4"}, api.Content{Kind: "swap"})
	moved := d
	moved.Path, moved.Contents = "/dev/sdq", []api.Content{{Kind: "swap"}, {Kind: "ext4"}}
	if reason := disklayout.Mismatch(d, moved); reason != "" {
		t.Errorf("a changed path counts as a mismatch: %s", reason)
	}
	for name, change := range map[string]func(*api.Disk){
		"serial":   func(d *api.Disk) { d.Serial = "B" },
		"size":     func(d *api.Disk) { d.Size++ },
		"contents": func(d *api.Disk) { d.Contents = nil },
		"stamp":    func(d *api.Disk) { d.Contents = []api.Content{{Kind: "ext4", Stamp: "x"}, {Kind: "swap"}} },
	} {
		c := d
		if change(&c); disklayout.Mismatch(d, c) == "" {
			t.Errorf("changed %s was not detected", name)
		}
	}
	if disklayout.Mismatch(api.Disk{}, api.Disk{}) == "" {
		t.Error("disks without an identity must never match")
	}
}
