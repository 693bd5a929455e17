package storage

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/mdraid"
	"muster.internal/internal/ondisk"
)

// attributePath returns the file of an array's attribute. The name of a member's attribute begins with its
// entry, as in dev-sda/state.
func (r *mirror) attributePath(a *mdraid.Array, name string) string {
	return filepath.Join(r.m.Root, "sys", a.Dir(), name)
}

// set writes an attribute of the array. The kernel answers EBUSY while requests to a member are in flight,
// so set tries again for some seconds.
func (r *mirror) set(a *mdraid.Array, name, value string) error {
	var err error
	for range 50 {
		err = os.WriteFile(r.attributePath(a, name), []byte(value), 0o644)
		if !errors.Is(err, unix.EBUSY) {
			break
		}
		time.Sleep(100 * time.Millisecond)
	}
	if err != nil {
		return fmt.Errorf("setting %s of the mirror %s to %q: %w", name, a.Device, value, err)
	}
	return nil
}

// locked calls change with the mirror's state, while no other goroutine or process of the agent changes the mirror.
func (r *mirror) locked(change func(*mirrorState) error) error {
	s, err := r.readExisting()
	if err != nil {
		return err
	}
	dir, err := os.Open(r.attributePath(s.Array, ""))
	if err != nil {
		return err
	}
	defer dir.Close()
	if err := unix.Flock(int(dir.Fd()), unix.LOCK_EX); err != nil {
		return fmt.Errorf("locking the mirror %s: %w", s.Device, err)
	}
	if s, err = r.readExisting(); err != nil {
		return err
	}
	return change(s)
}

// frozen is like locked, and also keeps the kernel from starting or completing a rebuild. If the agent is
// killed meanwhile, updateBootability thaws the mirror.
func (r *mirror) frozen(change func(*mirrorState) error) error {
	return r.locked(func(before *mirrorState) error {
		if err := r.set(before.Array, "sync_action", string(mdraid.Frozen)); err != nil {
			return err
		}
		s, err := r.readExisting()
		if err == nil {
			err = change(s)
		}
		return errors.Join(err, r.set(before.Array, "sync_action", string(mdraid.Idle)))
	})
}

// remove takes a member out of the array, unless no other member has all the data.
func (r *mirror) remove(s *mirrorState, member *mdraid.Member) error {
	hasOtherCopy := slices.ContainsFunc(s.Members, func(other mdraid.Member) bool {
		return other.Entry != member.Entry && other.IsActive() && other.InSync
	})
	if !hasOtherCopy {
		return fmt.Errorf("cannot remove %s from the mirror: no other disk has all data", r.devicePath(member.Device))
	}
	if err := r.set(s.Array, member.Entry+"/state", "faulty"); err != nil {
		return err
	}
	return r.set(s.Array, member.Entry+"/state", "remove")
}

// releaseForRebuild makes the kernel let go of the new disk, if it holds that as a failed or spare member.
func (r *mirror) releaseForRebuild(p *inventory.Pool, want *resource.PoolMember) error {
	dropped := p.FindDropped(want.Identity)
	if dropped == nil {
		return nil
	}
	if dropped.Reason == inventory.DropFailed && want.Identity != want.Replaces {
		return fmt.Errorf("the new disk %s has failed; the kernel's log says why; replace the old disk with another", dropped.Name)
	}
	return r.locked(func(s *mirrorState) error {
		member := s.Member(path.Base(dropped.Name))
		if member == nil || member.IsActive() {
			return nil
		}
		return r.remove(s, member)
	})
}

// checkFree is freeForPool for the mirror. The open disk must be large enough, and be blank or stale, meaning
// that it holds only an earlier state of this mirror.
func (r *mirror) checkFree(d api.Disk, f *os.File) (stale bool, err error) {
	s, err := r.readExisting()
	if err != nil {
		return false, err
	}
	needs := inventory.Pool{MinDiskSize: s.MemberSize + mirrorMetadataSize, SectorSize: r.sectorSize(s.Array)}
	if reason := needs.FitBlocker(api.Disk{}, d); reason != "" {
		return false, errors.New(reason)
	}
	super, err := readSuperblock(f, d.Size)
	if err != nil {
		return false, err
	}
	if s.isOwn(super) {
		if !s.holdsOnlyOldData(super) {
			return false, errors.New("it has run on its own, and may have changes that the running system lacks; erase it first")
		}
		if hasLostBlocks(s.Array) {
			return false, errors.New("it holds an older copy of the mirror, which has since lost data; " +
				"the lost data may be on this disk, so save what you need, and erase it first")
		}
		return true, nil
	}
	found, err := ondisk.Contents(f, d.Size)
	if err != nil {
		return false, err
	}
	if len(found) > 0 {
		return false, fmt.Errorf("it contains %s; wipe it first", disklayout.DescribeContent(found[0]))
	}
	if !ondisk.BlankThroughout(f, d.Size) {
		return false, errors.New("it is not blank; wipe it first")
	}
	return false, nil
}

// replace starts to copy the mirror to d. If the mirror lacks a disk, d takes that place. Otherwise d takes the
// place of old, which stays in use until the copy is complete.
//
// A stale disk is copied in full too. The bitmap would allow less, but it does not record what a boot loader wrote.
func (r *mirror) replace(old *inventory.PoolMember, d api.Disk, _ bool) error {
	return r.frozen(func(s *mirrorState) error {
		// A member that is unplugged or has failed may still occupy its slot.
		for _, member := range s.Members {
			if member.Slot != mdraid.NoSlot && !member.IsActive() {
				if err := r.remove(s, &member); err != nil {
					return err
				}
			}
		}
		slot, err := r.openSlot(s, old)
		if err != nil {
			return err
		}
		if err := r.prepare(d); err != nil {
			return fmt.Errorf("clearing %s (%s): %w", d.Path, d.Describe(), err)
		}
		if _, err := r.m.run("mdadm", "--manage", r.devicePath(s.Device), "--add-spare", "--write-mostly", d.Path); err != nil {
			return err
		}
		// The rebuild leaves out the head of the disk, so that the disk is at no moment bootable without its data.
		if err := r.hideFromFirmware(s.Array, path.Base(d.Path)); err != nil {
			return err
		}
		entry := "dev-" + path.Base(d.Path)
		if err := r.set(s.Array, entry+"/recovery_start", strconv.Itoa(headSize/512)); err != nil {
			return err
		}
		return r.set(s.Array, entry+"/slot", strconv.Itoa(slot))
	})
}

