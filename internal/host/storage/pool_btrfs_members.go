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
	btrfsFSInfo    = 0x8400941f
	btrfsDevInfo   = 0xd000941e
	btrfsSpaceInfo = 0xc0109414
)

// A raidProfile describes a btrfs block group profile: its flag bit, how many disks it
// can lose, and the minimum number of disks it needs.
type raidProfile struct {
	bit                 uint64
	name                string
	tolerates, minDisks int
}

var raidProfiles = []raidProfile{
	{0, "single", 0, 1}, {1 << 5, "dup", 0, 1}, {1 << 3, "raid0", 0, 2}, {1 << 4, "raid1", 1, 2}, {1 << 6, "raid10", 1, 4},
	{1 << 7, "raid5", 1, 2}, {1 << 8, "raid6", 2, 3}, {1 << 9, "raid1c3", 2, 3}, {1 << 10, "raid1c4", 3, 4},
}

// btrfsGroup describes all the disks of a btrfs file system as one group, given the
// flags of its block groups. The weakest profile sets the fault tolerance, and the most
// demanding one sets the minimum disk count.
func btrfsGroup(flags []uint64) inventory.PoolGroup {
	const profiles = 0x7f8
	g := inventory.PoolGroup{Type: "disk", FaultTolerance: -1, MinDisks: 1}
	mirrored := false
	for _, f := range flags {
		profile := raidProfile{name: "unknown", minDisks: 1 << 20} // a profile from a newer kernel: never allow removing a disk
		for _, w := range raidProfiles {
			if f&profiles == w.bit {
				profile = w
			}
		}
		if g.FaultTolerance < 0 || profile.tolerates < g.FaultTolerance {
			g.FaultTolerance, g.Type = profile.tolerates, profile.name
		}
		g.MinDisks = max(g.MinDisks, profile.minDisks)
		mirrored = mirrored || profile.name == "raid1"
	}
	g.FaultTolerance = max(g.FaultTolerance, 0)
	g.Uneven = mirrored && g.FaultTolerance == 0 // setup never creates such a pool
	return g
}

func btrfsCall(f *os.File, call uintptr, arg unsafe.Pointer) error {
	if _, _, e := unix.Syscall(unix.SYS_IOCTL, f.Fd(), call, uintptr(arg)); e != 0 {
		return e
	}
	return nil
}

// status returns the state of the open pool, or nil if it belongs to another machine.
func (b *btrfs) status() (*inventory.Pool, error) {
	stamp, err := os.ReadFile(filepath.Join(b.m.VarDir(), stampFile))
	if err != nil || !b.m.ownsStamp(strings.TrimSpace(string(stamp))) {
		return nil, nil // not this machine's pool
	}
	f, err := os.Open(b.mountPoint())
	if err != nil {
		return nil, err
	}
	defer f.Close()
	var info struct {
		most, devices uint64
		fsid          [16]byte
		_             [992]byte
	}
	if err := btrfsCall(f, btrfsFSInfo, unsafe.Pointer(&info)); err != nil {
		return nil, fmt.Errorf("reading btrfs information at %s: %w", b.mountPoint(), err)
	}
	p := &inventory.Pool{Kind: api.Btrfs, GUID: ondisk.UUIDText(info.fsid[:]), Busy: b.runningOperation(ondisk.UUIDText(info.fsid[:]))}
	flags, err := btrfsFlags(f)
	if err != nil {
		return nil, fmt.Errorf("reading btrfs block group profiles at %s: %w", b.mountPoint(), err)
	}
	g := btrfsGroup(flags)
	var ids []uint64
	for id := uint64(0); id <= info.most; id++ { // ID 0 is the target of a running replace
		var dev struct {
			id   uint64
			_    [3064]byte
			path [1024]byte
		}
		dev.id = id
		if err := btrfsCall(f, btrfsDevInfo, unsafe.Pointer(&dev)); err == unix.ENODEV {
			continue
		} else if err != nil {
			return nil, fmt.Errorf("querying btrfs at %s for device %d: %w", b.mountPoint(), id, err)
		}
		m := inventory.PoolMember{Name: unix.ByteSliceToString(dev.path[:]), State: inventory.MemberOnline}
		if !strings.HasPrefix(m.Name, "/") {
			m.State = inventory.MemberAbsent
		}
		m.Incoming = id == 0
		g.Members, ids = append(g.Members, m), append(ids, id)
	}
	p.Groups = []inventory.PoolGroup{g}
	disks, err := b.m.poolDisks(disklayout.ContentBtrfs, p.GUID)
	if err != nil {
		return nil, err
	}
	disks.identifyMembers(p)
	for i, id := range ids {
		// The kernel keeps the path of a pulled disk, which by now may be missing or
		// refer to another disk.
		if m := &p.Groups[0].Members[i]; m.State == inventory.MemberAbsent {
			m.Name = fmt.Sprint(id)
		}
	}
	return p, nil
}

// btrfsFlags returns the flags of each kind of block group in use.
func btrfsFlags(f *os.File) (all []uint64, err error) {
	var spaces struct {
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
func (b *btrfs) runningOperation(fsid string) string {
	word, err := fs.ReadFile(b.m.Sys, path.Join("fs/btrfs", fsid, "exclusive_operation"))
	if text := strings.TrimSpace(string(word)); err == nil && text != "none" {
		return text
	}
	return ""
}

// detach moves a disk's data to the other disks and removes it. The kernel refuses if
// there is not enough space.
func (b *btrfs) detach(_ *inventory.PoolGroup, m *inventory.PoolMember) error {
	if m.Incoming { // cancel the replacement; the original disk stays
		_, err := b.m.run("btrfs", "replace", "cancel", b.mountPoint())
		return err
	}
	return b.m.startBackground("btrfs", "device", "remove", m.Name, b.mountPoint())
}

// reattach does nothing, because a removed disk is no longer part of the file system.
func (b *btrfs) reattach(*inventory.PoolMember) error { return nil }

func (b *btrfs) replace(m *inventory.PoolMember, d api.Disk, stale bool) error {
	if stale { // even with -f, btrfs treats a disk with the ID of a mounted file system as mounted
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
	// -r prefers the other copy, because the old disk is usually failing or has been pulled.
	return b.m.startBackground("btrfs", "replace", "start", "-B", "-r", m.Name, device, b.mountPoint())
}

// rebalance converts data that was written to a single disk back to a mirror.
func (b *btrfs) rebalance() error {
	return b.m.startBackground("btrfs", "balance", "start", "-dconvert=raid1,soft", "-mconvert=raid1,soft", b.mountPoint())
}
