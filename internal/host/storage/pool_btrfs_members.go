package storage

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/ondisk"
)

// btrfs ioctl numbers, from linux/btrfs.h.
const (
	btrfsFSInfo      = 0x8400941f
	btrfsDevInfo     = 0xd000941e
	btrfsSpaceInfo   = 0xc0109414
	btrfsDevStats    = 0xc4089434
	btrfsTreeSearch  = 0xd0009411
	btrfsScrub       = 0xc400941b
	btrfsScrubCancel = 0x941c
)

// A raidProfile describes a btrfs block group profile: its flag bit, how many disks it
// can lose, and the minimum number of disks it needs.
type raidProfile struct {
	bit                 uint64
	name                string
	tolerates, minDisks int
}

var raidProfiles = []raidProfile{
	{0, "single", 0, 1},
	{1 << 5, "dup", 0, 1},
	{1 << 3, "raid0", 0, 2},
	{1 << 4, "raid1", 1, 2},
	{1 << 6, "raid10", 1, 4},
	{1 << 7, "raid5", 1, 2},
	{1 << 8, "raid6", 2, 3},
	{1 << 9, "raid1c3", 2, 3},
	{1 << 10, "raid1c4", 3, 4},
}

// btrfsGroup describes all the disks of a btrfs file system as one group, given the
// flags of its block groups. The weakest profile sets the fault tolerance, and the most
// demanding one sets the minimum disk count.
func btrfsGroup(flags []uint64) inventory.PoolGroup {
	const profileBits = 0x7f8 // bits 3 to 10
	g := inventory.PoolGroup{Type: "disk", FaultTolerance: -1, MinDisks: 1}
	mirrored := false
	for _, f := range flags {
		// A newer kernel may have a profile that is not listed. Its huge minimum forbids removing any disk.
		profile := raidProfile{name: "unknown", minDisks: 1 << 20}
		for _, known := range raidProfiles {
			if f&profileBits == known.bit {
				profile = known
			}
		}
		if g.FaultTolerance < 0 || profile.tolerates < g.FaultTolerance {
			g.FaultTolerance, g.Type = profile.tolerates, profile.name
		}
		g.MinDisks = max(g.MinDisks, profile.minDisks)
		mirrored = mirrored || profile.name == "raid1"
	}
	g.FaultTolerance = max(g.FaultTolerance, 0)
	// muster's setup creates all block groups with one profile. If a mirror also has block groups
	// without redundancy, those were written while a disk was missing.
	g.Uneven = mirrored && g.FaultTolerance == 0
	return g
}

// btrfsCall makes an ioctl on the btrfs file system that f is on.
func btrfsCall(f *os.File, call uintptr, arg unsafe.Pointer) error {
	if _, _, e := unix.Syscall(unix.SYS_IOCTL, f.Fd(), call, uintptr(arg)); e != 0 {
		return e
	}
	return nil
}

// status returns the state of the open pool, or nil if it belongs to another machine.
func (b *btrfs) status() (*inventory.Pool, error) {
	stamp, err := os.ReadFile(filepath.Join(b.m.VarDir(), stampFile))
	if err != nil {
		return nil, nil // without the file that names its owner's UUID, the pool does not count as this machine's
	}
	if !b.m.ownsStamp(strings.TrimSpace(string(stamp))) {
		return nil, nil
	}
	f, err := os.Open(b.mountPoint())
	if err != nil {
		return nil, err
	}
	defer f.Close()
	guid, devices, err := btrfsDevices(f)
	if err != nil {
		return nil, err
	}
	p := &inventory.Pool{Kind: api.Btrfs, GUID: guid, Busy: runningOperation(b.m.Sys, guid)}
	flags, err := btrfsFlags(f)
	if err != nil {
		return nil, fmt.Errorf("reading btrfs block group profiles at %s: %w", b.mountPoint(), err)
	}
	g := btrfsGroup(flags)
	for _, dev := range devices {
		g.Members = append(g.Members, dev.member())
	}
	if g.Uneven {
		// The kernel keeps a file system writable only if the devices that it knows to be missing hold no
		// last copy. The data without redundancy is therefore on the other disks. This does not hold for
		// a disk that was pulled without the kernel noticing, which identifyMembers finds below.
		g.FaultTolerance = countAbsent(g.Members)
	}
	p.Groups = []inventory.PoolGroup{g}
	disks, err := b.m.poolDisks(disklayout.ContentBtrfs, p.GUID)
	if err != nil {
		return nil, err
	}
	disks.identifyMembers(p)
	for i, dev := range devices {
		// The kernel keeps the path of a pulled disk, which by now may be missing or
		// refer to another disk. So name the member by its device ID, which the btrfs tool accepts too.
		if m := &p.Groups[0].Members[i]; m.State == inventory.MemberAbsent {
			m.Name = fmt.Sprint(dev.id)
		}
	}
	readScrubRecord(b.m.scrubFile(), guid).addTo(p)
	return p, nil
}

func countAbsent(members []inventory.PoolMember) (n int) {
	for _, m := range members {
		if m.State == inventory.MemberAbsent {
			n++
		}
	}
	return n
}

// A btrfsDevice is one device of a mounted file system.
type btrfsDevice struct {
	id     uint64 // 0 for the target of a running replace
	path   string
	errors inventory.PoolErrors
}

func (d btrfsDevice) member() inventory.PoolMember {
	m := inventory.PoolMember{Name: d.path, State: inventory.MemberOnline, Incoming: d.id == 0, Errors: d.errors}
	if !strings.HasPrefix(m.Name, "/") {
		m.State = inventory.MemberAbsent // the kernel reports no device path for a missing disk
	}
	return m
}