// openSlot returns a slot that has no disk, or else marks the slot of old as open to a replacement, and returns that.
func (r *mirror) openSlot(s *mirrorState, old *inventory.PoolMember) (int, error) {
	for slot := range s.Slots {
		if !slices.ContainsFunc(s.Members, func(m mdraid.Member) bool { return m.IsActive() && m.Slot == slot }) {
			return slot, nil
		}
	}
	member := s.Member(path.Base(old.Name))
	if member == nil || !member.IsActive() {
		return 0, errors.New("the mirror's members have changed; will retry")
	}
	return member.Slot, r.set(s.Array, member.Entry+"/state", "want_replacement")
}

// prepare clears the first and the last MiB of a new disk, with any backup GPT that firmware could restore. The
// rebuild overwrites the rest. prepare keeps the superblock of a stale disk until mdadm replaces it, because after
// an interruption nothing else would show that the disk may be overwritten.
func (r *mirror) prepare(d api.Disk) error {
	return r.writeTo(d, func(f *os.File) error {
		// Check again, because the disk was closed, and the mirror may have changed, since the caller's check.
		if _, err := r.checkFree(d, f); err != nil {
			return err
		}
		const piece, superblockSize = 1 << 20, 4 << 10
		super := mdraid.SuperblockOffset(d.Size)
		for _, zeroed := range []struct{ from, to int64 }{{0, piece}, {d.Size - piece, super}, {super + superblockSize, d.Size}} {
			if _, err := f.WriteAt(make([]byte, zeroed.to-zeroed.from), zeroed.from); err != nil {
				return err
			}
		}
		return nil
	})
}

// writeTo opens a disk that nothing uses, verifies that it is still d, and calls write.
func (r *mirror) writeTo(d api.Disk, write func(*os.File) error) error {
	f, err := os.OpenFile(d.Path, os.O_RDWR|unix.O_EXCL|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := r.m.CheckOpenDisk(d, f); err != nil {
		return err
	}
	if err := write(f); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	// Make the kernel drop the disk's own partitions, which have the same UUIDs as those of the mirror.
	unix.IoctlSetInt(int(f.Fd()), unix.BLKRRPART, 0)
	return nil
}

// detach takes a working disk out of the mirror, and retires it.
func (r *mirror) detach(_ *inventory.PoolGroup, m *inventory.PoolMember) error {
	err := r.frozen(func(s *mirrorState) error {
		member := s.Member(path.Base(m.Name))
		if member == nil {
			return nil
		}
		if m.Incoming && member.InSync {
			return errors.New("cannot remove the disk from the pool: it has already replaced the old disk, which cannot be undone")
		}
		// The disk that a canceled replacement was to relieve must not be replaced by a later spare.
		for _, other := range s.Members {
			if member.Replacement && other.Slot == member.Slot && other.WantsReplacement {
				if err := r.set(s.Array, other.Entry+"/state", "-want_replacement"); err != nil {
					return err
				}
			}
		}
		return r.remove(s, member)
	})
	if err != nil {
		return err
	}
	return r.retire(m.Identity)
}

// retire keeps the machine from ever booting a disk that has left the mirror. Otherwise the firmware could start
// the disk's old kernel, or the initrd could take its old data for the mirror. Only the boot sector and the
// superblock change, so the data stays on the disk.
func (r *mirror) retire(identity string) error {
	d, err := findDisk(r.m.System, identity, "")
	if err != nil {
		return err
	}
	return r.locked(func(s *mirrorState) error {
		if member := s.memberOn(d); member != nil {
			if member.IsActive() {
				return errors.New("the mirror uses the disk again; will retry")
			}
			if err := r.remove(s, member); err != nil {
				return err
			}
		}
		super, _ := r.m.superblocks.read(r.m.Sys, d)
		if !s.isOwn(super) {
			return nil // the disk cannot be read, or has been wiped, so it cannot boot the mirror
		}
		if err := r.writeTo(d, func(f *os.File) error { return clearSignatures(f, d.Size) }); err != nil {
			return fmt.Errorf("cannot keep the machine from booting the old disk %s (%s): %w; pull the disk", d.Path, d.Describe(), err)
		}
		return nil
	})
}

// clearSignatures makes a disk's boot sector invalid, and then clears the magic number of its superblock. In this order,
// a disk that can still boot is still recognized after an interruption.
func clearSignatures(disk *os.File, size int64) error {
	dropCache(disk)
	head := make([]byte, headSize)
	if _, err := disk.ReadAt(head, 0); err != nil {
		return err
	}
	setBootable(head, false)
	if _, err := disk.WriteAt(head, 0); err != nil {
		return err
	}
	if err := disk.Sync(); err != nil {
		return err
	}
	_, err := disk.WriteAt(make([]byte, 4), mdraid.SuperblockOffset(size))
	return err
}

// reattach is never needed, because the mirror has no offline members.
func (r *mirror) reattach(*inventory.PoolMember) error { return nil }

// rebalance does nothing, because a rebuild copies every block.
func (r *mirror) rebalance() error { return nil }
