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

// A disk is the disk whose erasure was approved, opened exclusively and without the page cache. While
// the disk is open, the kernel gives its device number to no other disk.
type disk struct {
	api.Disk
	siblings []api.Disk // the other namespaces or logical units of the same drive
	dir      string     // the disk's directory in sysfs, such as block/sda
	file     *os.File
	writer   io.WriterAt // writes to file; tests replace it
	buffer   []byte      // bufferSize bytes, aligned for O_DIRECT
}

const (
	blockSize  = 4 << 10
	bufferSize = 4 << 20
)

// waitForDisk opens the disk. It retries for a limited time if the disk is busy, or if the disk is
// missing when an interrupted erasure is resumed.
func (j *job) waitForDisk(ctx context.Context) (*disk, error) {
	for n := 0; ; n++ {
		d, err := j.openDisk(ctx)
		f, failed := errors.AsType[*failure](err)
		if !failed {
			return d, err
		}
		missing := f.Reason == api.ErasureReasonNotFound
		limit := 0 // how many times to sleep and retry
		switch {
		case (missing || f.heldByTool) && j.commandMayRun():
			// The drive may still be executing the erase command from before the interruption.
			limit = commandPolls
		case missing && j.Result.Resumed > 0:
			limit = missingPolls
		case f.Reason == api.ErasureReasonInUse:
			limit = busyPolls
		}
		if n >= limit {
			return nil, err
		}
		const rescanPolls = 60
		if missing && j.commandMayRun() && n%rescanPolls == 0 {
			j.rescanEmptyDisks()
		}
		if err := j.sleep(ctx); err != nil {
			return nil, err
		}
	}
}

// rescanEmptyDisks makes the kernel reread the size of SCSI disks whose size is 0. A drive
// does not report its size if the machine boots while the drive is executing a SANITIZE (erase) command.
func (j *job) rescanEmptyDisks() {
	for _, dir := range j.glob("block/sd*") {
		if j.attribute(dir, "size") == "0" {
			os.WriteFile(filepath.Join(j.sys, dir, "device/rescan"), []byte("1"), 0o200)
		}
	}
}

// openDisk finds the disk whose erasure was approved, stops the unused RAID arrays and device mappings
// that are built on it, and opens it exclusively.
func (j *job) openDisk(ctx context.Context) (*disk, error) {
	found, siblings, err := j.findDisk()
	if err != nil {
		return nil, err
	}
	d := &disk{Disk: found, siblings: siblings}
	name := strings.TrimPrefix(d.Path, j.machine.Dev+"/")
	d.dir = path.Join("block", strings.ReplaceAll(name, "/", "!")) // sysfs writes cciss/c0d0 as cciss!c0d0
	if j.attribute(d.dir, "ro") == "1" {
		return nil, fail(api.ErasureReasonReadOnly,
			"remove the write protection; if the drive became read-only because it is worn out, destroy it physically",
			"%s is read-only", d.Path)
	}

	// Hold the device open while the arrays and mappings on it are taken down, so that its name cannot
	// pass to another disk meanwhile.
	pinned, err := j.openChecked(d.Disk, os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	defer pinned.Close()
	d.Contents = nil
	if !j.commandMayRun() { // a read would block while the drive executes an erase command
		d.Contents, _ = ondisk.Contents(pinned, d.Size) // a faulty or locked drive may be unreadable
	}
	if err := j.release(ctx, d); err != nil {
		return nil, err
	}

	if d.file, err = j.openChecked(d.Disk, os.O_RDWR|unix.O_EXCL|unix.O_DIRECT); err != nil {
		return nil, err
	}
	d.writer = d.file
	// Mapped memory is aligned to a page, as O_DIRECT requires.
	d.buffer, err = unix.Mmap(-1, 0, bufferSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		d.file.Close()
		return nil, err
	}
	unix.Flock(int(d.file.Fd()), unix.LOCK_EX|unix.LOCK_NB) // asks udev to leave the disk alone
	return d, nil
}

const checkIdentity = "compare the machine's inventory with the approved disk; detach other paths to it, and disks that report the same identifiers"

// findDisk returns the one attached disk that matches the erasure request, and the other namespaces or
// logical units of the same drive.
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

// checkOpened verifies that the open device f is d, and that d is still the disk that the request names.
func (j *job) checkOpened(d api.Disk, f *os.File) error {
	current, _, err := j.findDisk()
	if err != nil {
		return err
	}
	size, _ := f.Seek(0, io.SeekEnd)
	if current.Path != d.Path || size != d.Size {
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

// read returns n bytes from the given offset. n is at most bufferSize. The result is valid until the next
// read or write.
func (d *disk) read(off, n int64) ([]byte, error) {
	b := d.buffer[:n]
	return b, retry("read", off, n, func() error {
		_, err := d.file.ReadAt(b, off)
		return err
	})
}

// write writes the first n bytes of d.buffer at the given offset.
func (d *disk) write(off, n int64) error {
	return retry("write", off, n, func() error {
		_, err := d.writer.WriteAt(d.buffer[:n], off)
		return err
	})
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

// retry calls f until it succeeds, at most maxAttempts times. verb, off and n describe the read or write
// for the error.
func retry(verb string, off, n int64, f func() error) (err error) {
	for range maxAttempts {
		if err = f(); err == nil {
			return nil
		}
	}
	return fail(api.ErasureReasonDevice, destroyDrive, "cannot %s %d bytes at offset %d in %d attempts: %v", verb, n, off, maxAttempts, err)
}

// attribute returns the content of a file in sysfs, or "" if the file is missing.
func (e *eraser) attribute(dir, name string) string {
	b, _ := fs.ReadFile(e.machine.Sys, path.Join(dir, name))
	return strings.TrimSpace(string(b))
}

func (e *eraser) glob(pattern string) []string {
	all, _ := fs.Glob(e.machine.Sys, pattern)
	return all
}
