package storage

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// The agent scrubs through the kernel's ioctl instead of running `btrfs scrub`. That command saves its progress
// in the root file system, which a new image replaces. It also delays a shutdown until the scrub has ended,
// unless it gets SIGINT.

// scrubSlice is the number of device extents, of about 1 GiB each, that are scrubbed before the progress is
// saved. Tests lower it.
var scrubSlice uint32 = 16

var errScrubInterrupted = errors.New("it was interrupted, and continues within an hour")

func (b *btrfs) scrub(ctx context.Context, run *scrubRun, save func() error) (*api.Scrub, error) {
	return scrubBtrfs(ctx, b.m.Sys, b.mountPoint(), run, save)
}

func (b *btrfs) clearErrors() error { return clearBtrfsErrors(b.mountPoint()) }

// A btrfsDataDisk is a declared disk with a btrfs file system.
type btrfsDataDisk struct {
	disks        *DataDisks
	at, stateDir string
}

func (s *Scrubber) dataDisk(at string) btrfsDataDisk {
	return btrfsDataDisk{&DataDisks{System: s.Pools.System}, at, s.StateDir}
}

func (d btrfsDataDisk) scrubFile(guid string) string {
	return filepath.Join(d.stateDir, "scrubs", guid+".json")
}

// status describes the disk as a pool with one member. It returns nil unless the disk is mounted, and holds a
// btrfs file system with a single device.
func (d btrfsDataDisk) status() (*inventory.Pool, error) {
	mounts, err := d.disks.mountsAt(d.at)
	if err != nil {
		return nil, err
	}
	if len(mounts) == 0 || mounts[len(mounts)-1].Filesystem != "btrfs" {
		return nil, nil
	}
	_, disk, err := d.disks.mountedAt(d.at)
	if err != nil {
		return nil, err
	}
	if disk.Path == "" {
		return nil, nil // the disk was pulled
	}
	f, err := os.Open(d.at)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	guid, devices, err := btrfsDevices(f)
	if err != nil {
		return nil, err
	}
	if len(devices) != 1 {
		return nil, nil
	}
	m := devices[0].member()
	m.Identify(disk)
	p := &inventory.Pool{
		Kind:   api.Btrfs,
		GUID:   guid,
		Busy:   runningOperation(d.disks.Sys, guid),
		Groups: []inventory.PoolGroup{{Type: "disk", Members: []inventory.PoolMember{m}}},
	}
	readScrubRecord(d.scrubFile(guid), guid).addTo(p)
	return p, nil
}

func (d btrfsDataDisk) scrub(ctx context.Context, run *scrubRun, save func() error) (*api.Scrub, error) {
	return scrubBtrfs(ctx, d.disks.Sys, d.at, run, save)
}

func (d btrfsDataDisk) clearErrors() error { return clearBtrfsErrors(d.at) }

func clearBtrfsErrors(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer f.Close()
	_, devices, err := btrfsDevices(f)
	for _, d := range devices {
		_, clearErr := btrfsErrors(f, d.id, resetCounters)
		err = errors.Join(err, clearErr)
	}
	return err
}

// scrubBtrfs scrubs the btrfs file system at dir, resuming at run.Device and run.Offset. It scrubs one device
// at a time, so that the other disks of a mirror stay free for the workloads. After every scrubSlice extents, it
// records its progress in *run and calls save().
func scrubBtrfs(ctx context.Context, sys fs.FS, dir string, run *scrubRun, save func() error) (*api.Scrub, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	// The lock tells interruptScrub that this scrub is still going on.
	unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB)
	defer context.AfterFunc(ctx, func() { interruptScrub(dir) })()
	guid, devices, err := btrfsDevices(f)
	if err != nil {
		return nil, err
	}
	for _, d := range devices {
		if d.id < run.Device {
			continue // an earlier call has finished this device
		}
		if d.id > run.Device {
			run.Device, run.Offset = d.id, 0
		}
		for {
			if ctx.Err() != nil || runningOperation(sys, guid) != "" {
				return nil, errScrubInterrupted
			}
			last, found, err := lastExtentOfSlice(f, d.id, run.Offset)
			if err != nil {
				return nil, explainScrubError(err, d.path, dir)
			}
			if !found {
				break // the device has no more extents
			}
			if err := scrubRange(f, d.id, run.Offset, last, &run.Found); err != nil {
				return nil, explainScrubError(err, d.path, dir)
			}
			run.Offset = last.offset + last.length
			if err := save(); err != nil {
				return nil, err
			}
		}
	}
	return &run.Found, nil
}

