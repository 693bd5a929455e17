package inventory

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/display"
)

// HardwareOf converts the facts that a machine reported at enrollment to the form used
// in inventory collections (hardware snapshots).
func HardwareOf(f Facts) api.Hardware {
	h := api.Hardware{
		Vendor: f.Manufacturer, Product: f.Product, Serial: f.Serial, MemoryMiB: f.MemoryMiB,
		Foreign: f.Foreign, ForeignScanned: f.Foreign != nil,
	}
	if f.CPUs > 0 {
		h.CPUs = []api.CPU{{Threads: f.CPUs}}
	}
	for _, mac := range f.MACs {
		h.NICs = append(h.NICs, api.NIC{MAC: mac, Tags: f.Tags[mac]})
	}
	for _, d := range f.Disks {
		d.Contents = nil // the disk was not inspected
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: d})
	}
	f.Revisions.addTo(&h)
	return h
}

// DiffHardware returns the parts that were removed, added, moved or changed from a to
// b.
func DiffHardware(a, b api.Hardware) []api.HardwareChange {
	d := differ{all: []api.HardwareChange{}}
	d.compareField("machine", "the machine", "vendor", a.Vendor, b.Vendor)
	d.compareField("machine", "the machine", "product", a.Product, b.Product)
	d.compareField("machine", "the machine", "serial", a.Serial, b.Serial)
	d.compareField("bios", "the firmware", "version", a.BIOS.Version, b.BIOS.Version)
	// An empty value means that the agent did not read it. If a newer agent begins to report the
	// value, the hardware has not changed.
	if a.BIOS.SecureBoot != "" && b.BIOS.SecureBoot != "" {
		d.compareField("bios", "the firmware", "Secure Boot", string(a.BIOS.SecureBoot), string(b.BIOS.SecureBoot))
	}
	if a.BMCFirmware != "" && b.BMCFirmware != "" {
		d.compareField("machine", "the BMC", "firmware", a.BMCFirmware, b.BMCFirmware)
	}
	d.compareField("memory", "the memory", "size", formatMiB(a.MemoryMiB), formatMiB(b.MemoryMiB))
	diffParts(&d, a.CPUs, b.CPUs, cpuPart)
	diffParts(&d, a.DIMMs, b.DIMMs, dimmPart)
	diffParts(&d, a.NICs, b.NICs, nicPart)
	if len(a.PCI) > 0 && len(b.PCI) > 0 { // otherwise the bus was not read
		diffParts(&d, a.PCI, b.PCI, pciPart)
	}
	diffParts(&d, a.Disks, b.Disks, diskPart)
	if a.ForeignScanned && b.ForeignScanned {
		diffParts(&d, a.Foreign, b.Foreign, foreignPart)
	}
	return d.all
}

// DiffCollections returns the differences between two hardware snapshots of a machine.
// If their sources differ, it compares only data that both sources report, so that a
// part seen by the boot image but not by the agent does not appear as removed.
func DiffCollections(from, to api.Collection) []api.HardwareChange {
	a, b := *from.Hardware, *to.Hardware
	if from.Source != to.Source {
		a, b = commonView(a, b, from.Source != api.SourceSysinfo && to.Source != api.SourceSysinfo)
	}
	return DiffHardware(a, b)
}

