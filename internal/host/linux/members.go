package linux

import (
	"errors"
	"fmt"
	"os"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
)

// poolMembers is the hand for disks that are to be no part of the machine's pool
// any more, and for those that are to take their places. It touches no other pool,
// and writes to no disk that is not the pool's or blank.
type poolMembers struct{ m *Machine }

func (k poolMembers) open() (keeper, *inventory.Pool, error) {
	keep, p, err := k.m.openPool()
	if err == nil && p == nil {
		err = errors.New("this machine has no open pool with its stamp, or no tools to look at it")
	}
	return keep, p, err
}

// read is nil while the pool uses the disk.
func (k poolMembers) read(identity string) (resource.State, error) {
	_, p, err := k.open()
	if err != nil || p.Uses(identity) {
		return nil, err
	}
	return resource.State{resource.FieldType: string(resource.KindFormerMember)}, nil
}

// takeOut takes a disk out, if the pool as it is now can do without.
func (k poolMembers) takeOut(want *resource.FormerMember) error {
	identity := want.Identity
	keep, p, err := k.open()
	if err != nil {
		return err
	}
	g, m := p.Find(identity)
	if m == nil || !p.Uses(identity) {
		return nil
	}
	if old := want.UnlessInsteadOf; old != "" && p.TookPlace(identity, old) {
		return fmt.Errorf("it stays in the pool: it has taken the place of %s already, which cannot be taken back", old)
	}
	if why := p.Without(identity, nil); why != "" {
		return fmt.Errorf("it stays in the pool: %s", why)
	}
	return keep.leave(g, m)
}

// takeBack gives a disk its place again, if that was kept.
func (k poolMembers) takeBack(identity string) error {
	keep, p, err := k.open()
	if err != nil {
		return err
	}
	if _, m := p.Find(identity); m != nil && m.State == inventory.MemberOffline {
		return keep.rejoin(m)
	}
	return nil
}

// readMember is nil while a disk is no whole member of the pool.
func (k poolMembers) readMember(identity string) (resource.State, error) {
	_, p, err := k.open()
	if err != nil || !p.Holds(identity) {
		return nil, err
	}
	return resource.State{resource.FieldType: string(resource.KindPoolMember)}, nil
}

// putIn has a disk take the place of another. What an earlier try has begun is
// found in the pool, and not begun anew.
func (k poolMembers) putIn(want *resource.PoolMember) error {
	keep, p, err := k.open()
	if err != nil {
		return err
	}
	switch _, m := p.Find(want.Identity); {
	case m == nil:
		if err := k.replace(keep, p, want); err != nil {
			return err
		}
	case m.State == inventory.MemberOffline:
		if err := keep.rejoin(m); err != nil {
			return err
		}
	case m.State != inventory.MemberOnline:
		return fmt.Errorf("it is in the pool, which does not rely on it (%s): have yet another disk take the place, or look at this one", m.State)
	}
	return awaitWhole(k.open, want.Identity, patience)
}

// awaitWhole waits a little until a disk is a whole member, and says when that takes
// longer.
func awaitWhole(open func() (keeper, *inventory.Pool, error), identity string, within time.Duration) error {
	levelled := false
	for end := time.Now().Add(within); ; time.Sleep(200 * time.Millisecond) {
		keep, p, err := open()
		if err != nil || p.Holds(identity) {
			return err
		}
		switch g, m := p.Find(identity); {
		case m != nil && m.State == inventory.MemberOnline && !m.Newcomer && g.Uneven && p.Busy == "" && !levelled:
			if err := keep.level(); err != nil {
				return err
			}
			levelled = true // what that leaves is for the next apply
		case m == nil || !time.Now().Before(end):
			return errGoesOn
		}
	}
}

// replace begins that a disk which is not the pool's takes another's place.
func (k poolMembers) replace(keep keeper, p *inventory.Pool, want *resource.PoolMember) error {
	if why := p.Replaceable(want.InsteadOf); why != "" {
		return fmt.Errorf("it cannot take the place of %s: %s", want.InsteadOf, why)
	}
	if p.Busy != "" {
		return fmt.Errorf("the pool is busy (%s); it is tried again", p.Busy)
	}
	d, f, err := k.m.openUnused(want.Identity)
	if err != nil {
		return err
	}
	stale, err := freeForPool(p, f, d.Size)
	f.Close() // the pool's tools want the disk for themselves
	if err != nil {
		return fmt.Errorf("disk %s (%s) is not taken: %w", d.Path, d.Describe(), err)
	}
	_, m := p.Place(want.InsteadOf)
	return keep.replace(m, d, stale)
}

// freeForPool sees that nothing is on a disk, or stale, what an earlier try, cut short,
// has left of this very pool.
func freeForPool(p *inventory.Pool, f *os.File, size int64) (stale bool, err error) {
	found, err := Contents(f, size)
	if err != nil {
		return false, err
	}
	for _, c := range found {
		switch {
		case c.GUID == p.GUID && (c.Kind == disklayout.ContentPool || c.Kind == disklayout.ContentBtrfs):
			stale = true
		case c.Kind != "partitions":
			return false, fmt.Errorf("it contains %s; empty it first", disklayout.Contains(c))
		}
	}
	if !stale && (len(found) > 0 || !blankThroughout(f, size)) {
		return false, errors.New("it is not blank; empty it first")
	}
	if stale && p.Damaged != "" {
		return false, fmt.Errorf("it holds an older part of the pool, which has lost data since (%s): what was lost may be on it; bring it online with the pool's own tools, or empty it first", p.Damaged)
	}
	return stale, nil
}