// explainScrubError explains the error of an ioctl during the scrub of one device of the file system at dir.
func explainScrubError(err error, device, dir string) error {
	switch err {
	case unix.ECANCELED, unix.EINTR:
		return errScrubInterrupted
	case unix.EINPROGRESS:
		return errors.New("another program is scrubbing " + dir)
	}
	return fmt.Errorf("scrubbing %s of %s: %w", device, dir, err)
}

// A deviceExtent is an allocated range of a device, in bytes. The kernel scrubs only whole extents.
type deviceExtent struct{ offset, length uint64 }

// lastExtentOfSlice looks up the first scrubSlice extents of a device that begin at or after startOffset, and
// returns the last of them. The result found is false if there is no such extent.
func lastExtentOfSlice(f *os.File, device, startOffset uint64) (last deviceExtent, found bool, _ error) {
	const (
		deviceTree = 4   // BTRFS_DEV_TREE_OBJECTID
		extentKey  = 204 // BTRFS_DEV_EXTENT_KEY

		// Each result is a btrfs_ioctl_search_header followed by a btrfs_dev_extent.
		headerSize = 32
		offsetAt   = 16 // in the header: where the extent begins on the device
		itemSizeAt = 28 // in the header: the size of the btrfs_dev_extent
		lengthAt   = 24 // in the btrfs_dev_extent: the length of the extent
	)
	search := struct { // btrfs_ioctl_search_args
		tree, minObject, maxObject, minOffset, maxOffset, _, maxTransaction uint64
		minType, maxType, items                                             uint32
		_                                                                   [36]byte
		results                                                             [3992]byte
	}{
		tree: deviceTree, minObject: device, maxObject: device, minOffset: startOffset, maxOffset: math.MaxUint64,
		maxTransaction: math.MaxUint64, minType: extentKey, maxType: extentKey, items: scrubSlice,
	}
	if err := btrfsCall(f, btrfsTreeSearch, unsafe.Pointer(&search)); err != nil {
		return last, false, err
	}
	item := search.results[:]
	for range search.items {
		last.offset = binary.NativeEndian.Uint64(item[offsetAt:])
		last.length = binary.LittleEndian.Uint64(item[headerSize+lengthAt:]) // in the byte order of the disk
		size := binary.NativeEndian.Uint32(item[itemSizeAt:])
		item = item[headerSize+size:]
	}
	return last, search.items > 0, nil
}

// scrubRange checks and repairs a device from startOffset to the end of the given extent. It adds the repaired
// bytes and the unrepairable errors to the totals in *found.
func scrubRange(f *os.File, device, startOffset uint64, last deviceExtent, found *api.Scrub) error {
	args := struct { // btrfs_ioctl_scrub_args
		device, start, end, _    uint64
		_                        [11]uint64
		uncorrectable, corrected int64 // sectors
		_                        [111]uint64
	}{device: device, start: startOffset, end: last.offset + last.length}
	err := withSignalsBlocked(func() error { return btrfsCall(f, btrfsScrub, unsafe.Pointer(&args)) })
	const sectorSize = 4096
	found.RepairedBytes += args.corrected * sectorSize
	if err != nil {
		return err // the next attempt repeats this range, and would count its unrepairable errors twice
	}
	found.Unrepaired += args.uncorrectable
	return nil
}

// withSignalsBlocked calls f on a thread that blocks the standard signals, which other threads then receive.
// Recent kernels abort a scrub for any signal to its thread, such as SIGCHLD, or the SIGURG with which Go
// preempts goroutines.
func withSignalsBlocked(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var blocked, previous unix.Sigset_t
	blocked.Val[0] = 1<<31 - 1 // signals 1 to 31
	if err := unix.PthreadSigmask(unix.SIG_BLOCK, &blocked, &previous); err != nil {
		return err
	}
	defer unix.PthreadSigmask(unix.SIG_SETMASK, &previous, nil)
	return f()
}

// interruptScrub cancels the scrub of the btrfs file system at dir, whichever process runs it. The agent's own
// scrub misses a cancellation that arrives between two of its ioctls. That scrub holds a lock on dir until it returns, so
// interruptScrub repeats the cancellation until the lock is free, for at most about five seconds.
func interruptScrub(dir string) {
	f, err := os.Open(dir)
	if err != nil {
		return
	}
	defer f.Close()
	for range 500 {
		btrfsCall(f, btrfsScrubCancel, nil)
		if unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB) != unix.EWOULDBLOCK {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
}
