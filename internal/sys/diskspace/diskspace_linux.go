package diskspace

import (
	"os"

	"golang.org/x/sys/unix"
)

func statfs(dir string, file *os.File) (size, free int64, err error) {
	var st unix.Statfs_t
	if file != nil {
		err = unix.Fstatfs(int(file.Fd()), &st)
	} else {
		err = unix.Statfs(dir, &st)
	}
	return int64(st.Blocks) * int64(st.Bsize), int64(st.Bavail) * int64(st.Bsize), err
}

// Preallocate allocates the blocks for a file's next n bytes without changing its size. Not every
// file system supports that. Preallocate opens and closes the file, which releases this process's
// POSIX locks on the file.
func Preallocate(path string, n int64) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	return unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, info.Size(), n)
}