// btrfsDevices returns the GUID and the devices of the file system that f is on.
func btrfsDevices(f *os.File) (guid string, all []btrfsDevice, _ error) {
	var info struct { // btrfs_ioctl_fs_info_args
		maxID, devices uint64
		fsid           [16]byte
		_              [992]byte
	}
	if err := btrfsCall(f, btrfsFSInfo, unsafe.Pointer(&info)); err != nil {
		return "", nil, fmt.Errorf("reading btrfs information at %s: %w", f.Name(), err)
	}
	for id := uint64(0); id <= info.maxID; id++ {
		var dev struct { // btrfs_ioctl_dev_info_args
			id   uint64
			_    [3064]byte
			path [1024]byte
		}
		dev.id = id
		var counted inventory.PoolErrors
		err := btrfsCall(f, btrfsDevInfo, unsafe.Pointer(&dev))
		if err == unix.ENODEV {
			continue // the device with this ID has been removed
		}
		if err == nil {
			counted, err = btrfsErrors(f, id, 0)
		}
		if err != nil && err != unix.ENODEV { // a device that is being added has no counters yet
			return "", nil, fmt.Errorf("querying btrfs at %s for device %d: %w", f.Name(), id, err)
		}
		all = append(all, btrfsDevice{id, unix.ByteSliceToString(dev.path[:]), counted})
	}
	return ondisk.UUIDText(info.fsid[:]), all, nil
}

// resetCounters is the flag that makes btrfsErrors clear a device's error counters.
const resetCounters = 1

// btrfsErrors returns the error counters of one device, as `btrfs device stats` shows them. The counters survive a
// reboot. flags is 0 or resetCounters.
func btrfsErrors(f *os.File, device, flags uint64) (inventory.PoolErrors, error) {
	stats := struct { // btrfs_ioctl_get_dev_stats
		device, items, flags                       uint64
		write, read, flush, corruption, generation int64
		_                                          [121]uint64
	}{device: device, items: 5, flags: flags}
	err := btrfsCall(f, btrfsDevStats, unsafe.Pointer(&stats))
	return inventory.PoolErrors{
		Read: stats.read, Write: stats.write + stats.flush, Checksum: stats.corruption + stats.generation,
	}, err
}

// btrfsFlags returns the flags of each kind of block group in use.
func btrfsFlags(f *os.File) (all []uint64, err error) {
	var spaces struct { // btrfs_ioctl_space_args
		slots, total uint64
		spaces       [64]struct{ flags, total, used uint64 }
	}
	spaces.slots = uint64(len(spaces.spaces))
	if err := btrfsCall(f, btrfsSpaceInfo, unsafe.Pointer(&spaces)); err != nil {
		return nil, err
	}
	const reserve = 1 << 49 // the global reserve, not a real block group
	for _, s := range spaces.spaces[:min(spaces.total, spaces.slots)] {
		if s.flags&reserve == 0 && s.total > 0 {
			all = append(all, s.flags)
		}
	}
	return all, nil
}

// runningOperation returns the exclusive operation in progress on the file system, or
// "".
func runningOperation(sys fs.FS, fsid string) string {
	word, err := fs.ReadFile(sys, path.Join("fs/btrfs", fsid, "exclusive_operation"))
	if text := strings.TrimSpace(string(word)); err == nil && text != "none" {
		return text
	}
	return ""
}

// detach moves a disk's data to the other disks and removes it. The kernel refuses if
// there is not enough space.
func (b *btrfs) detach(_ *inventory.PoolGroup, m *inventory.PoolMember) error {
	if m.Incoming {
		// The disk is still replacing another. Cancel that, so that the original disk stays.
		_, err := b.m.run("btrfs", "replace", "cancel", b.mountPoint())
		return err
	}
	return b.moveData("device", "remove", m.Name, b.mountPoint())
}

// reattach does nothing, because a removed disk is no longer part of the file system.
func (b *btrfs) reattach(*inventory.PoolMember) error { return nil }

// replace starts replacing member m with disk d. The argument stale says that d was once a member of
// this pool, and still holds its outdated data.
func (b *btrfs) replace(m *inventory.PoolMember, d api.Disk, stale bool) error {
	if stale {
		// Even with -f, btrfs refuses a disk that has the ID of a mounted file system, so wipe that ID first.
		if err := b.m.wipe(d); err != nil {
			return fmt.Errorf("wiping the leftovers of an earlier attempt from disk %s (%s): %w", d.Path, d.Describe(), err)
		}
	}
	p, err := b.status()
	if err != nil {
		return err
	}
	device := d.Path
	if b.m.HasBootDisks(p) {
		if device, err = b.m.partitionForBoot(d, b.m.UUID); err != nil {
			return err
		}
	}
	// -r reads the data from the mirror's other disks where possible, because the old disk is usually
	// failing or has been pulled.
	return b.moveData("replace", "start", "-B", "-r", m.Name, device, b.mountPoint())
}

// rebalance converts data that was written to a single disk back to a mirror.
func (b *btrfs) rebalance() error {
	return b.moveData("balance", "start", "-dconvert=raid1,soft", "-mconvert=raid1,soft", b.mountPoint())
}

// moveData starts a btrfs command that copies data between disks. It first cancels a running scrub, because the
// kernel refuses to replace a disk during a scrub.
func (b *btrfs) moveData(args ...string) error {
	interruptScrub(b.mountPoint())
	return b.m.startBackground("btrfs", args...)
}
