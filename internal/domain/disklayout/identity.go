package disklayout

import (
	"cmp"
	"fmt"
	"path"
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

// Mismatch compares a disk as a plan recorded it with the disk that is attached now, by identity, size,
// number of device paths and contents. It describes the first difference, or returns "" if there is none.
func Mismatch(planned, found api.Disk) string {
	switch {
	case !planned.Matches(found):
		return fmt.Sprintf("it is %s, not %s", found.Describe(), planned.Describe())
	case planned.Size != found.Size:
		return fmt.Sprintf("it has %d bytes, not %d", found.Size, planned.Size)
	case len(found.AllPaths()) > len(planned.AllPaths()): // the extra path could be another disk with the same identifiers
		return "it is now at " + strings.Join(found.Paths, " and ")
	case describeContents(planned) != describeContents(found):
		return fmt.Sprintf("it now contains %s, not %s", describeContents(found), describeContents(planned))
	}
	return ""
}

// SameDevice reports whether two listings show one disk at the same path and with the same size.
func SameDevice(a, b api.Disk) bool {
	return a.Path == b.Path && a.Size == b.Size && a.PreciseIdentity() == b.PreciseIdentity()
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
	all = slices.Compact(all)
	if len(all) == 0 {
		return "nothing"
	}
	return strings.Join(all, ", ")
}

// An Identified is one physical disk, as Identify finds it. It lists all the device paths that lead to
// the disk, and its Identity is the one under which the disk is to be recorded.
type Identified struct {
	api.Disk
	// Problem is the reason why the disk is unusable or cannot be told from others, or "". Such
	// a disk must not be written to.
	Problem string
}

// Identify turns the block devices of one machine into disks, ordered by path. It merges
// devices only if their WWN, serial number, model, size and contents all agree. Disks that
// share a WWN but not a serial number are identified by both.
func Identify(devices []api.Disk) []Identified {
	sorted := slices.Clone(devices)
	slices.SortStableFunc(sorted, func(a, b api.Disk) int { return comparePaths(a.Path, b.Path) })

	// Index the devices by their identifiers.
	byIdentifiers := map[string][]api.Disk{}
	byWWN := map[string][]api.Disk{}
	bySerial := map[string][]api.Disk{}
	for i := range sorted {
		sorted[i].KnownAs = "" // only the control plane assigns identities
		d := sorted[i]
		if d.Unusable != "" {
			continue // nothing can be written to this device, so it makes no other device ambiguous
		}
		byIdentifiers[identifiers(d)] = append(byIdentifiers[identifiers(d)], d)
		byWWN[d.RealWWN()] = append(byWWN[d.RealWWN()], d)
		bySerial[serialIdentity(d)] = append(bySerial[serialIdentity(d)], d)
	}
	// A node may report a thousand devices with the same identifiers, so each group is examined only once.
	disagreements := map[string]string{}
	for key, same := range byIdentifiers {
		disagreements[key] = disagreement(same)
	}

	// Merge the paths of each disk, or record why a device cannot be identified.
	var all []Identified
	merged := map[string]bool{}
	for _, d := range sorted {
		key := identifiers(d)
		same := byIdentifiers[key]
		wwn, serial := d.RealWWN(), d.RealSerial()
		disk := Identified{Disk: d}
		switch {
		case d.Unusable != "":
			disk.Problem = d.Unusable
		case merged[key]:
			continue // this is another path to a disk that is already listed
		case wwn == "" && serial == "":
			disk.Problem = "it cannot be identified reliably: it has no WWN or serial number"
			if d.WWN != "" || d.Serial != "" {
				disk.Problem += ", only a placeholder that other disks report too"
			}
			disk.Problem += serialNumberAdvice(d)
		case wwn == "" && len(bySerial[serialIdentity(d)]) > 1:
			disk.Problem = ambiguity(d, bySerial[serialIdentity(d)], "the same serial number, and it has no WWN")
		case serial == "" && len(byWWN[wwn]) > 1:
			disk.Problem = ambiguity(d, byWWN[wwn], "the same WWN, and it has no serial number")
		case disagreements[key] != "":
			disk.Problem = ambiguity(d, same, "the same WWN and serial number, but a different "+disagreements[key])
		default:
			if len(byWWN[wwn]) > len(same) { // the WWN alone does not identify the disk
				disk.Disk = d.WithIdentity(d.PreciseIdentity())
			}
			if len(same) > 1 {
				disk.Paths, disk.Contents = union(same)
			}
			merged[key] = true
		}
		all = append(all, disk)
	}
	return all
}

// serialNumberAdvice returns a sentence to append to a Problem, which says how to give a virtual disk
// a serial number. Hypervisors set none by default. The result is "" for other disks.
func serialNumberAdvice(d api.Disk) string {
	switch label := strings.ToLower(d.Vendor + " " + d.Model); {
	case d.Transport == "virtio" || strings.Contains(label, "qemu"):
		return ". Give each virtual disk a unique serial number (Proxmox and QEMU: add serial=NAME to the disk's options; " +
			"libvirt: add <serial>NAME</serial> to its <disk>), then power the VM off and on"
	case strings.Contains(label, "vmware"):
		return ". Power the VM off, set disk.EnableUUID to TRUE in its advanced settings, and attach the disk by SCSI"
	}
	return ""
}

// identifiers returns a key that is equal for devices that may be paths to one disk.
func identifiers(d api.Disk) string {
	if wwn := d.RealWWN(); wwn != "" {
		return wwn + " " + d.RealSerial()
	}
	return serialIdentity(d)
}

// mayBeSameDisk reports whether a and b share an identifier, and nothing shows that they
// are different disks.
func mayBeSameDisk(a, b api.Disk) bool {
	switch {
	case a.Size != b.Size:
		return false
	case a.NVMeController() != "" && a.NVMeController() == b.NVMeController():
		return false // they are two namespaces of one controller
	case a.RealWWN() == "" || b.RealWWN() == "":
		return a.RealSerial() != "" && a.RealSerial() == b.RealSerial()
	case a.RealWWN() != b.RealWWN():
		return false
	}
	return a.RealSerial() == "" || b.RealSerial() == "" || a.RealSerial() == b.RealSerial()
}

// serialIdentity returns the identity that d would have without a WWN.
func serialIdentity(d api.Disk) string {
	return api.Disk{Vendor: d.Vendor, Model: d.Model, Serial: d.Serial}.Identity()
}

// disagreement names a property, such as "size", which shows that the devices are not all paths to one
// disk. It returns "" if they may be.
func disagreement(devices []api.Disk) string {
	if len(devices) == 1 {
		return ""
	}
	first := devices[0]
	controllers := map[string]bool{}
	contents := describeContents(AtRest(first))
	for _, d := range devices {
		controller := d.NVMeController()
		switch {
		case serialIdentity(d) != serialIdentity(first):
			return "model"
		case d.Size != first.Size:
			return "size"
		case describeContents(AtRest(d)) != contents:
			return "content"
		case controller != "" && controllers[controller]:
			return "namespace"
		}
		controllers[controller] = true
	}
	return ""
}

// ambiguity returns the Problem of a disk d that cannot be told apart from the other disks in group.
// The group includes d. The argument evidence says what the disks have in common, such as "the same WWN".
func ambiguity(d api.Disk, group []api.Disk, evidence string) string {
	others := slices.Clone(group[:min(len(group), maxListedPaths+1)])
	if i := slices.IndexFunc(others, func(o api.Disk) bool { return o.Path == d.Path }); i >= 0 {
		others = slices.Delete(others, i, i+1)
	}
	return fmt.Sprintf("it cannot be told apart from %s: they report %s", listFirstPaths(others, len(group)-1), evidence)
}

// maxListedPaths keeps a message short on a machine with hundreds of disks.
const maxListedPaths = 4

func listPaths(disks []api.Disk) string { return listFirstPaths(disks, len(disks)) }

// listFirstPaths returns a text such as "/dev/sda, /dev/sdb, /dev/sdc, /dev/sdd and 3 more" for a list
// of disks. The argument total is the list's length. The slice needs to hold only its first
// maxListedPaths disks.
func listFirstPaths(first []api.Disk, total int) string {
	var paths []string
	for _, d := range first[:min(len(first), maxListedPaths)] {
		paths = append(paths, d.Path)
	}
	if total > maxListedPaths {
		return fmt.Sprintf("%s and %d more", strings.Join(paths, ", "), total-maxListedPaths)
	}
	return strings.Join(paths, ", ")
}

// HasName reports whether name is the disk's serial number, WWN, identity, path or device
// name. Other disks may have the same name.
func (d Identified) HasName(name string) bool {
	name = strings.TrimSpace(name)
	names := []string{strings.TrimSpace(d.Serial), d.Identity()}
	for _, p := range d.AllPaths() {
		names = append(names, p, path.Base(p))
	}
	if wwn := api.BareWWN(name); wwn != "" && wwn == api.BareWWN(d.WWN) {
		return true
	}
	return name != "" && slices.ContainsFunc(names, func(s string) bool { return strings.EqualFold(s, name) })
}

// UniqueNames returns, for each disk, a name that no other disk has: its serial number if possible, or
// else its WWN, or else its device path.
func UniqueNames(disks []Identified) []string {
	serials, wwns := map[string]int{}, map[string]int{}
	for _, d := range disks {
		serials[d.RealSerial()]++
		wwns[d.RealWWN()]++
	}
	names := make([]string, len(disks))
	for i, d := range disks {
		switch serial, wwn := d.RealSerial(), d.RealWWN(); {
		// A name with a comma or a quote could not be given in a list on the command line.
		case serial != "" && serials[serial] == 1 && !strings.ContainsAny(serial, `,"`):
			names[i] = strings.TrimSpace(d.Serial)
		case wwn != "" && wwns[wwn] == 1:
			names[i] = d.WWN
		default:
			names[i] = d.Path
		}
	}
	return names
}

// union merges devices that are paths to one disk. It returns all their paths, and the contents of the
// first device followed by any further contents that the other devices report.
func union(devices []api.Disk) (paths []string, contents []api.Content) {
	seen := map[api.Content]bool{}
	for i, d := range devices {
		paths = append(paths, d.AllPaths()...)
		for _, c := range d.Contents {
			if i == 0 || !seen[c] {
				contents = append(contents, c)
			}
			seen[c] = true
		}
	}
	return paths, contents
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
