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
	h := api.Hardware{Vendor: f.Manufacturer, Product: f.Product, Serial: f.Serial, MemoryMiB: f.MemoryMiB, Foreign: f.Foreign, ForeignScanned: f.Foreign != nil}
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
	if a.BIOS.SecureBoot != "" && b.BIOS.SecureBoot != "" { // upgrading the agent changes no hardware
		d.compareField("bios", "the firmware", "Secure Boot", string(a.BIOS.SecureBoot), string(b.BIOS.SecureBoot))
	}
	if a.BMCFirmware != "" && b.BMCFirmware != "" {
		d.compareField("machine", "the BMC", "firmware", a.BMCFirmware, b.BMCFirmware)
	}
	d.compareField("memory", "the memory", "size", formatMiB(a.MemoryMiB), formatMiB(b.MemoryMiB))
	diffParts(&d, a.CPUs, b.CPUs, cpuParts)
	diffParts(&d, a.DIMMs, b.DIMMs, dimmParts)
	diffParts(&d, a.NICs, b.NICs, nicParts)
	if len(a.PCI) > 0 && len(b.PCI) > 0 { // otherwise the bus was not read
		diffParts(&d, a.PCI, b.PCI, pciParts)
	}
	diffParts(&d, a.Disks, b.Disks, diskParts)
	if a.ForeignScanned && b.ForeignScanned {
		diffParts(&d, a.Foreign, b.Foreign, foreignParts)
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

// commonView returns a and b without the data that only one of them has.
// contentsScanned is true if both sources inspected disk contents.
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
	x.CPUs, y.CPUs = commonParts(x.CPUs, y.CPUs, cpuParts, func(p, q *api.CPU) {
		clearStringsIfUnknown(&p.Model, &q.Model)
		clearCountsIfUnknown(&p.Cores, &q.Cores)
		clearCountsIfUnknown(&p.Threads, &q.Threads)
	})
	x.DIMMs, y.DIMMs = commonParts(x.DIMMs, y.DIMMs, dimmParts, func(p, q *api.DIMM) {})
	x.NICs, y.NICs = commonParts(x.NICs, y.NICs, nicParts, func(p, q *api.NIC) {
		clearStringsIfUnknown(&p.Firmware, &q.Firmware)
		if len(p.Tags) == 0 || len(q.Tags) == 0 {
			p.Tags, q.Tags = nil, nil
		}
	})
	x.Disks, y.Disks = commonParts(x.Disks, y.Disks, diskParts, func(p, q *api.HardwareDisk) {
		clearStringsIfUnknown(&p.Firmware, &q.Firmware)
		clearStringsIfUnknown(&p.Serial, &q.Serial)
		clearCountsIfUnknown(&p.Size, &q.Size)
		if clearStringsIfUnknown(&p.Slot, &q.Slot); p.Slot == "" { // device paths depend on the running OS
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

// commonParts returns copies of was and is, after calling both on each pair of matching
// parts. It returns nil, nil if either list is empty.
func commonParts[T any](was, is []T, k partKind[T], both func(p, q *T)) (x, y []T) {
	if len(was) == 0 || len(is) == 0 {
		return nil, nil
	}
	x, y = slices.Clone(was), slices.Clone(is)
	free := map[string][]int{}
	for i := range x {
		free[k.id(x[i])] = append(free[k.id(x[i])], i)
	}
	for i := range y {
		if at := free[k.id(y[i])]; len(at) > 0 {
			free[k.id(y[i])] = at[1:]
			both(&x[at[0]], &y[i])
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

// A partKind defines how parts of one type are identified and described.
type partKind[T any] struct {
	part string
	// key identifies a part across hardware snapshots. If it returns "", the part is
	// identified by its place.
	key, place, name, serial func(T) string
	identity                 func(T) string // disks only
	fields                   func(T) [][2]string
}

// id returns the string that matches a part across hardware snapshots.
func (k partKind[T]) id(t T) string {
	if key := k.key(t); key != "" {
		return "known " + key
	}
	return "in " + k.place(t)
}

func emptyString[T any](T) string { return "" }

var (
	cpuParts = partKind[api.CPU]{part: "cpu", key: emptyString[api.CPU], place: func(c api.CPU) string { return c.Socket },
		name: func(c api.CPU) string { return describePart(c.Model, "processor", c.Socket) }, serial: emptyString[api.CPU], identity: emptyString[api.CPU],
		fields: func(c api.CPU) [][2]string {
			return [][2]string{{"model", c.Model}, {"cores", formatCount(c.Cores)}, {"threads", formatCount(c.Threads)}}
		}}
	dimmParts = partKind[api.DIMM]{part: "dimm",
		key: func(d api.DIMM) string {
			if d.Serial == "" {
				return ""
			}
			return strings.ToLower(d.Vendor + "|" + d.Part + "|" + d.Serial)
		},
		place: func(d api.DIMM) string { return d.Slot },
		name: func(d api.DIMM) string {
			return describePart(strings.TrimSpace(formatMiB(d.SizeMiB)+" "+d.Vendor+" "+d.Part), "memory module", d.Slot)
		},
		serial: func(d api.DIMM) string { return d.Serial }, identity: emptyString[api.DIMM],
		fields: func(d api.DIMM) [][2]string {
			return [][2]string{{"size", formatMiB(d.SizeMiB)}, {"speed", formatCount(d.SpeedMTs)}, {"part", d.Part}, {"serial", d.Serial}}
		}}
	pciParts = partKind[api.PCIDevice]{part: "pci", key: func(p api.PCIDevice) string { return p.Address + " " + p.Part },
		place: func(p api.PCIDevice) string { return p.Address }, name: func(p api.PCIDevice) string { return string(p.Kind) + " " + p.Part },
		serial: emptyString[api.PCIDevice], identity: emptyString[api.PCIDevice], fields: func(api.PCIDevice) [][2]string { return nil }}
	nicParts = partKind[api.NIC]{part: "nic", key: func(n api.NIC) string { return n.MAC }, place: emptyString[api.NIC],
		name: func(n api.NIC) string { return n.MAC }, serial: emptyString[api.NIC], identity: emptyString[api.NIC],
		fields: func(n api.NIC) [][2]string {
			return [][2]string{{"firmware", n.Firmware}, {"tags", strings.Join(n.Tags, " ")}}
		}}
	diskParts = partKind[api.HardwareDisk]{part: "disk", key: func(d api.HardwareDisk) string { return d.Identity() },
		place: func(d api.HardwareDisk) string { return cmp.Or(d.Slot, d.Path) },
		name:  func(d api.HardwareDisk) string { return d.Describe() }, serial: func(d api.HardwareDisk) string { return d.Serial },
		identity: func(d api.HardwareDisk) string { return d.Identity() },
		fields: func(d api.HardwareDisk) [][2]string {
			return [][2]string{{"size", formatCount(d.Size)}, {"firmware", d.Firmware}, {"contents", describeContents(d.Contents)}, {"serial", d.Serial}}
		}}
	foreignParts = partKind[api.ForeignName]{part: "workload", key: func(f api.ForeignName) string { return f.Kind + " " + f.Name }, place: emptyString[api.ForeignName],
		name: func(f api.ForeignName) string { return f.Kind + " " + f.Name }, serial: emptyString[api.ForeignName], identity: emptyString[api.ForeignName],
		fields: func(api.ForeignName) [][2]string { return nil }}
)

// diffParts compares the parts of one kind. Parts with a key are matched wherever they
// are; the others are matched by place.
func diffParts[T any](d *differ, was, is []T, k partKind[T]) {
	id := k.id
	before := map[string][]T{}
	for _, t := range was {
		before[id(t)] = append(before[id(t)], t)
	}
	var changes []api.HardwareChange
	for _, t := range is {
		same := before[id(t)]
		if len(same) == 0 {
			changes = append(changes, api.HardwareChange{Part: k.part, Change: "added", Name: k.name(t), Serial: k.serial(t), To: k.place(t), Identity: k.identity(t)})
			continue
		}
		old := same[0]
		before[id(t)] = same[1:]
		if k.place(old) != k.place(t) {
			changes = append(changes, api.HardwareChange{Part: k.part, Change: "moved", Name: k.name(t), Serial: k.serial(t), From: k.place(old), To: k.place(t), Identity: k.identity(t)})
		}
		oldFields := k.fields(old)
		for i, f := range k.fields(t) {
			if oldFields[i][1] != f[1] {
				changes = append(changes, api.HardwareChange{Part: k.part, Change: "changed", Name: k.name(t), Serial: k.serial(t), Field: f[0], From: oldFields[i][1], To: f[1]})
			}
		}
	}
	for _, t := range was {
		if left := before[id(t)]; len(left) > 0 {
			before[id(t)] = left[1:]
			d.all = append(d.all, api.HardwareChange{Part: k.part, Change: "removed", Name: k.name(t), Serial: k.serial(t), From: k.place(t), Identity: k.identity(t)})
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

func describePart(name, otherwise, place string) string {
	return strings.TrimSpace(cmp.Or(name, otherwise+" "+place))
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
