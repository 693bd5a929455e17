package disklayout

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// Kinds of disk content that need special handling.
const (
	ContentPool    = "zpool"
	ContentBtrfs   = "btrfs"
	ContentMounted = "mounted"    // Name is the mount point
	ContentInUse   = "in_use"     // Name is the user: another block device, or swap
	ContentHidden  = "unreadable" // Name is the error
)

// Mismatch compares a planned disk with the one found, by identity, size and contents.
// It returns a description of the difference, or "".
func Mismatch(planned, found api.Disk) string {
	switch {
	case planned.Identity() == "" || planned.Identity() != found.Identity():
		return fmt.Sprintf("it is %s, not %s", found.Describe(), planned.Describe())
	case planned.Size != found.Size:
		return fmt.Sprintf("it has %d bytes, not %d", found.Size, planned.Size)
	case describeContents(planned) != describeContents(found):
		return fmt.Sprintf("it now contains %s, not %s", describeContents(found), describeContents(planned))
	}
	return ""
}

// DescribeContent returns a description of something found on a disk.
func DescribeContent(c api.Content) string {
	s := c.Kind
	if c.Name != "" {
		s += fmt.Sprintf(" '%s'", c.Name)
	}
	if c.GUID != "" {
		s += " (guid " + c.GUID + ")"
	}
	return s
}

func describeContents(d api.Disk) string {
	var all []string
	for _, c := range d.Contents {
		s := DescribeContent(c)
		if c.Stamp != "" {
			s += " of machine " + c.Stamp
		}
		all = append(all, s)
	}
	slices.Sort(all)
	if all = slices.Compact(all); len(all) == 0 {
		return "nothing"
	}
	return strings.Join(all, ", ")
}

// Distinct merges multiple paths to the same disk. It returns the disks that cannot be
// reliably identified separately, each with a reason.
func Distinct(disks []api.Disk) (usable []api.Disk, unused []api.UnusedDisk) {
	sorted := slices.Clone(disks)
	slices.SortStableFunc(sorted, func(a, b api.Disk) int { return comparePaths(a.Path, b.Path) })
	at := map[string]int{}
	differs := map[string]string{}
	for _, d := range sorted {
		id := d.Identity()
		i, known := at[id]
		switch {
		case id == "":
			unused = append(unused, api.UnusedDisk{Disk: d, Reason: "cannot be identified reliably: no WWN, EUI, NGUID or serial number"})
		case !known:
			at[id] = len(usable)
			usable = append(usable, d)
		default:
			first := &usable[i]
			if d.Size != first.Size {
				differs[id] = fmt.Sprintf("%s and %s report the same identity (%s), but differ in size", first.Path, d.Path, d.Describe())
			}
			if len(first.Paths) == 0 {
				first.Paths = []string{first.Path}
			}
			first.Paths = append(slices.Clone(first.Paths), d.Path)
			first.Contents = union(first.Contents, d.Contents)
		}
	}
	usable = slices.DeleteFunc(usable, func(d api.Disk) bool {
		reason, bad := differs[d.Identity()]
		if bad {
			unused = append(unused, api.UnusedDisk{Disk: d, Reason: reason})
		}
		return bad
	})
	return usable, unused
}

func union(a, b []api.Content) []api.Content {
	all := slices.Clone(a)
	for _, c := range b {
		if !slices.Contains(all, c) {
			all = append(all, c)
		}
	}
	return all
}

// comparePaths orders device paths as the kernel numbers them: /dev/sdb before
// /dev/sdaa.
func comparePaths(a, b string) int {
	return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b))
}

// AtRest returns d without its transient contents: mounts and other current users.
func AtRest(d api.Disk) api.Disk {
	var kept []api.Content
	for _, c := range d.Contents {
		if c.Kind != ContentMounted && c.Kind != ContentInUse {
			kept = append(kept, c)
		}
	}
	d.Contents = kept
	return d
}
