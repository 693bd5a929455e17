// Package mdraid reads the state of Linux software RAID (MD) arrays from sysfs, and their superblocks
// from disks. It also creates the mirror of a cloud image. The attributes are described in the kernel's
// Documentation/admin-guide/md.rst.
package mdraid

import (
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"

	"muster.internal/internal/host/hardware"
)

// An Array is an MD array that the kernel knows.
type Array struct {
	Device   string // the kernel's name, such as md127
	UUID     string // with dashes, as blkid prints it; empty before Linux 5.9
	Level    string // such as raid1; empty while the array is inactive
	Metadata string // the version of the superblocks, such as 1.0
	State    string // such as clean, active, read-auto or inactive
	// Slots is the number of members that the array has when it is complete. Degraded is the number of
	// slots that lack a member with all the data.
	Slots, Degraded int
	// MemberSize is the number of bytes that the array uses on each member. It is also a mirror's size.
	MemberSize int64
	Members    []Member // ordered by Device
	Sync       Sync
}

// A Member is a block device that is attached to an array.
type Member struct {
	Device string // the kernel's name, such as sda; empty if the device has been unplugged
	// Entry is the member's directory in the array's directory, such as dev-sda.
	Entry string
	Slot  int // the position in the array, or NoSlot
	// InSync is true if the member has all the data. Faulty is true if the kernel has stopped using the
	// member. A member that is neither is being rebuilt if it has a slot, and otherwise is a spare.
	InSync, Faulty bool
	// Replacement is true while the member is rebuilt to take the slot of another that is still in use.
	Replacement bool
	// WantsReplacement is true if the kernel replaces the member as soon as there is a spare.
	WantsReplacement bool
	ReadErrors       int64 // that the kernel has corrected from another member
	// WriteMostly is true if the array reads from the member only when no other has the data.
	WriteMostly bool
	BadBlocks   []Extent // where the member has no valid data
}

// An Extent is a range of sectors of 512 bytes.
type Extent struct{ Start, Length int64 }

// Overlaps reports whether the two ranges have a sector in common.
func (e Extent) Overlaps(o Extent) bool {
	return e.Start < o.Start+o.Length && o.Start < e.Start+e.Length
}

// IsActive reports whether the array writes to the member, which may still be receiving its data.
func (m *Member) IsActive() bool { return m.Device != "" && m.Slot != NoSlot && !m.Faulty }

// NoSlot is the Slot of a spare, and of a faulty member that the kernel has taken out of its slot.
const NoSlot = -1

// An Action is a pass of the kernel over all data of an array.
type Action string

const (
	Idle    Action = "idle"
	Frozen  Action = "frozen"  // no pass runs, and none may start
	Resync  Action = "resync"  // makes the members equal, after the array's creation or a power cut
	Recover Action = "recover" // copies the data to a new member
	Check   Action = "check"   // reads and compares the members, and rewrites only unreadable blocks
	Repair  Action = "repair"  // like Check, but also overwrites differences with the first member's data
)

// Sync describes an array's running pass, and the result of its last one.
type Sync struct {
	Action Action // empty for an array without redundancy
	// Done and Total are the progress in bytes. Both are 0 unless the pass is under way.
	Done, Total int64
	// MismatchedBytes is how much data differed between the members in the running or last pass. The
	// kernel counts in units of up to 64 KiB.
	MismatchedBytes int64
}

// Percent returns the progress of the running pass, rounded down.
func (s Sync) Percent() int {
	if s.Total == 0 {
		return 0
	}
	return int(100 * s.Done / s.Total)
}

// IsMirror reports whether the array is a running RAID1.
func (a *Array) IsMirror() bool { return a.Level == "raid1" && a.State != "inactive" }

// Member returns the member with the kernel's name device, or nil.
func (a *Array) Member(device string) *Member {
	i := slices.IndexFunc(a.Members, func(m Member) bool { return device != "" && m.Device == device })
	if i < 0 {
		return nil
	}
	return &a.Members[i]
}

