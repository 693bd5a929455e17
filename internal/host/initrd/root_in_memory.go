package initrd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/download"
)

// LoadRoot downloads an image's root file system, and prepares it in memory at dir for programs that are
// chrooted into it. It does not touch the disks. If memory is short, the error matches unix.ENOSPC.
func LoadRoot(ctx context.Context, url, sum, dir string) (unload func(), err error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	// Limit the tmpfs to 80% of memory. A root file system that is too large then fails to unpack, instead of
	// making the kernel kill processes for lack of memory.
	if err := unix.Mount("tools", dir, "tmpfs", 0, "mode=0755,size=80%,nr_inodes=0"); err != nil {
		return nil, fmt.Errorf("mounting %s: %w", dir, err)
	}
	unmount := func() { unix.Unmount(dir, unix.MNT_DETACH) }
	defer func() {
		if err != nil {
			unmount()
		}
	}()
	part := filepath.Join(dir, rootPart)
	if err := download.FromBooter(ctx, url, sum, part); err != nil {
		return nil, fmt.Errorf("the root file system is unavailable: %w", err)
	}
	if err := errors.Join(unpack(part, dir), os.Remove(part)); err != nil {
		return nil, fmt.Errorf("unpacking the root file system: %w", err)
	}
	return unmount, mountForChroot(dir)
}
