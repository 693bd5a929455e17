package safepath

import (
	"fmt"
	"io"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// maxReadBytes is the size of the largest file that ReadFile accepts.
const maxReadBytes = 1 << 20

// ReadFile returns the contents of a regular file of at most 1 MiB. It follows the same links as OpenParent,
// also in the last element of p. It never opens a pipe or a device, which could block or never end.
func ReadFile(p string) ([]byte, error) {
	p, err := filepath.Abs(p)
	if err != nil {
		return nil, err
	}
	at, err := walkPath(p)
	if err != nil {
		return nil, WrapErrno("open", p, err)
	}
	defer unix.Close(at)
	var st unix.Stat_t
	if err := unix.Fstat(at, &st); err != nil {
		return nil, WrapErrno("stat", p, err)
	}
	if st.Mode&unix.S_IFMT != unix.S_IFREG || st.Size > maxReadBytes {
		return nil, fmt.Errorf("%s is not a regular file of at most 1 MiB", p)
	}
	// A descriptor with O_PATH cannot be read, and the path may lead elsewhere by now.
	fd, err := unix.Open(fmt.Sprintf("/proc/self/fd/%d", at), unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, WrapErrno("open", p, err)
	}
	f := os.NewFile(uintptr(fd), p)
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxReadBytes))
}
