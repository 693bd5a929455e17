package disklayout

import (
	"slices"

	"muster.internal/api"
)

// A Fate is what a setup does to the contents of a disk, in the words that a review shows.
type Fate string

const (
	Untouched Fate = "left untouched"
	Destroyed Fate = "will be destroyed"
	// DestroyedWithOldPool applies to a disk that the plan does not use, but that holds part of the
	// machine's old pool. A rebuild destroys that pool on all its disks.
	DestroyedWithOldPool Fate = "destroyed with the old pool"
)

// FateOf returns what approving p does to d, one of its machine's disks.
func FateOf(p api.SetupPlan, d api.Disk) Fate {
	switch {
	case slices.ContainsFunc(slices.Concat(p.Members(), ClearedDisks(p)), func(o api.Disk) bool { return o.Path == d.Path }):
		return Destroyed
	case HoldsOwnPool(d, p.ServerUUID):
		return DestroyedWithOldPool
	}
	return Untouched
}

// ClearedDisks returns the disks that p does not use, but whose signatures it erases.
func ClearedDisks(p api.SetupPlan) (all []api.Disk) {
	for _, u := range p.Unused {
		if u.Clear {
			all = append(all, u.Disk)
		}
	}
	return all
}

// HoldsOwnPool reports whether d holds part of a pool that an earlier setup of the machine built.
func HoldsOwnPool(d api.Disk, serverUUID string) bool {
	return slices.ContainsFunc(d.Contents, func(c api.Content) bool { return isOwn(c, serverUUID) })
}

// isOwn reports whether c belongs to a pool that the machine with the given UUID created. muster stores
// that UUID on the pool as its stamp.
func isOwn(c api.Content, serverUUID string) bool { return c.Stamp != "" && c.Stamp == serverUUID }

// DestroysData reports whether approving p erases a disk that holds data or could not be read.
func DestroysData(p api.SetupPlan) bool {
	return slices.ContainsFunc(DisksWithData(p), func(d api.Disk) bool { return FateOf(p, d) != Untouched })
}

// DisksWithData returns the disks of a plan's machine that hold data or could not be read, whether
// the plan uses them or not. Removable disks that stay untouched do not count, because the empty
// virtual drives of a BMC cannot be read.
func DisksWithData(p api.SetupPlan) []api.Disk {
	all := p.Members()
	for _, u := range p.Unused {
		if !u.Removable || FateOf(p, u.Disk) != Untouched {
			all = append(all, u.Disk)
		}
	}
	return slices.DeleteFunc(all, func(d api.Disk) bool { return len(d.Contents) == 0 })
}
