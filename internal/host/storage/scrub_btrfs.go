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
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// The agent calls the kernel instead of `btrfs scrub`, which keeps its position in the root file
// system and, unless it gets SIGINT, delays a shutdown until the scrub has ended.

// scrubSlice is the number of device extents, of about 1 GiB each, between two checkpoints. Tests lower it.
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

func (d btrfsDataDisk) status() (*inventory.Pool, error) {
	mounts, err := d.disks.mountsAt(d.at)
	if err != nil || len(mounts) == 0 || mounts[len(mounts)-1].Filesystem != "btrfs" {
		return nil, err
	}
	_, disk, err := d.disks.mountedAt(d.at)
	if err != nil || disk.Path == "" { // it was pulled
		return nil, err
	}
	f, err := os.Open(d.at)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	guid, devices, err := btrfsDevices(f)
	if err != nil || len(devices) != 1 {
		return nil, err
	}
	m := devices[0].member()
	m.Identify(disk)
	p := &inventory.Pool{Kind: api.Btrfs, GUID: guid, Busy: runningOperation(d.disks.Sys, guid),
		Groups: []inventory.PoolGroup{{Type: "disk", Members: []inventory.PoolMember{m}}}}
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

// scrubBtrfs scrubs one device after the other, which leaves the rest of a mirror to the workloads.
func scrubBtrfs(ctx context.Context, sys fs.FS, dir string, run *scrubRun, save func() error) (*api.Scrub, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB) // see interruptScrub
	defer context.AfterFunc(ctx, func() { interruptScrub(dir) })()
	guid, devices, err := btrfsDevices(f)
	if err != nil {
		return nil, err
	}
	for _, d := range devices {
		if d.id > run.Device {
			run.Device, run.Offset = d.id, 0
		}
		for d.id == run.Device {
			if ctx.Err() != nil || runningOperation(sys, guid) != "" {
				return nil, errScrubInterrupted
			}
			last, found, err := lastExtentOfSlice(f, d.id, run.Offset)
			if err == nil && !found {
				break
			} else if err == nil {
				err = scrubRange(f, d.id, run.Offset, last, &run.Found)
			}
			switch err {
			case nil:
			case unix.ECANCELED, unix.EINTR:
				return nil, errScrubInterrupted
			case unix.EINPROGRESS:
				return nil, errors.New("another program is scrubbing " + dir)
			default:
				return nil, fmt.Errorf("scrubbing %s of %s: %w", d.path, dir, err)
			}
			run.Offset = last.offset + last.length
			if err := save(); err != nil {
				return nil, err
			}
		}
	}
	return &run.Found, nil
}

// A deviceExtent is an allocated range of a device, in bytes. The kernel scrubs only whole ones.
type deviceExtent struct{ offset, length uint64 }

// lastExtentOfSlice returns the last of up to scrubSlice extents of a device, from an offset on.
func lastExtentOfSlice(f *os.File, device, from uint64) (last deviceExtent, found bool, _ error) {
	const deviceTree, extentKey, headerSize, lengthAt = 4, 204, 32, 24
	search := struct { // btrfs_ioctl_search_args
		tree, minObject, maxObject, minOffset, maxOffset, _, maxTransaction uint64
		minType, maxType, items                                             uint32
		_                                                                   [36]byte
		results                                                             [3992]byte
	}{
		tree: deviceTree, minObject: device, maxObject: device, minOffset: from, maxOffset: math.MaxUint64,
		maxTransaction: math.MaxUint64, minType: extentKey, maxType: extentKey, items: scrubSlice,
	}
	if err := btrfsCall(f, btrfsTreeSearch, unsafe.Pointer(&search)); err != nil {
		return last, false, err
	}
	item := search.results[:]
	for range search.items {
		last = deviceExtent{binary.NativeEndian.Uint64(item[16:]), binary.LittleEndian.Uint64(item[headerSize+lengthAt:])}
		item = item[headerSize+binary.NativeEndian.Uint32(item[28:]):]
	}
	return last, search.items > 0, nil
}

// scrubRange checks and repairs a device from an offset to the end of an extent, and adds to found.
func scrubRange(f *os.File, device, from uint64, last deviceExtent, found *api.Scrub) error {
	args := struct { // btrfs_ioctl_scrub_args
		device, start, end, _    uint64
		_                        [11]uint64
		uncorrectable, corrected int64 // sectors
		_                        [111]uint64
	}{device: device, start: from, end: last.offset + last.length}
	err := btrfsCall(f, btrfsScrub, unsafe.Pointer(&args))
	const sectorSize = 4096
	found.RepairedBytes += args.corrected * sectorSize
	if err == nil { // otherwise the next attempt finds them again
		found.Unrepaired += args.uncorrectable
	}
	return err
}

// interruptScrub cancels the scrub of the btrfs file system at dir, whichever process runs it. The
// agent's scrub holds a lock on dir for as long as it has it open, so this repeats until that is free:
// a scrub that is between two slices misses a cancellation.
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