// Dir returns the directory of the array's attributes, relative to /sys.
func (a *Array) Dir() string { return path.Join("block", a.Device, "md") }

const sectorSize = 512 // sysfs counts in these units, whatever the disk's own sector size is

// Root returns the array that holds the root file system, or nil if the root is on no array. sys and proc
// are /sys and /proc.
func Root(sys, proc fs.FS) (*Array, error) {
	device, err := hardware.RootArray(sys, proc)
	if err != nil {
		return nil, err
	}
	if device == "" {
		return nil, nil
	}
	return Read(sys, device)
}

// Read returns the array with the kernel's name device, such as md127. The error wraps fs.ErrNotExist if
// there is no such array.
func Read(sys fs.FS, device string) (*Array, error) {
	a := &Array{Device: device}
	entries, err := fs.ReadDir(sys, a.Dir())
	if err != nil {
		return nil, fmt.Errorf("reading the array %s: %w", device, err)
	}
	dir := attributes{sys, a.Dir()}
	a.UUID = dir.text("uuid")
	a.Level = dir.text("level")
	a.Metadata = dir.text("metadata_version")
	a.State = dir.text("array_state")
	a.Slots = int(dir.number("raid_disks"))
	a.Degraded = int(dir.number("degraded"))
	a.MemberSize = dir.number("component_size") << 10
	a.Sync = readSync(dir)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), "dev-") {
			a.Members = append(a.Members, readMember(attributes{sys, path.Join(a.Dir(), e.Name())}))
		}
	}
	return a, nil
}

func readSync(dir attributes) Sync {
	s := Sync{
		Action:          Action(dir.text("sync_action")),
		MismatchedBytes: dir.number("mismatch_cnt") * sectorSize,
	}
	// The attribute holds "none" or "delayed" unless a pass is under way.
	var done, total int64
	if _, err := fmt.Sscanf(dir.text("sync_completed"), "%d / %d", &done, &total); err == nil {
		s.Done, s.Total = done*sectorSize, total*sectorSize
	}
	return s
}

func readMember(dir attributes) Member {
	flags := strings.Split(dir.text("state"), ",")
	m := Member{
		Entry:            path.Base(dir.path),
		Slot:             NoSlot,
		Faulty:           slices.Contains(flags, "faulty"),
		Replacement:      slices.Contains(flags, "replacement"),
		WantsReplacement: slices.Contains(flags, "want_replacement"),
		ReadErrors:       dir.number("errors"),
		WriteMostly:      slices.Contains(flags, "write_mostly"),
	}
	for line := range strings.Lines(dir.text("bad_blocks")) {
		var e Extent
		if _, err := fmt.Sscan(line, &e.Start, &e.Length); err == nil {
			m.BadBlocks = append(m.BadBlocks, e)
		}
	}
	m.InSync = slices.Contains(flags, "in_sync") && !m.Faulty
	if slot, err := strconv.Atoi(dir.text("slot")); err == nil {
		m.Slot = slot
	}
	// The entry outlives an unplugged disk, and its link to the block device then dangles.
	if dir.text("block/dev") != "" {
		m.Device = strings.TrimPrefix(m.Entry, "dev-")
	}
	return m
}

// attributes is a directory of sysfs.
type attributes struct {
	sys  fs.FS
	path string
}

// text returns an attribute, or "" if it is missing, as many are for an inactive array.
func (a attributes) text(name string) string {
	b, _ := fs.ReadFile(a.sys, path.Join(a.path, name))
	return strings.TrimSpace(string(b))
}

// number returns the number with which an attribute begins, or 0.
func (a attributes) number(name string) int64 {
	first, _, _ := strings.Cut(a.text(name), " ")
	n, _ := strconv.ParseInt(first, 10, 64)
	return n
}
