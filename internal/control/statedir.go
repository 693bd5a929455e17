package control

import (
	"syscall"

	"muster.internal/api"
)

// minFreeBytes is the free space that the state directory needs for the control plane
// to be ready.
const minFreeBytes = 1 << 20

// freeBytes returns the space that is left on dir's file system.
func freeBytes(dir string) (int64, error) {
	var st syscall.Statfs_t
	if err := syscall.Statfs(dir, &st); err != nil {
		return 0, api.Problemf(api.CodeUnavailable, "cannot check the state directory: %v", err)
	}
	return int64(st.Bavail) * int64(st.Bsize), nil
}

// checkFreeSpace returns an error if dir's file system is nearly full.
func checkFreeSpace(dir string) error {
	free, err := freeBytes(dir)
	if err == nil && free < minFreeBytes {
		return api.Problemf(api.CodeUnavailable, "the disk that holds the state directory is full: %d KiB free", free>>10)
	}
	return err
}
