package testbed

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// HideOtherContainers mounts an empty directory over systemd-nspawn's state, so that this process can
// use the same container names as another test. systemd-nspawn keeps one directory for each name, and
// would remove it when either container ends. Call HideOtherContainers in a private mount namespace.
func HideOtherContainers() error {
	const dir = "/run/systemd/nspawn"
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	if err := unix.Mount("none", dir, "tmpfs", 0, "mode=755"); err != nil {
		return fmt.Errorf("mounting %s: %w", dir, err)
	}
	return nil
}
