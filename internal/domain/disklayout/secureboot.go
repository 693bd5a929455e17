package disklayout

import (
	"strings"

	"muster.internal/api"
)

// CheckSecureBoot returns a CodeInvalid problem if Secure Boot would keep a machine from using
// the planned pool after it boots image. z is the ZFS implementation that the machine runs now, or nil.
func CheckSecureBoot(p api.SetupPlan, state api.SecureBootState, z *api.ZFSImplementation, image api.Image) error {
	switch {
	case state != api.SecureBootOn:
		return nil
	case image.Kind == api.SmartOSImage:
		return api.Invalid("image", "this machine has Secure Boot on, and could not boot the SmartOS image %s; "+
			"turn Secure Boot off, or select a Linux image", image.Name)
	case p.Pool != api.ZFS:
		return nil
	case z != nil && z.Name == api.OpenZFS:
		return nil // the machine has loaded the OpenZFS modules, so it trusts their signature
	case z != nil && z.Name == api.ZFSFuse && !hasOpenZFS(image):
		return nil // zfs-fuse needs no ZFS kernel modules
	}
	field, instead := "pool", "use btrfs"
	if strings.HasPrefix(p.Layout, "raidz") {
		field, instead = "layout", "use a btrfs mirror"
	}
	return api.Invalid(field, "this machine has Secure Boot on, so its kernel refuses the unsigned OpenZFS modules; "+
		"%s, or turn Secure Boot off and restart the machine", instead)
}

func hasOpenZFS(image api.Image) bool {
	for _, v := range image.Variants {
		if v.ZFS != nil && v.ZFS.Name == api.OpenZFS {
			return true
		}
	}
	return false
}
