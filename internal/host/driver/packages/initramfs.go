package packages

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"muster.internal/internal/sys/diskspace"
)

// minBootSpace is the free space, in bytes, below which a write to /boot may have been cut off.
const minBootSpace = 1 << 20

// checkInitramfs returns an error if the initramfs of the next boot is missing or may be incomplete. The
// package manager's success does not rule that out, because it does not hear of every failure of the
// scripts that build the file. The argument is the release of the running kernel.
func (r *patchRun) checkInitramfs(running string) error {
	installed := r.installedKernels()
	next := running
	if newer := r.newerKernel(running); slices.Contains(installed, newer) {
		next = newer
	}
	if !slices.Contains(installed, next) {
		return nil // the machine gets its kernel from elsewhere
	}
	name, rebuild := "/boot/initrd.img-%s", "update-initramfs -c -k "
	if r.name == "dnf" {
		name, rebuild = "/boot/initramfs-%s.img", "dracut --force --kver "
	}
	file := fmt.Sprintf(name, next)
	path := filepath.Join(r.root, file)
	info, err := os.Stat(path)
	switch {
	case err != nil && !r.exists(fmt.Sprintf(name, running)):
		return nil // the machine boots without an initramfs, or keeps it elsewhere
	case err != nil:
		err = errors.New("it is missing")
	case next == running && info.ModTime().Before(r.plan.PreparedAt):
		return nil // the patch has not changed it
	default:
		err = r.checkWritten(path)
	}
	if err != nil {
		return fmt.Errorf("it may not boot with %s: %w; free some space in /boot, and run %s", file, err, rebuild+next)
	}
	return nil
}

// checkWritten returns an error if the initramfs at path may have been cut off.
func (r *patchRun) checkWritten(path string) error {
	space, err := diskspace.Measure(filepath.Dir(path))
	if err != nil {
		return err
	}
	if space.Free < minBootSpace {
		return errors.New("its file system is full")
	}
	// The file stays incomplete when space is freed, so read it too.
	const lister = "usr/bin/lsinitramfs"
	if !r.exists(lister) {
		return nil
	}
	if _, err := r.run(r.manager, []string{filepath.Join(r.root, lister), path}); err != nil {
		return fmt.Errorf("lsinitramfs cannot read it (%w)", err)
	}
	return nil
}
