package disklayout

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
)

// ZonedReason is why a host-managed zoned drive is not used.
const ZonedReason = "it is a host-managed zoned drive, which accepts only sequential writes"

// chooseCandidates is like usableDisks, but returns an error if a candidate belongs to a pool that muster
// did not create.
func chooseCandidates(
	disks []Identified, q api.SetupRequest, reserved []api.UnusedDisk,
) (candidates []api.Disk, unused []api.UnusedDisk, err error) {
	if candidates, unused, err = usableDisks(disks, q, reserved); err != nil {
		return nil, nil, err
	}
	for _, d := range candidates {
		if err := checkForeign(d); err != nil {
			return nil, nil, err
		}
	}
	return candidates, unused, nil
}

// usableDisks returns the disks that a setup may use, and the other disks with the reason for leaving
// each out. reserved lists the disks that belong to other machines. It returns an error if the request
// selects a disk that cannot be used.
func usableDisks(
	disks []Identified, q api.SetupRequest, reserved []api.UnusedDisk,
) (candidates []api.Disk, unused []api.UnusedDisk, err error) {
	selected, err := resolveNames("disks", q.Disks, disks)
	if err != nil {
		return nil, nil, err
	}
	excluded, err := resolveNames("exclude", q.Exclude, disks)
	if err != nil {
		return nil, nil, err
	}
	protected := protectedDisks(disks, excluded)
	for _, d := range disks {
		reason := cmp.Or(reservation(d.Disk, reserved), d.Problem, unusableReason(d.Disk), protectedPathReason(d.Disk, protected))
		switch {
		case selected[d.Path] && excluded[d.Path]:
			return nil, nil, api.Invalid("disks", "disk %s is both selected and excluded", describe(d.Disk))
		case selected[d.Path] && reason != "":
			return nil, nil, api.Invalid("disks", "cannot use disk %s: %s", describe(d.Disk), reason)
		case reason != "":
		case excluded[d.Path]:
			reason = "excluded"
		case len(selected) > 0 && !selected[d.Path]:
			reason = "not selected"
		case d.Remote && !selected[d.Path]:
			reason = "it is on a storage network, where other machines may use it; to use it, select it (--disks)"
		case d.USB && !selected[d.Path]:
			reason = "it is attached by USB; to use it, select it (--disks)"
		}
		if reason != "" {
			unused = append(unused, api.UnusedDisk{Disk: d.Disk, Reason: reason})
		} else {
			candidates = append(candidates, d.Disk)
		}
	}

	// The layout rules would mistake a slow eMMC or SD card for an SSD, and use it as the ZFS log
	// device of faster disks.
	isMMC := func(d api.Disk) bool { return d.Transport == "MMC" }
	if others := slices.DeleteFunc(slices.Clone(candidates), isMMC); len(others) > 0 && len(selected) == 0 {
		for _, d := range candidates {
			if isMMC(d) {
				const reason = "eMMC and SD cards are used only if selected, or if there is no other disk"
				unused = append(unused, api.UnusedDisk{Disk: d, Reason: reason})
			}
		}
		candidates = others
	}
	return candidates, unused, nil
}

// protectedDisks returns the block devices that cannot be identified reliably, and that are also excluded
// by the operator or in use. A setup never uses such a device. But with multipath, the same physical
// disk may appear again as a device with complete identifiers, which the setup must then avoid too.
func protectedDisks(disks []Identified, excluded map[string]bool) []Identified {
	return slices.DeleteFunc(slices.Clone(disks), func(d Identified) bool {
		isInUse := len(AtRest(d.Disk).Contents) != len(d.Contents) // AtRest drops mounts and other current users
		return d.Problem == "" || (!excluded[d.Path] && !isInUse)
	})
}

// protectedPathReason returns why d must not be used if it may be the same physical disk as one of the
// given devices, which come from protectedDisks. Otherwise it returns "".
func protectedPathReason(d api.Disk, protected []Identified) string {
	for _, p := range protected {
		if mayBeSameDisk(d, p.Disk) {
			return "it may be the same disk as " + p.Path + ", which is excluded or in use"
		}
	}
	return ""
}

// resolveNames returns the paths of the disks that an operator named. Each name must match
// exactly one disk.
func resolveNames(field string, names []string, disks []Identified) (map[string]bool, error) {
	paths := map[string]bool{}
	for _, name := range names {
		found := slices.DeleteFunc(slices.Clone(disks), func(d Identified) bool { return !d.HasName(name) })
		switch len(found) {
		case 0:
			return nil, api.Invalid(field, "the machine has no disk with the serial number, WWN or path %.80q", name)
		case 1:
			paths[found[0].Path] = true
		default:
			return nil, api.Invalid(field, "%.80q matches %d disks; name them as %s",
				name, len(found), strings.Join(namesAmong(found, disks), ", "))
		}
	}
	return paths, nil
}

// namesAmong returns a name for each disk in the first list. Each name is unique within the second
// list, which holds all of the machine's disks.
func namesAmong(some, all []Identified) (names []string) {
	for i, name := range UniqueNames(all) {
		if slices.ContainsFunc(some, func(d Identified) bool { return d.Path == all[i].Path }) {
			names = append(names, name)
		}
	}
	return names
}

// reservation returns the reason recorded for d in the list of disks that belong to other machines, or
// "" if d is not in that list.
func reservation(d api.Disk, reserved []api.UnusedDisk) string {
	for _, r := range reserved {
		if slices.Contains(d.AllPaths(), r.Path) {
			return r.Reason
		}
	}
	return ""
}

// unusableReason returns why no pool can use a disk, or "".
func unusableReason(d api.Disk) string {
	for _, c := range d.Contents {
		switch c.Kind {
		case ContentMounted:
			return "mounted at " + c.Name
		case ContentInUse:
			return "in use by " + c.Name
		case ContentHidden:
			return "contents cannot be read: " + c.Name
		}
	}
	switch {
	case d.Failing != "":
		return "failing: " + d.Failing
	case d.Zoned:
		return ZonedReason
	case d.Removable:
		return "removable"
	case roundedGB(d.Size) == 0:
		return tooSmall(d.Size)
	}
	return ""
}