// commonView takes two descriptions of one machine from different sources, and returns them without
// the data that only one of them has. contentsScanned is true if both sources inspected disk contents.
func commonView(a, b api.Hardware, contentsScanned bool) (x, y api.Hardware) {
	x, y = a, b
	clearStringsIfUnknown(&x.Vendor, &y.Vendor)
	clearStringsIfUnknown(&x.Product, &y.Product)
	clearStringsIfUnknown(&x.Serial, &y.Serial)
	clearStringsIfUnknown(&x.BIOS.Version, &y.BIOS.Version)
	if x.MemoryMiB == 0 || y.MemoryMiB == 0 {
		x.MemoryMiB, y.MemoryMiB = 0, 0
	}
	isTotal := func(cs []api.CPU) bool {
		return slices.ContainsFunc(cs, func(c api.CPU) bool { return c.Socket == "" })
	}
	if isTotal(x.CPUs) || isTotal(y.CPUs) { // one source reports only a total for all processors
		x.CPUs, y.CPUs = sumCPUs(x.CPUs), sumCPUs(y.CPUs)
	}
	x.CPUs, y.CPUs = commonParts(x.CPUs, y.CPUs, cpuPart, func(p, q *api.CPU) {
		clearStringsIfUnknown(&p.Model, &q.Model)
		clearCountsIfUnknown(&p.Cores, &q.Cores)
		clearCountsIfUnknown(&p.Threads, &q.Threads)
	})
	x.DIMMs, y.DIMMs = commonParts(x.DIMMs, y.DIMMs, dimmPart, func(p, q *api.DIMM) {})
	x.NICs, y.NICs = commonParts(x.NICs, y.NICs, nicPart, func(p, q *api.NIC) {
		clearStringsIfUnknown(&p.Firmware, &q.Firmware)
		if len(p.Tags) == 0 || len(q.Tags) == 0 {
			p.Tags, q.Tags = nil, nil
		}
	})
	x.Disks, y.Disks = commonParts(x.Disks, y.Disks, diskPart, func(p, q *api.HardwareDisk) {
		clearStringsIfUnknown(&p.Firmware, &q.Firmware)
		clearStringsIfUnknown(&p.Serial, &q.Serial)
		clearCountsIfUnknown(&p.Size, &q.Size)
		clearStringsIfUnknown(&p.Slot, &q.Slot)
		if p.Slot == "" {
			// Without slots, disks would be compared by device path. That depends on the running OS, so a
			// disk could wrongly appear to have moved.
			p.Path, q.Path = "", ""
		}
		if !contentsScanned {
			p.Contents, q.Contents = nil, nil
		}
	})
	return x, y
}

// clearStringsIfUnknown and clearCountsIfUnknown clear both values if either is unset.
func clearStringsIfUnknown(a, b *string) {
	if *a == "" || *b == "" {
		*a, *b = "", ""
	}
}

func clearCountsIfUnknown(a, b *int64) {
	if *a == 0 || *b == 0 {
		*a, *b = 0, 0
	}
}

// commonParts returns copies of a and b, which list one kind of part as two sources see it. For each part
// that is in both lists, it calls clearUnknown to remove the values that only one source has. It returns
// nil, nil if either list is empty.
func commonParts[T any](a, b []T, partOf func(T) part, clearUnknown func(p, q *T)) (x, y []T) {
	if len(a) == 0 || len(b) == 0 {
		return nil, nil
	}
	x, y = slices.Clone(a), slices.Clone(b)
	unmatched := map[string][]int{} // indexes into x, by the part's ID
	for i := range x {
		id := partOf(x[i]).id()
		unmatched[id] = append(unmatched[id], i)
	}
	for i := range y {
		id := partOf(y[i]).id()
		if at := unmatched[id]; len(at) > 0 {
			unmatched[id] = at[1:]
			clearUnknown(&x[at[0]], &y[i])
		}
	}
	return x, y
}

// sumCPUs merges all processors into one entry with the total thread count.
func sumCPUs(cs []api.CPU) []api.CPU {
	var all api.CPU
	for _, c := range cs {
		all.Threads += c.Threads
	}
	if all.Threads == 0 {
		return nil
	}
	return []api.CPU{all}
}

type differ struct{ all []api.HardwareChange }

func (d *differ) compareField(part, name, field, from, to string) {
	if from != to {
		d.all = append(d.all, api.HardwareChange{Part: part, Change: "changed", Name: name, Field: field, From: from, To: to})
	}
}

// A part describes a processor, DIMM, PCI device, NIC, disk or unmanaged workload in the common form in
// which they are compared.
type part struct {
	kind string // the value of api.HardwareChange.Part
	// key identifies the part across hardware snapshots. If it is empty, the part is identified by its place.
	key      string
	place    string // the socket, slot or address, if the part has one
	name     string
	serial   string
	identity string      // the result of api.Disk.Identity; empty for other kinds of part
	fields   []partField // the values whose changes are reported; the same names for all parts of a kind
}

type partField struct{ name, value string }

// id returns the string that matches a part across hardware snapshots.
func (p part) id() string {
	if p.key != "" {
		return "known " + p.key
	}
	return "in " + p.place
}

// change returns the record that p was added, removed or moved.
func (p part) change(verb, fromPlace, toPlace string) api.HardwareChange {
	return api.HardwareChange{
		Part: p.kind, Change: verb, Name: p.name, Serial: p.serial, From: fromPlace, To: toPlace, Identity: p.identity,
	}
}

