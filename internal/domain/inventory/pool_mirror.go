package inventory

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
)

// MDMirror is the kind of the pool that stands for the Linux MD mirror on which a cloud image runs. A setup
// cannot ask for it by name, so it is not one of api.PoolKinds.
const MDMirror api.PoolKind = "md"

// A DroppedDisk is attached to the machine and holds a copy of its MD mirror, but the mirror does not use it.
// The kernel never takes such a disk back by itself.
type DroppedDisk struct {
	Identity string     `json:"identity,omitempty"`
	Alias    string     `json:"alias,omitempty"` // see PoolMember.Alias
	Name     string     `json:"name"`            // the device's path
	Reason   DropReason `json:"reason"`
	// WrittenAt is when the disk was last in use, by the machine's clock. It is zero if that is unknown.
	WrittenAt time.Time `json:"written_at,omitzero"`
}

// A DropReason says why a mirror does not use one of its disks.
type DropReason string

const (
	// DropFailed means that the kernel has stopped using the disk since the machine booted, after an I/O error
	// or because another disk has replaced it.
	DropFailed DropReason = "failed"
	// DropOutdated means that the disk has missed writes, and holds nothing that the mirror lacks.
	DropOutdated DropReason = "outdated"
	// DropDiverged means that the machine has run from the disk without the mirror's present members, so that
	// each side may have changes that the other lacks. Either side may win at the next boot.
	DropDiverged DropReason = "diverged"
)

// Describe returns a clause such as "/dev/sdb has an outdated copy from 2026-03-02 10:00 UTC".
func (d DroppedDisk) Describe() string {
	written := d.WrittenAt.UTC().Format("2006-01-02 15:04") + " UTC"
	switch d.Reason {
	case DropOutdated:
		return d.Name + " has an outdated copy from " + written
	case DropDiverged:
		return d.Name + " has run on its own until " + written + ", and may have changes that the running system lacks"
	}
	return "the kernel has stopped using " + d.Name
}

// FindDropped returns the dropped disk with the given identity, or nil. p may be nil.
func (p *Pool) FindDropped(identity string) *DroppedDisk {
	if p == nil || identity == "" {
		return nil
	}
	i := slices.IndexFunc(p.Dropped, func(d DroppedDisk) bool { return d.Identity == identity || d.Alias == identity })
	if i < 0 {
		return nil
	}
	return &p.Dropped[i]
}

func (p *Pool) hasDivergedDisk() bool {
	return slices.ContainsFunc(p.Dropped, func(d DroppedDisk) bool { return d.Reason == DropDiverged })
}

// IsLastOfMirror reports whether the disk is the only member of an MD mirror. The kernel would put its
// replacement into the empty slot, so replacing it would leave the mirror degraded. p may be nil.
func (p *Pool) IsLastOfMirror(identity string) bool {
	if p == nil || p.Kind != MDMirror {
		return false
	}
	g, member := p.Find(identity)
	if member == nil {
		return false
	}
	return member.State == MemberOnline && !member.Incoming && g.firstMissing() != nil
}

// FitBlocker returns the reason why the size or the sectors of the disk d keep it from replacing old, or "".
// p may be nil. A mirror of unequal disks uses only a part of the larger, so a smaller disk can replace that one.
func (p *Pool) FitBlocker(old, d api.Disk) string {
	var minSize int64
	var sectorSize int
	if p != nil {
		minSize, sectorSize = p.MinDiskSize, p.SectorSize
	}
	if needed := cmp.Or(minSize, old.Size); d.Size < needed {
		return fmt.Sprintf("it is too small: it has %d MB and needs %d MB", d.Size/1e6, (needed+1e6-1)/1e6)
	}
	if has := cmp.Or(d.SectorSize, 512); sectorSize != 0 && has != sectorSize {
		return fmt.Sprintf("it has %d-byte sectors, but the mirror needs %d-byte sectors", has, sectorSize)
	}
	return ""
}
