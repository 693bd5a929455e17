package linux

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
)

// Calls of the btrfs file system (linux/btrfs.h).
const (
	btrfsFSInfo    = 0x8400941f
	btrfsDevInfo   = 0xd000941e
	btrfsSpaceInfo = 0xc0109414
)

// A btrfsWay is how a kind of chunks is spread: its bit among a block group's flags,
// how many disks it can lose, and the fewest that it needs.
type btrfsWay struct {
	bit          uint64
	name         string
	bears, least int
}

var btrfsWays = []btrfsWay{
	{0, "single", 0, 1}, {1 << 5, "dup", 0, 1}, {1 << 3, "raid0", 0, 2}, {1 << 4, "raid1", 1, 2}, {1 << 6, "raid10", 1, 4},
	{1 << 7, "raid5", 1, 2}, {1 << 8, "raid6", 2, 3}, {1 << 9, "raid1c3", 2, 3}, {1 << 10, "raid1c4", 3, 4},
}

// btrfsGroup is the group that all disks of a btrfs are, by the flags of its block
// groups: the weakest says what it bears, the most demanding what it needs.
func btrfsGroup(flags []uint64) inventory.PoolGroup {
	const profiles = 0x7f8
	g := inventory.PoolGroup{Type: "disk", Bears: -1, Least: 1}
	mirrored := false
	for _, f := range flags {
		way := btrfsWay{name: "unknown", least: 1 << 20} // a newer kernel's: nothing is taken out
		for _, w := range btrfsWays {
			if f&profiles == w.bit {
				way = w
			}
		}
		if g.Bears < 0 || way.bears < g.Bears {
			g.Bears, g.Type = way.bears, way.name
		}
		g.Least = max(g.Least, way.least)
		mirrored = mirrored || way.name == "raid1"
	}
	g.Bears = max(g.Bears, 0)
	g.Uneven = mirrored && g.Bears == 0 // no setup makes a pool so
	return g
}

func btrfsCall(f *os.File, call uintptr, arg unsafe.Pointer) error {
	if _, _, e := unix.Syscall(unix.SYS_IOCTL, f.Fd(), call, uintptr(arg)); e != 0 {
		return e
	}
	return nil
}

// status is the open pool; nil: it is another machine's.
func (b *btrfs) status() (*inventory.Pool, error) {
	stamp, err := os.ReadFile(filepath.Join(b.m.varDir(), stampFile))
	if err != nil || !b.m.owns(strings.TrimSpace(string(stamp))) {
		return nil, nil // not this machine's
	}
	f, err := os.Open(b.dir())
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
		return nil, fmt.Errorf("asking the btrfs at %s what it is: %w", b.dir(), err)
	}
	p := &inventory.Pool{Kind: api.Btrfs, GUID: uuidText(info.fsid[:]), Busy: b.busy(uuidText(info.fsid[:]))}
	flags, err := btrfsFlags(f)
	if err != nil {
		return nil, fmt.Errorf("asking the btrfs at %s how its data is spread: %w", b.dir(), err)
	}
	g := btrfsGroup(flags)
	var ids []uint64
	for id := uint64(0); id <= info.most; id++ { // 0 is a newcomer
		var dev struct {
			id   uint64
			_    [3064]byte
			path [1024]byte
		}
		dev.id = id
		if err := btrfsCall(f, btrfsDevInfo, unsafe.Pointer(&dev)); err == unix.ENODEV {
			continue
		} else if err != nil {
			return nil, fmt.Errorf("asking the btrfs at %s for its disk %d: %w", b.dir(), id, err)
		}
		m := inventory.PoolMember{Name: unix.ByteSliceToString(dev.path[:]), State: inventory.MemberOnline}
		if !strings.HasPrefix(m.Name, "/") {
			m.State = inventory.MemberAbsent
		}
		m.Newcomer = id == 0
		g.Members, ids = append(g.Members, m), append(ids, id)
	}
	p.Groups = []inventory.PoolGroup{g}
	disks, err := b.m.poolDisks(disklayout.ContentBtrfs, p.GUID)
	if err != nil {
		return nil, err
	}
	disks.identify(p)
	for i, id := range ids {
		// The kernel keeps the path of a disk that was pulled: it leads nowhere, or to another.
		if m := &p.Groups[0].Members[i]; m.State == inventory.MemberAbsent {
			m.Name = fmt.Sprint(id)
		}
	}
	return p, nil
}

// btrfsFlags are those of all kinds of block groups.
func btrfsFlags(f *os.File) (all []uint64, err error) {
	var spaces struct {
		slots, total uint64
		spaces       [64]struct{ flags, total, used uint64 }
	}
	spaces.slots = uint64(len(spaces.spaces))
	if err := btrfsCall(f, btrfsSpaceInfo, unsafe.Pointer(&spaces)); err != nil {
		return nil, err
	}
	const reserve = 1 << 49 // no block groups, but room that is kept
	for _, s := range spaces.spaces[:min(spaces.total, spaces.slots)] {
		if s.flags&reserve == 0 && s.total > 0 {
			all = append(all, s.flags)
		}
	}
	return all, nil
}

// busy is what the file system does with its disks at the moment.
func (b *btrfs) busy(fsid string) string {
	word, err := fs.ReadFile(b.m.Sys, path.Join("fs/btrfs", fsid, "exclusive_operation"))
	if text := strings.TrimSpace(string(word)); err == nil && text != "none" {
		return text
	}
	return ""
}

// leave moves what is on a disk to the others, and takes it out. The kernel refuses
// when there is no room.
func (b *btrfs) leave(_ *inventory.PoolGroup, m *inventory.PoolMember) error {
	if m.Newcomer { // whose place it was taking keeps that
		_, err := b.m.run("btrfs", "replace", "cancel", b.dir())
		return err
	}
	return b.m.begin("btrfs", "device", "remove", m.Name, b.dir())
}

// rejoin does nothing: what was taken out is no part of the file system any more.
func (b *btrfs) rejoin(*inventory.PoolMember) error { return nil }

func (b *btrfs) replace(m *inventory.PoolMember, d api.Disk, stale bool) error {
	if stale { // the tool takes a disk with the id of a mounted btrfs for mounted, even when forced
		if err := wipe(d.Path, d.Size, b.m.still(d)); err != nil {
			return fmt.Errorf("clearing what an earlier try has left on disk %s (%s): %w", d.Path, d.Describe(), err)
		}
	}
	return b.m.begin("btrfs", "replace", "start", "-B", m.Name, d.Path, b.dir())
}

// level makes a mirror again of what the kernel could write to one disk alone.
func (b *btrfs) level() error {
	return b.m.begin("btrfs", "balance", "start", "-dconvert=raid1,soft", "-mconvert=raid1,soft", b.dir())
}
