package erase

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/ondisk"
)

// A disk is the approved disk, opened exclusively and without the page cache. The kernel gives
// its device number to no other disk while it is open.
type disk struct {
	api.Disk
	siblings []api.Disk
	dir      string // in sysfs
	file     *os.File
	buffer   []byte // bufferSize bytes, aligned for O_DIRECT
}

const (
	blockSize  = 4 << 10
	bufferSize = 4 << 20
)

// waitForDisk opens the disk, and waits a while for one that is busy or, after an interruption,
// missing.
func (j *job) waitForDisk(ctx context.Context) (*disk, error) {
	for n := 0; ; n++ {
		d, err := j.openDisk(ctx)
		f, failed := errors.AsType[*failure](err)
		if !failed {
			return d, err
		}
		missing, busy := f.Reason == api.ErasureReasonNotFound, f.Reason == api.ErasureReasonInUse
		limit := 0
		switch {
		case (missing || f.heldByTool) && j.commandMayRun():
			limit = commandPolls
		case missing && j.Result.Resumed > 0:
			limit = missingPolls
		case busy:
			limit = busyPolls
		}
		if n >= limit {
			return nil, err
		}
		if missing && j.commandMayRun() && n%60 == 0 {
			j.rescanEmptyDisks()
		}
		if err := j.sleep(ctx); err != nil {
			return nil, err
		}
	}
}

// rescanEmptyDisks makes the kernel reread the size of SCSI disks that have none. A drive
// does not report its size if the machine boots during a sanitize.
func (j *job) rescanEmptyDisks() {
	for _, dir := range j.glob("block/sd*") {
		if j.attribute(dir, "size") == "0" {
			os.WriteFile(filepath.Join(j.sys, dir, "device/rescan"), []byte("1"), 0o200)
		}
	}
}

func (j *job) openDisk(ctx context.Context) (*disk, error) {
	found, siblings, err := j.findDisk()
	if err != nil {
		return nil, err
	}
	d := &disk{Disk: found, siblings: siblings}
	d.dir = path.Join("block", strings.ReplaceAll(strings.TrimPrefix(d.Path, j.machine.Dev+"/"), "/", "!"))
	if j.attribute(d.dir, "ro") == "1" {
		return nil, fail(api.ErasureReasonReadOnly, "remove the write protection; if the drive became read-only because it is worn out, destroy it physically", "%s is read-only", d.Path)
	}
	// Pin the device before anything on it is taken down.
	pinned, err := j.openChecked(d.Disk, os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	defer pinned.Close()
	d.Contents = nil
	if !j.commandMayRun() { // reading would block
		d.Contents, _ = ondisk.Contents(pinned, d.Size) // a faulty or locked drive may be unreadable
	}
	if err := j.release(ctx, d); err != nil {
		return nil, err
	}
	if d.file, err = j.openChecked(d.Disk, os.O_RDWR|unix.O_EXCL|unix.O_DIRECT); err != nil {
		return nil, err
	}
	if d.buffer, err = unix.Mmap(-1, 0, bufferSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS); err != nil {
		d.file.Close()
		return nil, err
	}
	unix.Flock(int(d.file.Fd()), unix.LOCK_EX|unix.LOCK_NB) // asks udev to leave the disk alone
	return d, nil
}

const checkIdentity = "compare the machine's inventory with the approved disk; detach other paths to it, and disks that report the same identifiers"

func (j *job) findDisk() (api.Disk, []api.Disk, error) {
	d, siblings, err := j.machine.FindExactDisk(j.Request.Disk)
	switch {
	case errors.Is(err, hardware.ErrDiskNotFound):
		err = fail(api.ErasureReasonNotFound, "attach the disk and erase it again", "%s is not attached to this machine", j.Request.Disk.Describe())
	case err != nil:
		err = fail(api.ErasureReasonIdentity, checkIdentity, "%v", err)
	}
	return d, siblings, err
}

// openChecked opens a disk and then checks its identity, since its path may lead to another
// disk by now.
func (j *job) openChecked(d api.Disk, flags int) (*os.File, error) {
	f, err := os.OpenFile(d.Path, flags|unix.O_NOFOLLOW, 0)
	switch {
	case errors.Is(err, unix.EBUSY):
		return nil, heldByKernel(d.Path)
	case errors.Is(err, fs.ErrNotExist):
		return nil, fail(api.ErasureReasonNotFound, "run the agent where it can open the machine's disks", "%s does not exist", d.Path)
	case err != nil:
		return nil, fail(api.ErasureReasonDevice, destroyDrive, "%v", err)
	}
	if err = j.checkOpened(d, f); err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

func (j *job) checkOpened(d api.Disk, f *os.File) error {
	now, _, err := j.findDisk()
	if err != nil {
		return err
	}
	if size, _ := f.Seek(0, io.SeekEnd); now.Path != d.Path || size != d.Size {
		return fail(api.ErasureReasonIdentity, checkIdentity, "%s is no longer the approved disk", d.Path)
	}
	if err := j.machine.CheckOpenDisk(d, f); err != nil {
		return fail(api.ErasureReasonIdentity, checkIdentity, "%v", err)
	}
	return nil
}

func (d *disk) close() {
	unix.Munmap(d.buffer)
	d.file.Close()
}

// dropKernelCaches makes the kernel drop its cached blocks and the former partitions.
func (d *disk) dropKernelCaches() {
	unix.IoctlSetInt(int(d.file.Fd()), unix.BLKFLSBUF, 0)
	unix.IoctlSetInt(int(d.file.Fd()), unix.BLKRRPART, 0)
}

// read returns up to bufferSize bytes, which are valid until the next read or write.
func (d *disk) read(off, n int64) ([]byte, error) {
	b := d.buffer[:n]
	return b, retry("read", off, n, func() error { _, err := d.file.ReadAt(b, off); return err })
}

// write writes the first n bytes of the buffer.
func (d *disk) write(off, n int64) error {
	return retry("write", off, n, func() error { _, err := d.file.WriteAt(d.buffer[:n], off); return err })
}

func (d *disk) writeZeros(off, n int64) error {
	clear(d.buffer[:n])
	return d.write(off, n)
}

// flush empties the drive's write cache.
func (d *disk) flush() error {
	if err := d.file.Sync(); err != nil {
		return fail(api.ErasureReasonDevice, destroyDrive, "cannot flush the drive's cache: %v", err)
	}
	return nil
}

func retry(verb string, off, n int64, f func() error) (err error) {
	for range maxAttempts {
		if err = f(); err == nil {
			return nil
		}
	}
	return fail(api.ErasureReasonDevice, destroyDrive, "cannot %s %d bytes at offset %d in %d attempts: %v", verb, n, off, maxAttempts, err)
}

// attribute returns a file in sysfs, or "" if it is missing.
func (e *eraser) attribute(dir, name string) string {
	b, _ := fs.ReadFile(e.machine.Sys, path.Join(dir, name))
	return strings.TrimSpace(string(b))
}

func (e *eraser) glob(pattern string) []string {
	all, _ := fs.Glob(e.machine.Sys, pattern)
	return all
}
