package image

import "context"

// localBootMark is a file in the initrd. It tells the agent that the image's root file system contains
// boot loaders, so that the machine's setup may create EFI partitions to boot from disk.
const localBootMark = "etc/muster-local-boot"

// fetchDiskLoaders returns the shim and GRUB files to add to the image's root file system, from which a
// node copies them to its EFI partitions. If they cannot be fetched, for example because the Debian mirror
// lacks the release loadersRelease, it logs a warning and returns nil. The image then boots only from the
// network.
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
