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
