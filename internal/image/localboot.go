package image

import "context"

// localBootMark tells the agent in an initrd that the image's root has loaders, so that
// setup may create EFI partitions.
const localBootMark = "etc/muster-local-boot"

// fetchDiskLoaders returns the files that a node copies from its root to its EFI partitions.
// If they cannot be fetched, for example because the mirror lacks loadersRelease, it logs a
// warning and returns nil. The image then boots only from the network.
func (o Options) fetchDiskLoaders(ctx context.Context, logf func(string, ...any)) tree {
	l, err := FetchSignedLoaders(ctx, o.Cache, o.Mirrors, o.arch, logf)
	if err != nil {
		logf("warning: this image will boot only from the network: %v", err)
		return nil
	}
	t := tree{}
	t.addFile("usr/lib/muster/efi/shim.efi", l.Shim, 0o644)
	t.addFile("usr/lib/muster/efi/grub.efi", l.DiskGRUB, 0o644)
	return t
}
