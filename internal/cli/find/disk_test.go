package find

import (
	"context"
	"testing"

	"muster.internal/api"
)

type diskFleet struct {
	noOtherKinds
	disks []api.NodeDisk
}

func (f diskFleet) Disks(context.Context, api.DiskFilter) (api.Page[api.NodeDisk], error) {
	return api.Page[api.NodeDisk]{Items: f.disks}, nil
}

// A disk without a serial number has the name by which it was adopted.
func TestDiskByWWN(t *testing.T) {
	f := diskFleet{disks: []api.NodeDisk{{ID: webID}, {ID: otherID}}}
	f.disks[1].Disk.WWN = "naa.5000c500000000ab"
	if d, err := Disk(t.Context(), f, "NAA.5000C500000000AB"); err != nil || d.ID != otherID {
		t.Errorf("got %q, %v", d.ID, err)
	}
	if d, err := Disk(t.Context(), f, ""); err == nil {
		t.Errorf("an empty name finds %q", d.ID)
	}
}
