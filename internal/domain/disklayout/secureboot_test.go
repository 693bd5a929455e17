package disklayout

import (
	"testing"

	"muster.internal/api"
)

func TestCheckSecureBoot(t *testing.T) {
	imageWith := func(z api.ZFSName) api.Image {
		return api.Image{Kind: api.LinuxImage, Variants: []api.ImageVariant{{ZFS: &api.ZFSImplementation{Name: z}}}}
	}
	for name, c := range map[string]struct {
		pool    api.PoolKind
		state   api.SecureBootState
		running api.ZFSName
		image   api.Image
		refused bool
	}{
		"rejected modules":         {api.ZFS, api.SecureBootOn, api.NoZFS, imageWith(api.OpenZFS), true},
		"trusted modules":          {api.ZFS, api.SecureBootOn, api.OpenZFS, imageWith(api.OpenZFS), false},
		"btrfs":                    {api.Btrfs, api.SecureBootOn, api.NoZFS, imageWith(api.OpenZFS), false},
		"no module":                {api.ZFS, api.SecureBootOn, api.ZFSFuse, imageWith(api.ZFSFuse), false},
		"modules after the reboot": {api.ZFS, api.SecureBootOn, api.ZFSFuse, imageWith(api.OpenZFS), true},
		"SmartOS":                  {api.ZFS, api.SecureBootOn, api.ZFSFuse, api.Image{Kind: api.SmartOSImage}, true},
		"off":                      {api.ZFS, api.SecureBootOff, api.ZFSFuse, imageWith(api.OpenZFS), false},
	} {
		err := CheckSecureBoot(api.SetupPlan{Pool: c.pool}, c.state, &api.ZFSImplementation{Name: c.running}, c.image)
		if (err != nil) != c.refused {
			t.Errorf("%s: got %v, want refused = %v", name, err, c.refused)
		}
	}
}
