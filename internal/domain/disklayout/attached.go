package disklayout

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
)

// An Attached is a disk in a node's inventory.
type Attached struct {
	Identified
	Firmware, Slot string
	// Name is the serial number, WWN or path that selects only this disk on its node.
	Name string
	// Record is the record that was created when the disk was adopted on this node. If it was adopted
	// several times, this is the record in service, or else the newest. Its ID is empty if the disk was
	// never adopted there.
	Record api.NodeDisk
	// Reserved, if set, is the reason why the disk must not be adopted or erased although no record in
	// service matches it: it holds the data of a disk that is missing from the node.
	Reserved string

	sharesRecord bool // another attached disk matches Record too
}

// Hardware returns the disk as an inventory lists it.
func (d Attached) Hardware() api.HardwareDisk {
	return api.HardwareDisk{Disk: d.Disk, Firmware: d.Firmware, Slot: d.Slot}
}

// InService reports whether the disk is unambiguously identified as a disk in service on its node. The
// disk may still be unusable, as long as that is its only problem.
func (d Attached) InService() bool {
	return d.Record.State == api.DiskInService && (!d.sharesRecord || d.Unusable != "")
}

// Recognize identifies the disks that a node reports, and matches them with the records of the node's
// adopted disks, which must be ordered oldest first. A disk in service keeps the identity that it
// was adopted under.
func Recognize(reported []api.HardwareDisk, records []api.NodeDisk) []Attached {
	devices := make([]api.Disk, len(reported))
	byPath := map[string]api.HardwareDisk{}
	for i, d := range reported {
		devices[i] = d.Disk
		byPath[d.Path] = d
	}
	identified := Identify(devices)

	// Index the disks by every identity under which they could have been adopted.
	all := make([]Attached, len(identified))
	byIdentity := map[string][]*Attached{}
	for i, name := range UniqueNames(identified) {
		d := identified[i]
		all[i] = Attached{Identified: d, Firmware: byPath[d.Path].Firmware, Slot: byPath[d.Path].Slot, Name: name}
		for _, identity := range d.Identities() {
			byIdentity[identity] = append(byIdentity[identity], &all[i])
		}
	}

	// Match each record. A newer record replaces an older one, unless the older one is in service.
	var unmatched []api.NodeDisk
	for _, r := range records {
		var matches []*Attached
		for _, d := range byIdentity[r.Disk.Identity()] {
			switch {
			case d.Record.State == api.DiskInService:
			case r.Disk.Matches(d.Disk):
				d.Record = r
				matches = append(matches, d)
			default: // d merely has the same WWN as the record's disk, so it needs a more precise identity
				d.Disk = d.WithIdentity(d.PreciseIdentity())
			}
		}
		if r.State != api.DiskInService {
			continue
		}
		if len(matches) == 0 {
			unmatched = append(unmatched, r)
		}
		assignIdentity(r, matches)
	}

	// Only a disk that no record has claimed by its identity may be recognized by its serial number.
	for _, r := range unmatched {
		if i := indexBySerial(all, r); i >= 0 {
			all[i].Record = r
			assignIdentity(r, []*Attached{&all[i]})
		} else {
			reserveDataOf(r, all)
		}
	}
	return all
}

// reserveDataOf sets Reserved on the disks that hold the data of a missing disk. Such a disk may be the
// missing one, which another controller or firmware reports under other identifiers.
func reserveDataOf(missing api.NodeDisk, all []Attached) {
	for i, d := range all {
		// A former member of the pool still has the pool's label, but also has a record.
		mayBeMember := missing.Member && d.Record.ID == "" && HoldsPool(d.Disk)
		isMember := mayBeMember && (SameDrive(missing.Disk, d.Disk) || sharesPoolWithMember(d, all))
		if !d.InService() && (isMember || holdsFilesystemOf(d.Disk, missing)) {
			all[i].Reserved = "it holds this node's data, and may be the missing disk " + missing.Title() + " under another identity; " +
				"restore the controller or firmware that it had, or expunge that disk if its data is no longer needed"
		}
	}
}

