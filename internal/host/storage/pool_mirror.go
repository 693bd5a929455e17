package storage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"sync"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/mdraid"
	"muster.internal/internal/ondisk"
)

// mirrorMetadataSize is the space at the end of a disk for MD's superblock, bitmap and list of bad blocks.
const mirrorMetadataSize = 256 << 10

// A mirror is the poolEditor for the MD mirror on which a setup has installed a cloud image.
type mirror struct{ m *PoolManager }

// A mirrorState is what the kernel and the disks say about the mirror.
type mirrorState struct {
	*mdraid.Array
	disks []api.Disk // all disks of the machine
	// current has the superblocks of the members that have all the data. It is never empty.
	current []*mdraid.Superblock
}

// read returns the state of the mirror. It returns nil if the root file system is on no array, or on one
// that muster did not create.
func (r *mirror) read() (*mirrorState, error) {
	array, err := mdraid.Root(r.m.Sys, r.m.Proc)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil // /proc or /sys is not mounted
	}
	if err != nil {
		return nil, err
	}
	if array == nil || !array.IsMirror() || array.Metadata != "1.0" {
		return nil, nil
	}
	s := &mirrorState{Array: array}
	if s.disks, err = hardware.ReadDisks(r.m.Sys, r.m.Proc, r.m.Dev); err != nil {
		return nil, err
	}
	var readErr error
	for _, d := range s.disks {
		if member := s.memberOn(d); member == nil || !member.InSync {
			continue
		}
		super, err := r.m.superblocks.read(r.m.Sys, d)
		readErr = errors.Join(readErr, err)
		if super != nil && super.Name == mdraid.RootName {
			s.current = append(s.current, super)
		}
	}
	if len(s.current) == 0 {
		return nil, readErr
	}
	return s, nil
}

// readExisting is read for a caller that has already seen the mirror.
func (r *mirror) readExisting() (*mirrorState, error) {
	s, err := r.read()
	if err != nil {
		return nil, err
	}
	if s == nil {
		return nil, errors.New("the root file system is no longer on a working mirror; see /proc/mdstat")
	}
	return s, nil
}

// memberOn returns the member that is the disk d, or nil.
func (s *mirrorState) memberOn(d api.Disk) *mdraid.Member { return s.Member(path.Base(d.Path)) }

// holdsOnlyOldData reports whether a disk with this superblock has nothing that the running mirror lacks.
func (s *mirrorState) holdsOnlyOldData(super *mdraid.Superblock) bool {
	return slices.ContainsFunc(s.current, super.IsBehind)
}

// isOwn reports whether a superblock, which may be nil, belongs to this mirror.
func (s *mirrorState) isOwn(super *mdraid.Superblock) bool {
	return super != nil && super.UUID == s.current[0].UUID
}

// status describes the mirror as a pool, or returns nil if there is none.
func (r *mirror) status() (*inventory.Pool, error) {
	s, err := r.read()
	if err != nil {
		return nil, err
	}
	if s == nil {
		return nil, nil
	}
	p := &inventory.Pool{
		Kind: inventory.MDMirror, GUID: s.current[0].UUID, Groups: []inventory.PoolGroup{r.describeGroup(s)},
		Busy: r.describeActivity(s.Array), MinDiskSize: s.MemberSize + mirrorMetadataSize, SectorSize: r.sectorSize(s.Array),
	}
	if hasLostBlocks(s.Array) {
		p.Damaged = "some blocks are unreadable on every disk"
	}
	for _, d := range s.disks {
		if dropped, found := r.describeDropped(s, d); found {
			p.Dropped = append(p.Dropped, dropped)
		}
	}
	readScrubRecord(r.scrubFile(), p.GUID).addTo(p)
	return p, nil
}

func (r *mirror) sectorSize(a *mdraid.Array) int {
	size, _ := strconv.Atoi(hardware.ReadAttribute(r.m.Sys, path.Join("block", a.Device, "queue/logical_block_size")))
	return cmp.Or(size, 512)
}

// devicePath returns the path of the block device with the given kernel name.
func (r *mirror) devicePath(name string) string { return path.Join(r.m.Dev, name) }

