package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/dirowner"
	"muster.internal/internal/sys/regularfile"
)

// mountsFile is the file in the state directory that lists the mount points of the file systems to which
// archives were written, one on each line.
const mountsFile = "backup-mounts"

// CheckMounted returns an error if dir is below a mount point that RecordMount has recorded, and nothing is
// mounted there now. An archive in dir would be on the wrong disk, and hidden once the file system returns.
func CheckMounted(stateDir, dir string) error {
	known, err := readMounts(stateDir)
	if err != nil {
		return err
	}
	_, unmounted, err := findMount(dir)
	if err != nil {
		return err
	}
	for _, path := range unmounted {
		if slices.Contains(known, path) {
			return fmt.Errorf("an earlier backup went to a file system at %s, which is not mounted now; mount it, "+
				"or delete its line from %s if it is gone for good", path, filepath.Join(stateDir, mountsFile))
		}
	}
	return nil
}

// RecordMount notes the mount point of the file system that holds dir.
func RecordMount(stateDir, dir string) error {
	known, err := readMounts(stateDir)
	if err != nil {
		return err
	}
	mount, _, err := findMount(dir)
	if err != nil {
		return err
	}
	if mount == "/" || slices.Contains(known, mount) {
		return nil
	}
	text := strings.Join(append(known, mount), "\n") + "\n"
	return dirowner.As(stateDir, func() error { return atomicfile.Replace(filepath.Join(stateDir, mountsFile), []byte(text), 0o644) })
}

// readMounts follows no link, because root runs backups and the state directory belongs to another user.
func readMounts(stateDir string) ([]string, error) {
	text, err := regularfile.Read(filepath.Join(stateDir, mountsFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return strings.FieldsFunc(string(text), func(r rune) bool { return r == '\n' || r == '\r' }), nil
}

// findMount returns the mount point of the file system that holds dir, and the directories from dir up to
// but excluding it. It compares devices instead of reading the mount table, in which the sandbox of a service
// makes every writable directory a mount point.
func findMount(dir string) (mount string, below []string, err error) {
	if dir, err = filepath.Abs(dir); err != nil {
		return "", nil, err
	}
	if dir, err = filepath.EvalSymlinks(dir); err != nil {
		return "", nil, err
	}
	for ; dir != "/"; dir = filepath.Dir(dir) {
		var own, parent syscall.Stat_t
		if err := errors.Join(syscall.Stat(dir, &own), syscall.Stat(filepath.Dir(dir), &parent)); err != nil {
			return "", nil, fmt.Errorf("finding the file system of %s: %w", dir, err)
		}
		if own.Dev != parent.Dev {
			break
		}
		below = append(below, dir)
	}
	return dir, below, nil
}
