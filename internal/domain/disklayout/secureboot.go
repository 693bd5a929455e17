package disklayout

import (
	"strings"

	"muster.internal/api"
)

// CheckSecureBoot returns an invalid problem if Secure Boot would keep a machine from using
// the planned pool after it boots image. z is the ZFS that the machine runs now: if that
// is OpenZFS, its modules have a signature that the machine trusts.
func CheckSecureBoot(p api.SetupPlan, state api.SecureBootState, z *api.ZFSImplementation, image api.Image) error {
	switch {
	case state != api.SecureBootOn:
		return nil
	case image.Kind == api.SmartOSImage:
		return api.Invalid("image", "this machine has Secure Boot on, and could not boot the SmartOS image %s; turn Secure Boot off, or select a Linux image", image.Name)
	case p.Pool != api.ZFS || z != nil && z.Name == api.OpenZFS || z != nil && z.Name == api.ZFSFuse && !hasOpenZFS(image):
		return nil
	}
	field, instead := "pool", "use btrfs"
	if strings.HasPrefix(p.Layout, "raidz") {
		field, instead = "layout", "use a btrfs mirror"
	}
	return api.Invalid(field, "this machine has Secure Boot on, so its kernel refuses the unsigned OpenZFS modules; %s, or turn Secure Boot off and restart the machine", instead)
}

func hasOpenZFS(image api.Image) bool {
	for _, v := range image.Variants {
		if v.ZFS != nil && v.ZFS.Name == api.OpenZFS {
			return true
		}
	}
	return false
}