// describeGroup lists, for each slot, the member that has the slot's data, followed by one that is receiving it.
func (r *mirror) describeGroup(s *mirrorState) inventory.PoolGroup {
	g := inventory.PoolGroup{Type: "mirror", FaultTolerance: s.Slots - 1}
	for slot := range s.Slots {
		holder := inventory.PoolMember{Name: "a disk", State: inventory.MemberAbsent}
		var incoming []inventory.PoolMember
		for _, member := range s.Members {
			if !member.IsActive() || member.Slot != slot {
				continue
			}
			described := inventory.PoolMember{
				Name: r.devicePath(member.Device), State: inventory.MemberOnline, Incoming: !member.InSync,
				Errors: inventory.PoolErrors{Read: member.ReadErrors, Write: int64(len(member.BadBlocks))},
			}
			if i := slices.IndexFunc(s.disks, func(d api.Disk) bool { return d.Path == described.Name }); i >= 0 {
				described.Identify(s.disks[i])
			}
			if member.InSync {
				holder = described
			} else {
				incoming = append(incoming, described)
			}
		}
		g.Members = append(append(g.Members, holder), incoming...)
	}
	return g
}

// describeActivity returns the text for inventory.Pool.Busy.
func (r *mirror) describeActivity(a *mdraid.Array) string {
	for _, member := range a.Members {
		switch {
		case !member.IsActive():
		case !member.InSync:
			return fmt.Sprintf("data is being copied to %s: %d%% done", r.devicePath(member.Device), a.Sync.Percent())
		case member.WriteMostly: // see hideFromFirmware
			return r.devicePath(member.Device) + " has all data, and is being made bootable"
		}
	}
	if a.Sync.Action == mdraid.Resync {
		return fmt.Sprintf("its disks are being synchronized: %d%% done", a.Sync.Percent())
	}
	return ""
}

// hasLostBlocks reports whether there is a block of which no member has valid data. A rebuild that cannot
// read a block does not fail, but lists the block as bad on the new disk too.
func hasLostBlocks(a *mdraid.Array) bool {
	complete := slices.DeleteFunc(slices.Clone(a.Members), func(m mdraid.Member) bool { return !m.IsActive() || !m.InSync })
	if len(complete) == 0 {
		return false
	}
	return slices.ContainsFunc(complete[0].BadBlocks, func(bad mdraid.Extent) bool {
		hasCopy := func(m mdraid.Member) bool { return !slices.ContainsFunc(m.BadBlocks, bad.Overlaps) }
		return !slices.ContainsFunc(complete[1:], hasCopy)
	})
}

// describeDropped describes d if it belongs to the mirror, and the mirror does not use it.
func (r *mirror) describeDropped(s *mirrorState, d api.Disk) (dropped inventory.DroppedDisk, found bool) {
	var identified inventory.PoolMember
	identified.Identify(d)
	dropped = inventory.DroppedDisk{Identity: identified.Identity, Alias: identified.Alias, Name: d.Path}
	member := s.memberOn(d)
	switch {
	case member != nil && member.IsActive():
		return dropped, false
	case member != nil && member.Faulty:
		dropped.Reason = inventory.DropFailed
		return dropped, true
	case r.m.IsErasing != nil && r.m.IsErasing(d):
		return dropped, false
	}
	super, _ := r.m.superblocks.read(r.m.Sys, d) // the inventory reports a disk that cannot be read
	if !s.isOwn(super) {
		return dropped, false
	}
	dropped.Reason, dropped.WrittenAt = inventory.DropDiverged, super.UpdatedAt
	if s.holdsOnlyOldData(super) {
		dropped.Reason = inventory.DropOutdated
	}
	return dropped, true
}

// A superblockCache holds the MD superblocks of hard disks by path, so that reading the state of the mirror
// does not wake a disk that sleeps.
type superblockCache struct{ entries sync.Map }

type cachedSuperblock struct {
	version string // the disk's identity and hardware.ContentVersion
	super   *mdraid.Superblock
}

// read returns the superblock of d, or nil if it has none.
func (c *superblockCache) read(sys fs.FS, d api.Disk) (*mdraid.Superblock, error) {
	written := hardware.ContentVersion(sys, d)
	version := d.PreciseIdentity() + " " + written
	if entry, found := c.entries.Load(d.Path); found && written != "" {
		if cached := entry.(cachedSuperblock); cached.version == version {
			return cached.super, nil
		}
	}
	super, err := ondisk.Inspect(d.Path, func(f *os.File) (*mdraid.Superblock, error) { return readSuperblock(f, d.Size) })
	if err != nil {
		return nil, err
	}
	c.entries.Store(d.Path, cachedSuperblock{version, super})
	return super, nil
}

func readSuperblock(disk *os.File, size int64) (*mdraid.Superblock, error) {
	dropCache(disk)
	return mdraid.ReadSuperblock(disk, size)
}

// dropCache makes the next read come from the disk, because MD writes to its members past their page cache.
func dropCache(disk *os.File) { unix.Fadvise(int(disk.Fd()), 0, 0, unix.FADV_DONTNEED) }