func cpuPart(c api.CPU) part {
	return part{
		kind:   "cpu",
		place:  c.Socket,
		name:   describePart(c.Model, "processor", c.Socket),
		fields: []partField{{"model", c.Model}, {"cores", formatCount(c.Cores)}, {"threads", formatCount(c.Threads)}},
	}
}

func dimmPart(d api.DIMM) part {
	size := formatMiB(d.SizeMiB)
	p := part{
		kind:   "dimm",
		place:  d.Slot,
		name:   describePart(strings.TrimSpace(size+" "+d.Vendor+" "+d.Part), "memory module", d.Slot),
		serial: d.Serial,
		fields: []partField{{"size", size}, {"speed", formatCount(d.SpeedMTs)}, {"part", d.Part}, {"serial", d.Serial}},
	}
	if d.Serial != "" {
		p.key = strings.ToLower(d.Vendor + "|" + d.Part + "|" + d.Serial)
	}
	return p
}

func pciPart(d api.PCIDevice) part {
	return part{kind: "pci", key: d.Address + " " + d.Part, place: d.Address, name: string(d.Kind) + " " + d.Part}
}

func nicPart(n api.NIC) part {
	return part{
		kind:   "nic",
		key:    n.MAC,
		name:   n.MAC,
		fields: []partField{{"firmware", n.Firmware}, {"tags", strings.Join(n.Tags, " ")}},
	}
}

func diskPart(d api.HardwareDisk) part {
	identity := d.Identity()
	return part{
		kind:     "disk",
		key:      identity,
		place:    cmp.Or(d.Slot, d.Path),
		name:     d.Describe(),
		serial:   d.Serial,
		identity: identity,
		fields: []partField{
			{"size", formatCount(d.Size)},
			{"firmware", d.Firmware},
			{"contents", describeContents(d.Contents)},
			{"serial", d.Serial},
		},
	}
}

func foreignPart(f api.ForeignName) part {
	name := f.Kind + " " + f.Name
	return part{kind: "workload", key: name, name: name}
}

// diffParts adds to d the differences between the earlier and the current parts of one kind, with the
// removed parts first. Parts with a key are matched wherever they are; the others are matched by place.
func diffParts[T any](d *differ, earlier, current []T, partOf func(T) part) {
	var earlierParts []part
	unmatched := map[string][]part{} // the earlier parts that have no current part yet, by ID
	for _, item := range earlier {
		p := partOf(item)
		earlierParts = append(earlierParts, p)
		unmatched[p.id()] = append(unmatched[p.id()], p)
	}

	var changes []api.HardwareChange
	for _, item := range current {
		p := partOf(item)
		same := unmatched[p.id()]
		if len(same) == 0 {
			changes = append(changes, p.change("added", "", p.place))
			continue
		}
		old := same[0]
		unmatched[p.id()] = same[1:]
		if old.place != p.place {
			changes = append(changes, p.change("moved", old.place, p.place))
		}
		for i, f := range p.fields {
			if from := old.fields[i].value; from != f.value {
				changes = append(changes, api.HardwareChange{
					Part: p.kind, Change: "changed", Name: p.name, Serial: p.serial, Field: f.name, From: from, To: f.value,
				})
			}
		}
	}

	for _, p := range earlierParts {
		if left := unmatched[p.id()]; len(left) > 0 {
			unmatched[p.id()] = left[1:]
			d.all = append(d.all, p.change("removed", p.place, "")) // no current part has matched it
		}
	}
	d.all = append(d.all, changes...)
}

func formatMiB(n int64) string {
	if n == 0 {
		return ""
	}
	return display.BinarySize(n << 20)
}

func formatCount(n int64) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprint(n)
}

// describePart returns name, or the part's noun and place if name is empty.
func describePart(name, noun, place string) string {
	return strings.TrimSpace(cmp.Or(name, noun+" "+place))
}

// describeContents formats a disk's contents for display.
func describeContents(cs []api.Content) string {
	var words []string
	for _, c := range cs {
		words = append(words, strings.TrimSpace(c.Kind+" "+c.Name))
	}
	return strings.Join(words, ", ")
}

// AdoptionBlocker returns the reason why a disk cannot be adopted, or "" if it can. Any
// existing content blocks adoption, because the data may still be needed.
func AdoptionBlocker(d disklayout.Identified) string {
	if d.Problem != "" {
		return d.Problem
	}
	if d.Zoned {
		return disklayout.ZonedReason
	}
	if len(d.Contents) == 0 {
		return ""
	}
	return "it contains " + describeContents(d.Contents) + "; check who owns the data, then erase the disk"
}
