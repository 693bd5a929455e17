package disklayout

import (
	"cmp"
	"slices"

	"muster.internal/api"
)

// An Attached is a disk in a node's inventory.
type Attached struct {
	Identified
	Firmware, Slot string
	// Name is the serial number, WWN or path that selects only this disk on its node.
	Name string
	// Record is the node's record of the disk: the one in service, or else the newest.
	// Its ID is empty if the node never adopted the disk.
	Record api.NodeDisk
}

// Hardware returns the disk as an inventory lists it.
func (d Attached) Hardware() api.HardwareDisk {
	return api.HardwareDisk{Disk: d.Disk, Firmware: d.Firmware, Slot: d.Slot}
}

// InService reports whether the disk is known to be one that is in service on its node. It may be unusable.
func (d Attached) InService() bool {
	return d.Record.State == api.DiskInService && d.Problem == d.Unusable
}

// Recognize identifies the disks that a node reports, and matches them with the node's
// records, which are ordered oldest first. A disk in service keeps the identity that it was
// adopted under.
func Recognize(reported []api.HardwareDisk, records []api.NodeDisk) []Attached {
	devices, byPath := make([]api.Disk, len(reported)), map[string]api.HardwareDisk{}
	for i, d := range reported {
		devices[i], byPath[d.Path] = d.Disk, d
	}
	identified := Identify(devices)
	all, answering := make([]Attached, len(identified)), map[string][]*Attached{}
	for i, name := range UniqueNames(identified) {
		d := identified[i]
		all[i] = Attached{Identified: d, Firmware: byPath[d.Path].Firmware, Slot: byPath[d.Path].Slot, Name: name}
		for _, identity := range d.Identities() {
			answering[identity] = append(answering[identity], &all[i])
		}
	}
	for _, r := range records {
		var matches []*Attached
		for _, d := range answering[r.Disk.Identity()] {
			switch {
			case d.Record.State == api.DiskInService:
			case r.Disk.Matches(d.Disk):
				d.Record, matches = r, append(matches, d)
			default: // another disk with the same WWN
				d.Disk = d.WithIdentity(d.PreciseIdentity())
			}
		}
		if r.State != api.DiskInService {
			continue
		}
		if len(matches) == 0 {
			if i := slices.IndexFunc(all, func(d Attached) bool { return d.isRemnantOf(r.Disk) }); i >= 0 {
				all[i].Record, matches = r, []*Attached{&all[i]}
			}
		}
		assignIdentity(r, matches)
	}
	return all
}

// isRemnantOf reports whether d is what is left of a disk that has lost its WWN with its capacity, as an
// NVMe drive does with its namespace.
func (d Attached) isRemnantOf(was api.Disk) bool {
	return d.Unusable != "" && d.RealWWN() == "" && d.Record.State != api.DiskInService &&
		d.RealSerial() != "" && serialIdentity(d.Disk) == serialIdentity(was)
}

// assignIdentity gives the identity of a record to the disk that matches it. If several
// do, none may be used.
func assignIdentity(r api.NodeDisk, matches []*Attached) {
	if len(matches) == 1 {
		matches[0].Disk, matches[0].Problem = matches[0].WithIdentity(r.Disk.Identity()), matches[0].Unusable
		return
	}
	var group []api.Disk
	for _, d := range matches {
		group = append(group, d.Disk)
	}
	for _, d := range matches {
		d.Problem = cmp.Or(d.Problem, ambiguity(d.Disk, group, "the identity of disk "+r.Title()))
	}
}

// HoldsPool reports whether a disk holds part of a pool with muster's pool name.
func HoldsPool(d api.Disk) bool { return slices.ContainsFunc(d.Contents, isPool) }

func isPool(c api.Content) bool {
	return c.Name == api.PoolName && (c.Kind == ContentPool || c.Kind == ContentBtrfs)
}
