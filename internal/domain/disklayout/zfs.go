package disklayout

import (
	"slices"
	"strings"

	"muster.internal/api"
)

const buildOpenZFS = "boot the machine with an image built with muster image build --zfs openzfs"

// BindZFS records z, the ZFS implementation that a machine runs, in the machine's setup plan p. It
// returns a CodeInvalid problem if that implementation cannot build the planned pool. It does nothing
// if the pool is not ZFS, or if z is nil because the machine reported no implementation, as SmartOS
// machines do.
func BindZFS(p *api.SetupPlan, z *api.ZFSImplementation) error {
	switch {
	case p.Pool != api.ZFS || z == nil:
		return nil
	case z.Name == api.NoZFS && strings.HasPrefix(p.Layout, "raidz"):
		return api.Invalid("layout", "%s requires ZFS, which this machine is not running; use a btrfs mirror, or %s", p.Layout, buildOpenZFS)
	case z.Name == api.NoZFS:
		return api.Invalid("pool", "this machine is not running ZFS; use btrfs, or %s", buildOpenZFS)
	case !slices.Contains(z.Compressions(), p.Compression):
		return api.Invalid("disk_compress", "this machine runs %s, which does not support %q; use one of %s, or %s",
			z, p.Compression, strings.Join(z.Compressions(), ", "), buildOpenZFS)
	case z.Name == api.ZFSFuse:
		p.Warnings = append(p.Warnings, "zfs-fuse is slow, unmaintained and only for tests; for real data use btrfs, or "+buildOpenZFS)
	}
	if len(p.Spares) > 0 && z.Name == api.OpenZFS {
		p.Warnings = append(p.Warnings, "a spare does not take over by itself, because the image does not run the ZFS event daemon; "+
			"activate it with zpool replace, or use --spares 0 and muster disk replace")
	}
	p.ZFS = z
	return nil
}
