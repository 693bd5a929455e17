package disklayout

import (
	"strings"
	"testing"

	"muster.internal/api"
)

func TestRealizeInstall(t *testing.T) {
	const uuid = "11111111-2222-3333-4444-555555555555"
	disk := func(name string, gib int64, contents ...api.Content) api.Disk {
		return api.Disk{Path: "/dev/" + name, Serial: "SERIAL-" + name, Size: gib << 30, Transport: "SCSI", Contents: contents}
	}
	data, seed := api.Content{Kind: "ext4"}, api.Content{Kind: "fat", Name: "CIDATA"}
	tank, own := api.Content{Kind: ContentPool, Name: "tank", GUID: "7"}, api.Content{Kind: ContentPool, Name: api.PoolName, GUID: "8", Stamp: uuid}
	only := func(names ...string) api.SetupRequest { return api.SetupRequest{Disks: names} }
	failing, native4K := disk("sda", 50), disk("sda", 50)
	failing.Failing, native4K.SectorSize = "SMART", 4096
	for _, c := range []struct {
		name    string
		disks   []api.Disk
		request api.SetupRequest
		want    string // the target's path, or part of the error
	}{
		{"the smallest empty disk that fits", []api.Disk{disk("sda", 900), disk("sdb", 100), disk("sdc", 4)}, only(), "/dev/sdb"},
		{"the only disk", []api.Disk{disk("sda", 100, data)}, only(), "/dev/sda"},
		{"a reinstall keeps data disks", []api.Disk{disk("sda", 50, tank), disk("sdb", 100, data, seed), disk("sdc", 20)}, only(), "/dev/sdb"},
		{"no guess among disks with data", []api.Disk{disk("sda", 100, data), disk("sdb", 100)}, only(), "select the one to overwrite"},
		{"no guess when the system disk fails", []api.Disk{failing, disk("sdb", 100, data)}, only(), "select the one to overwrite"},
		{"a data disk selected instead", []api.Disk{failing, disk("sdb", 100, data)}, only("/dev/sdb"), "/dev/sdb"},
		{"4096-byte sectors", []api.Disk{native4K}, only(), "has 4096-byte sectors"},
		{"a larger disk with 512-byte sectors", []api.Disk{native4K, disk("sdb", 100)}, only(), "/dev/sdb"},
		{"no guess when only the data disk fits", []api.Disk{native4K, disk("sdb", 100, data)}, only(), "select the one to overwrite"},
		{"selected", []api.Disk{disk("sda", 100, data), disk("sdb", 100)}, only("SERIAL-sda"), "/dev/sda"},
		{"too small", []api.Disk{disk("sda", 4), disk("sdb", 100)}, only("/dev/sda"), "it has 4096 MiB, and the image needs 10240 MiB"},
		{"a reinstall never moves to a larger disk", []api.Disk{disk("sda", 4, seed), disk("sdb", 100)}, only(), "too small"},
		{"a second installation", []api.Disk{disk("sda", 100, seed), disk("sdb", 100)}, only("/dev/sdb"), "holds an earlier installation"},
		{"a foreign pool", []api.Disk{disk("sda", 100, tank)}, only(), "belongs to a pool 'tank'"},
		{"its own pool", []api.Disk{disk("sda", 100, own)}, only(), "--rebuild"},
		{"a rebuild", []api.Disk{disk("sda", 100, own)}, api.SetupRequest{Rebuild: true}, "/dev/sda"},
		{"two disks", []api.Disk{disk("sda", 100), disk("sdb", 100)}, only("/dev/sda", "/dev/sdb"), "select only one"},
		{"a mirror", []api.Disk{disk("sda", 100), disk("sdb", 100)}, api.SetupRequest{Layout: "mirror"}, "applies only to a pool"},
		{"no disk", nil, only(), "has no disk"},
	} {
		p, err := RealizeInstall(uuid, "S", c.disks, c.request, 10<<30)
		switch members := p.Members(); {
		case err != nil && (c.want[0] == '/' || !strings.Contains(err.Error(), c.want)):
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		case err == nil && (len(members) != 1 || members[0].Path != c.want || len(p.Unused) != len(c.disks)-1):
			t.Errorf("%s: got %+v, want %q", c.name, p, c.want)
		}
	}
}
