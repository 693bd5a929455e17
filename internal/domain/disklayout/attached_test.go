package disklayout_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

func TestRecognizeDiskWhoseWWNIsHiddenOrRevealed(t *testing.T) {
	const wwn, other = "eui.0025385881b0a1c2", "eui.0025385881b0a1c3"
	disk := func(path, wwn string, size int64) api.Disk {
		return api.Disk{Path: path, Model: "Flash", Serial: "S4EV", WWN: wwn, Size: size << 30}
	}
	for name, c := range map[string]struct {
		adoptedWWN string
		attached   []api.Disk
		want       bool
	}{
		"hidden":            {wwn, []api.Disk{disk("/dev/nvme0n1", "", 100)}, true},
		"revealed":          {"", []api.Disk{disk("/dev/nvme0n1", wwn, 100)}, true},
		"another namespace": {wwn, []api.Disk{disk("/dev/nvme0n2", other, 100)}, false},
		"another size":      {wwn, []api.Disk{disk("/dev/nvme0n1", "", 200)}, false},
		"two candidates":    {"", []api.Disk{disk("/dev/nvme0n1", wwn, 100), disk("/dev/nvme0n2", other, 100)}, false},
	} {
		record := api.NodeDisk{ID: "d", State: api.DiskInService, Disk: disk("/dev/nvme0n1", c.adoptedWWN, 100)}
		var reported []api.HardwareDisk
		for _, d := range c.attached {
			reported = append(reported, api.HardwareDisk{Disk: d})
		}
		d := disklayout.Recognize(reported, []api.NodeDisk{record})[0]
		if got := d.InService() && d.Identity() == record.Disk.Identity(); got != c.want {
			t.Errorf("%s: recognized is %v, want %v", name, got, c.want)
		}
	}
}

func TestDiskWithTheNodesDataIsNotNew(t *testing.T) {
	const oldWWN, newWWN = "naa.5000c500a1b2c3d4", "naa.600508b1001c2d3e"
	pool := func(guid string) api.Content {
		return api.Content{Kind: disklayout.ContentBtrfs, Name: api.PoolName, GUID: guid}
	}
	for name, c := range map[string]struct {
		isMember bool
		serial   string
		content  api.Content
		want     string
	}{
		"its file system":                 {false, "ZA1", api.Content{Kind: "ext4", GUID: "id"}, "in service"},
		"its encrypted volume":            {false, "ZA1", api.Content{Kind: "luks", Name: "muster:id"}, "in service"},
		"its file system, another serial": {false, "ZB2", api.Content{Kind: "ext4", GUID: "id"}, "reserved"},
		"another file system":             {false, "ZA1", api.Content{Kind: "ext4", GUID: "other"}, "new"},
		"the pool":                        {true, "ZA1", pool("own"), "reserved"},
		"the pool, another serial":        {true, "ZB2", pool("own"), "reserved"},
		"another machine's pool":          {true, "ZB2", pool("other"), "new"},
	} {
		mirror := api.Disk{Path: "/dev/sdb", Serial: "ZM9", Size: 1 << 40, Contents: []api.Content{pool("own")}}
		records := []api.NodeDisk{
			{ID: "id", State: api.DiskInService, Member: c.isMember, Disk: api.Disk{Serial: "ZA1", WWN: oldWWN, Size: 1 << 40}},
			{ID: "mirror", State: api.DiskInService, Member: true, Disk: mirror},
		}
		changed := api.Disk{Path: "/dev/sda", Serial: c.serial, WWN: newWWN, Size: 1 << 40, Contents: []api.Content{c.content}}
		d := disklayout.Recognize([]api.HardwareDisk{{Disk: changed}, {Disk: mirror}}, records)[0]
		got := "new"
		if d.InService() {
			got = "in service"
		} else if d.Reserved != "" {
			got = "reserved"
		}
		if got != c.want {
			t.Errorf("a disk with another WWN and %s is %s, want %s", name, got, c.want)
		}
	}
}
