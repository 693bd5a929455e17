package hardware

import "golang.org/x/sys/unix"

// RootMiB returns the size of the root file system, or 0 in an initrd, which is not
// persistent.
func RootMiB() int64 {
	var st unix.Statfs_t
	if err := unix.Statfs("/", &st); err != nil {
		return 0
	}
	if st.Type == unix.RAMFS_MAGIC || st.Type == unix.TMPFS_MAGIC {
		return 0
	}
	return int64(st.Blocks) * st.Bsize >> 20
}
