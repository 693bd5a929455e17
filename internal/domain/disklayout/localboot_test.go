package disklayout

import (
	"testing"

	"muster.internal/api"
)

func TestAddLocalBoot(t *testing.T) {
	for _, c := range []struct {
		pool     api.PoolKind
		sizes    []int64
		capacity int64 // 0 if the plan must get a warning instead
	}{
		{api.Btrfs, []int64{8 << 30}, 15 << 29},
		{api.Btrfs, []int64{8 << 30, 16 << 30}, 15 << 29},
		{api.Btrfs, []int64{8 << 30, 1 << 30}, 0},
		{api.ZFS, []int64{8 << 30}, 0},
	} {
		p := api.SetupPlan{Pool: c.pool, VDevs: []api.VDev{{}}}
		for _, size := range c.sizes {
			p.VDevs[0].Disks = append(p.VDevs[0].Disks, api.Disk{Size: size})
		}
		if AddLocalBoot(&p); p.Capacity != c.capacity || p.LocalBoot != (c.capacity > 0) || p.LocalBoot == (len(p.Warnings) > 0) {
			t.Errorf("%+v: %+v", c, p)
		}
	}
}
