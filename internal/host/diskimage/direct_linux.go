package diskimage

import (
	"os"

	"golang.org/x/sys/unix"
)

// startDirectIO makes writes to f bypass the page cache, which the image would otherwise fill. It
// returns size bytes of suitably aligned memory, valid until restore is called.
func startDirectIO(f *os.File, size int) (memory []byte, restore func(), err error) {
	flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0)
	if err != nil {
		return nil, nil, err
	}
	if memory, err = unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON); err != nil {
		return nil, nil, err
	}
	unix.FcntlInt(f.Fd(), unix.F_SETFL, flags|unix.O_DIRECT) // fails harmlessly on some file systems
	return memory, func() {
		unix.FcntlInt(f.Fd(), unix.F_SETFL, flags)
		unix.Munmap(memory)
	}, nil
}
