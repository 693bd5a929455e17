package display_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func TestDiskRef(t *testing.T) {
	const wwn = "0x5000c50000010001"
	for _, c := range []struct {
		disk  api.Disk
		state api.DiskState
		want  string
	}{
		{api.Disk{Serial: " S4EVNX0R ", WWN: wwn}, api.DiskInService, "S4EVNX0R"},
		{api.Disk{WWN: wwn}, api.DiskInService, wwn},
		{api.Disk{Serial: "S4EVNX0R"}, api.DiskDecommissioned, "id"},
		{api.Disk{Path: "/dev/sda"}, api.DiskInService, "id"},
		{api.Disk{Serial: "0123456789", WWN: wwn}, api.DiskInService, "id"},
		{api.Disk{Serial: "S4;reboot"}, api.DiskInService, "id"},
		{api.Disk{Serial: "--yes"}, api.DiskInService, "id"},
	} {
		if got := display.DiskRef(api.NodeDisk{ID: "id", Disk: c.disk, State: c.state}); got != c.want {
			t.Errorf("%+v, %s: got %q, want %q", c.disk, c.state, got, c.want)
		}
	}
}
