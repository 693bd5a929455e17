package testbed

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// HideOtherContainers lets this process name its containers like those of another test. systemd-nspawn keeps
// a directory for each name, and removes it when either container ends. Call it in a private mount namespace.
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
