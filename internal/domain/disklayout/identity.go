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

// Mismatch compares a planned disk with the one found, by identity, size and contents.
// It returns a description of the difference, or "".
func Mismatch(planned, found api.Disk) string {
	switch {
	case !planned.Matches(found):
		return fmt.Sprintf("it is %s, not %s", found.Describe(), planned.Describe())
	case planned.Size != found.Size:
		return fmt.Sprintf("it has %d bytes, not %d", found.Size, planned.Size)
	case len(found.AllPaths()) > len(planned.AllPaths()): // the new path could be another disk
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
	if all = slices.Compact(all); len(all) == 0 {
		return "nothing"
	}
	return strings.Join(all, ", ")
}

// An Identified is an attached disk with all its paths and the identity to record it
// under.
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
	byIdentifiers, byWWN, bySerial := map[string][]api.Disk{}, map[string][]api.Disk{}, map[string][]api.Disk{}
	for i := range sorted {
		sorted[i].KnownAs = "" // only the control plane assigns identities
		d := sorted[i]
		if d.Unusable != "" { // it cannot be mistaken for another, because nothing can be written to it
			continue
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
	var all []Identified
	merged := map[string]bool{}
	for _, d := range sorted {
		key := identifiers(d)
		same, wwn, serial := byIdentifiers[key], d.RealWWN(), d.RealSerial()
		k := Identified{Disk: d}
		switch {
		case d.Unusable != "":
			k.Problem = d.Unusable
		case merged[key]:
			continue
		case wwn == "" && serial == "":
			k.Problem = "it cannot be identified reliably: it has no WWN or serial number"
			if d.WWN != "" || d.Serial != "" {
				k.Problem += ", only a placeholder that other disks report too"
			}
			k.Problem += serialNumberAdvice(d)
		case wwn == "" && len(bySerial[serialIdentity(d)]) > 1:
			k.Problem = ambiguity(d, bySerial[serialIdentity(d)], "the same serial number, and it has no WWN")
		case serial == "" && len(byWWN[wwn]) > 1:
			k.Problem = ambiguity(d, byWWN[wwn], "the same WWN, and it has no serial number")
		case disagreements[key] != "":
			k.Problem = ambiguity(d, same, "the same WWN and serial number, but a different "+disagreements[key])
		default:
			if len(byWWN[wwn]) > len(same) {
				k.Disk = d.WithIdentity(d.PreciseIdentity())
			}
			if len(same) > 1 {
				k.Paths, k.Contents = union(same)
			}
			merged[key] = true
		}
		all = append(all, k)
	}
	return all
}

// serialNumberAdvice says how to give a virtual disk an identifier, as the end of a
// Problem. Hypervisors set none by default. It returns "" for other disks.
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
	case a.Size != b.Size || a.NVMeController() != "" && a.NVMeController() == b.NVMeController():
		return false
	case a.RealWWN() == "" || b.RealWWN() == "":
		return a.RealSerial() != "" && a.RealSerial() == b.RealSerial()
	}
	return a.RealWWN() == b.RealWWN() && (a.RealSerial() == "" || b.RealSerial() == "" || a.RealSerial() == b.RealSerial())
}

// serialIdentity returns the identity that d would have without a WWN.
func serialIdentity(d api.Disk) string {
	return api.Disk{Vendor: d.Vendor, Model: d.Model, Serial: d.Serial}.Identity()
}

// disagreement names the evidence that devices are not paths to one disk, or returns "".
func disagreement(devices []api.Disk) string {
	first, controllers := devices[0], map[string]bool{}
	if len(devices) == 1 {
		return ""
	}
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

// ambiguity describes the other members of a group that includes d.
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

// listFirstPaths names the first few of total disks.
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

// UniqueNames returns, for each disk, the most durable name that no other disk has.
func UniqueNames(disks []Identified) []string {
	serials, wwns := map[string]int{}, map[string]int{}
	for _, d := range disks {
		serials[d.RealSerial()]++
		wwns[d.RealWWN()]++
	}
	names := make([]string, len(disks))
	for i, d := range disks {
		switch serial, wwn := d.RealSerial(), d.RealWWN(); {
		case serial != "" && serials[serial] == 1 && !strings.ContainsAny(serial, `,"`): // these separate names on the command line
			names[i] = strings.TrimSpace(d.Serial)
		case wwn != "" && wwns[wwn] == 1:
			names[i] = d.WWN
		default:
			names[i] = d.Path
		}
	}
	return names
}

// union returns all paths of the devices, and the contents of the first with those that the others add.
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