// sharesPoolWithMember reports whether d holds part of the same pool as one of the node's pool members.
func sharesPoolWithMember(d Attached, all []Attached) bool {
	isOnDisk := func(c api.Content) bool {
		return isPool(c) && slices.ContainsFunc(d.Contents, func(own api.Content) bool { return own.GUID == c.GUID })
	}
	return slices.ContainsFunc(all, func(other Attached) bool {
		return other.InService() && other.Record.Member && slices.ContainsFunc(other.Contents, isOnDisk)
	})
}

// holdsFilesystemOf reports whether d holds what the agent created on the adopted disk r. The disk's ID is the
// UUID of its file system, and ends the label of its encrypted volume.
func holdsFilesystemOf(d api.Disk, r api.NodeDisk) bool {
	return slices.ContainsFunc(d.Contents, func(c api.Content) bool {
		return c.GUID == r.ID || c.Kind == "luks" && strings.HasSuffix(c.Name, ":"+r.ID)
	})
}

// SameDrive reports whether two disks have the same vendor, model and real serial number.
func SameDrive(a, b api.Disk) bool {
	return a.RealSerial() != "" && serialIdentity(a) == serialIdentity(b)
}

// indexBySerial returns the index of an adopted disk that no longer reports its identity, or -1.
func indexBySerial(all []Attached, r api.NodeDisk) int {
	adopted := r.Disk
	if i := slices.IndexFunc(all, func(d Attached) bool { return d.isRemnantOf(adopted) }); i >= 0 {
		return i
	}
	// A new kernel or firmware can hide or reveal a drive's WWN. The namespaces of an NVMe drive share
	// its serial number, so the disk must be the only one that has it.
	onDrive := func(d Attached) bool { return SameDrive(adopted, d.Disk) }
	i := slices.IndexFunc(all, onDrive)
	if i < 0 || slices.ContainsFunc(all[i+1:], onDrive) {
		return -1
	}
	d := all[i]
	// A different WWN means another disk, unless the disk has the adopted one's file system.
	hasOtherWWN := d.RealWWN() != "" && adopted.RealWWN() != ""
	contradicts := d.Size != adopted.Size || hasOtherWWN && !holdsFilesystemOf(d.Disk, r)
	// A pool reports its members under their present identities, so a member needs a record of that identity.
	if contradicts || d.Record.State == api.DiskInService || HoldsPool(d.Disk) {
		return -1
	}
	return i
}

// isRemnantOf reports whether d is the given adopted disk, which has failed and no longer reports a WWN.
// An NVMe drive that loses its namespace has neither a capacity nor a WWN, and can be recognized only by
// its serial number.
func (d Attached) isRemnantOf(adopted api.Disk) bool {
	if d.Unusable == "" || d.RealWWN() != "" || d.Record.State == api.DiskInService {
		return false
	}
	return SameDrive(d.Disk, adopted)
}

// assignIdentity gives the identity of a record to the disk that matches it. If several disks match,
// each gets a Problem, so that none of them is used.
func assignIdentity(r api.NodeDisk, matches []*Attached) {
	if len(matches) == 1 {
		d := matches[0]
		d.Disk = d.WithIdentity(r.Disk.Identity())
		d.Problem = d.Unusable // the match is unique, so clear any problem with the disk's identity
		return
	}
	var group []api.Disk
	for _, d := range matches {
		group = append(group, d.Disk)
	}
	for _, d := range matches {
		d.sharesRecord = true
		d.Problem = cmp.Or(d.Problem, ambiguity(d.Disk, group, "the identity of disk "+r.Title()))
	}
}

// HoldsPool reports whether a disk holds part of a pool with muster's pool name.
func HoldsPool(d api.Disk) bool { return slices.ContainsFunc(d.Contents, isPool) }

func isPool(c api.Content) bool {
	return c.Name == api.PoolName && (c.Kind == ContentPool || c.Kind == ContentBtrfs)
}
