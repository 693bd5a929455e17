package comparison

import (
	"cmp"
	"fmt"
	"maps"
	"math/bits"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

// A Set holds the values of a machine's parts, BIOS settings or firmware versions. It is immutable.
// Machines with equal values should share one Set, so that it is compared with the others only once.
type Set struct {
	entries []*entry
	byName  map[string]*entry // by sourceName
	source  Source            // where the settings or firmware versions come from; empty in a set of parts

	// The remaining fields are used only in a set of parts.
	model     string
	modelKey  string   // the same for all spellings of model
	unchecked string   // why the machine cannot be compared; model is empty then
	unread    []string // the kinds of parts that the inventory did not read
	idle      []string // the properties that have no value because a link is down
}

// A key identifies the values that are compared with each other.
type key struct {
	name string
	// given holds the machine's values of the properties that this property depends on. For example, a
	// machine with 15 DIMMs has less memory than a machine with 16, but that is not a second difference.
	// Its memory is therefore compared only with other machines that have 15 DIMMs.
	given string
}

// An entry is the value of one property.
type entry struct {
	key
	value      string
	sourceName string // the name as the Source reports it, without a prefix such as "BIOS setting"

	noun       string   // the kind of part that the value counts; empty if the value is not a count
	places     []string // the slots or addresses of the parts that the value describes
	restatedBy []string // words in the names of the settings and firmware that change with this value
	isFirmware bool
	setting    bool
	identifies bool // the value differs between machines by design, like a serial number
}

// add adds e to the set, unless the set already has an entry with that name.
func (s *Set) add(e entry) {
	if e.sourceName == "" {
		e.sourceName = e.name
	}
	if s.byName[e.sourceName] == nil {
		s.entries = append(s.entries, &e)
		s.byName[e.sourceName] = &e
	}
}

// Key returns a string for deduplicating sets of parts. Machines whose sets have equal keys can share one set.
func (s *Set) Key() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%q %q %q %q", s.model, s.unchecked, s.unread, s.idle)
	for _, e := range s.entries {
		for _, text := range append([]string{e.name, e.given, e.value}, e.places...) {
			b.WriteString("\n" + text)
		}
	}
	return b.String()
}

// A Source is where BIOS settings or firmware versions were read. Sources name and format values in their own ways, so
// only values from the same source are compared.
type Source string

const (
	AgentSettings Source = "agent_settings" // BIOS settings, from sysfs
	BMCSettings   Source = "bmc_settings"   // BIOS settings, from Redfish
	BMCFirmware   Source = "bmc_firmware"   // firmware versions, from Redfish
)

// Sources lists every source.
var Sources = []Source{AgentSettings, BMCSettings, BMCFirmware}

// These lists recognize the BIOS settings that differ by design. A setting whose name ends in one of
// ownSuffixes identifies the machine, and a setting whose name contains one of ownWords changes as the
// machine boots. tally.commonest also detects such settings without knowing their names, but only
// once three machines have unique values.
var (
	ownSuffixes = []string{"servicetag", "serialnumber", "assettag", "servername", "initiatorname", "uuid", "datetime"}
	ownWords    = []string{"bootorder", "bootseq", "onetime"}
)

// NewList returns a Set of the given BIOS settings or firmware versions, which are keyed by name.
func NewList(from Source, values map[string]string) *Set {
	s := &Set{source: from, byName: make(map[string]*entry, len(values))}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		e := entry{key: key{"firmware of " + name, string(from)}, value: values[name], sourceName: name}
		if from != BMCFirmware {
			lower := strings.ToLower(name)
			e.name, e.setting = "BIOS setting "+name, true
			e.identifies = slices.ContainsFunc(ownSuffixes, func(w string) bool { return strings.HasSuffix(lower, w) }) ||
				slices.ContainsFunc(ownWords, func(w string) bool { return strings.Contains(lower, w) })
		}
		s.add(e)
	}
	return s
}

// Words in the names under which a BIOS or BMC describes each kind of part.
var (
	processorWords = []string{"proc", "cpu", "core"}
	memoryWords    = []string{"mem", "dimm"}
	diskWords      = []string{"disk", "drive", "ssd", "hdd", "nvme", "sata"}
	cardWords      = []string{"slot", "pci", "gpu", "nic", "net", "adapter", "interface", "raid"}
	biosWords      = []string{"bios", "system rom", "version", "microcode"}
	bmcWords       = []string{"bmc", "remote access", "lifecycle", "ilo", "xcc"}
)

// Describe returns the set of properties of a machine's parts, without those that the inventory h did
// not read. collectedBy says which program collected h, and so which parts it could detect.
func Describe(h api.Hardware, collectedBy api.CollectionSource) *Set {
	s := &Set{byName: map[string]*entry{}}
	switch {
	case len(h.DIMMs)+len(h.PCI) == 0:
		s.unchecked = "its inventory lists neither DIMMs nor PCI devices"
		return s
	case inventory.RealName(h.Product) == "":
		s.unchecked = "its firmware does not name its model"
	default:
		s.model = strings.Join(strings.Fields(h.Vendor+" "+h.Product), " ")
		s.modelKey = inventory.ModelKey(h.Vendor, h.Product)
	}
	parts := listParts(h)
	sockets, models := s.addProcessors(h, parts)
	s.addMemory(h, parts, sockets, models)
	cards := s.addCards(h, parts, sockets, collectedBy == api.SourceHost)
	s.addPorts(h, cards[kindNetwork])
	// The number of disks is compared only among machines with the same number of processors and the
	// same storage controllers.
	s.addDisks(h, sockets+"/"+cards[kindStorage], collectedBy != api.SourceSysinfo)
	version := h.BIOS.Version
	if version != "" && h.BIOS.Date != "" { // on HPE servers, only the date distinguishes BIOS releases
		version += " (" + h.BIOS.Date + ")"
	}
	s.addValue(entry{key: key{name: "BIOS version"}, restatedBy: biosWords, isFirmware: true}, version)
	s.addValue(entry{key: key{name: "BMC firmware"}, restatedBy: bmcWords, isFirmware: true}, h.BMCFirmware)
	s.addValue(entry{key: key{name: "Secure Boot"}}, string(h.BIOS.SecureBoot))
	return s
}

// maxValue limits a value that is joined from many parts, in bytes.
const maxValue = 400

// addValue adds the property e with the given value, unless that is empty. It returns the value,
// shortened to maxValue, for use in the keys of dependent properties.
func (s *Set) addValue(e entry, value string) string {
	e.value = inventory.Shorten(value, maxValue)
	if value != "" {
		s.add(e)
	}
	return e.value
}

// countProperty returns the name of the property that counts one kind of part, such as "DIMMs".
func countProperty(noun string) string { return noun + "s" }

// addCount adds the number of parts of one kind as a property, and returns the number as text. It returns
// "" if the inventory did not read that kind. The arguments given and restatedBy are stored in the
// new entry's fields of the same names.
func (s *Set) addCount(kind, given string, parts map[string][]Part, restatedBy []string) string {
	list, read := parts[kind]
	if !read {
		s.unread = append(s.unread, countProperty(kind))
		return ""
	}
	e := entry{key: key{countProperty(kind), given}, noun: kind, places: placesIn(list), restatedBy: restatedBy}
	return s.addValue(e, strconv.Itoa(len(list)))
}

// addProcessors adds the processors' properties, and returns their count and models, on which other
// properties depend.
func (s *Set) addProcessors(h api.Hardware, parts map[string][]Part) (sockets, models string) {
	sockets = s.addCount(kindProcessor, "", parts, slices.Concat(processorWords, memoryWords, cardWords))
	models = s.addValue(entry{key: key{name: "processor model"}, restatedBy: slices.Concat(processorWords, memoryWords)},
		distinct(h.CPUs, func(c api.CPU) string { return c.Model }))
	s.addValue(entry{key: key{"threads per processor", sockets + "/" + models}, restatedBy: processorWords},
		distinct(h.CPUs, func(c api.CPU) string { return quantity(c.Threads, "%d") }))
	return sockets, models
}

// addMemory adds the properties of the DIMMs. The arguments sockets and processors are the
// number and the models of the machine's processors, as addProcessors returns them.
func (s *Set) addMemory(h api.Hardware, parts map[string][]Part, sockets, processors string) {
	property := func(name string, given ...string) entry {
		return entry{key: key{name, strings.Join(given, "/")}, restatedBy: memoryWords}
	}
	count := s.addCount(kindDIMM, sockets, parts, memoryWords)
	slots := property("DIMM slots", sockets, count)
	slots.places = placesIn(parts[kindDIMM])
	used := s.addValue(slots, strings.Join(slots.places, ", "))
	sizes := s.addValue(property("DIMM sizes", count),
		composition(h.DIMMs, func(d api.DIMM) string { return display.BinarySize(d.SizeMiB << 20) }))
	// The memory speed depends on the slowest module and on which slots are filled.
	s.addValue(property("DIMM speed", processors, used, sizes),
		distinct(h.DIMMs, func(d api.DIMM) string { return display.MemorySpeed(d.SpeedMTs) }))
	if h.MemoryMiB > 0 {
		// SMBIOS still lists a module that the BIOS has disabled, so only the usable memory reveals that fault.
		s.addValue(property("usable memory", sockets, sizes), display.BinarySize(roundMemory(h.MemoryMiB)<<20))
	}
}

// roundMemory rounds a memory size up, so that machines are not reported as different merely because
// their firmware and kernels reserve different amounts.
func roundMemory(mib int64) int64 {
	const fourGiB = 4 << 10
	power := int64(1) << (bits.Len64(uint64(mib)) - 1) // the largest power of two that is at most mib
	// The step is 4 GiB, but smaller on small machines and larger on large ones.
	step := max(power/16, min(power/2, fourGiB), 1)
	return (mib + step - 1) / step * step
}

// addCards adds the properties of the PCI devices. It returns a description of the installed models for
// each kind of card. fromNode says that the inventory was collected on a node that has been set up.
func (s *Set) addCards(
	h api.Hardware, parts map[string][]Part, sockets string, fromNode bool,
) (models map[string]string) {
	models = map[string]string{}
	for _, kind := range []string{kindGPU, kindNetwork, kindStorage} {
		count := s.addCount(kind, sockets, parts, cardWords)
		models[kind] = s.addValue(entry{key: key{kind + " models", sockets + "/" + count}, restatedBy: cardWords},
			composition(parts[kind], func(p Part) string { return p.Model }))
	}
	driven := entry{key: key{"GPUs with a driver", models[kindGPU]}, places: []string{}}
	for _, d := range h.PCI {
		if d.Kind == api.PCIGPU && d.Driver != "" {
			driven.places = append(driven.places, d.Address)
		}
		s.addLink(d)
	}
	if fromNode && models[kindGPU] != "" { // the enrollment image has no drivers for GPUs
		s.addValue(driven, strconv.Itoa(len(driven.places)))
	}
	return models
}

// addLink adds the width and speed of a device's PCIe link.
func (s *Set) addLink(d api.PCIDevice) {
	name := cmp.Or(cardKinds[d.Kind], "NVMe drive") + " " + d.Address
	if d.Link.Width == 0 && d.MaxLink.Width > 0 {
		s.idle = append(s.idle, name+" PCIe width")
	}
	width := s.addValue(entry{key: key{name + " PCIe width", d.Part}}, quantity(d.Link.Width, "x%d"))
	speed := d.Link.SpeedMTs
	if d.Kind == api.PCIGPU { // an idle GPU slows its link, so compare the maximum speed
		speed = d.MaxLink.SpeedMTs
	}
	if speed > 0 && width != "" {
		s.addValue(entry{key: key{name + " PCIe speed", d.Part + "/" + width}}, fmt.Sprintf("%g GT/s", float64(speed)/1000))
	}
}

// addPorts adds the number, link speeds and firmware of the network ports. The argument cards lists the
// models of the network cards, on which the number of ports depends.
func (s *Set) addPorts(h api.Hardware, cards string) {
	// Skip a NIC that names no PCI part. It is the BMC's USB adapter, which is not always present.
	ports := slices.DeleteFunc(slices.Clone(h.NICs), func(n api.NIC) bool { return n.Part == "" })
	if cards != "" {
		s.addValue(entry{key: key{countProperty("network port"), cards}, noun: "network port"}, strconv.Itoa(len(ports)))
	}
	for _, same := range groups(ports, func(n api.NIC) string { return n.Address }) {
		e := entry{key: key{"port " + same[0].Address + " link speed", same[0].Part}}
		if s.addValue(e, distinct(same, func(n api.NIC) string { return display.LinkSpeed(n.SpeedMbps) })) == "" {
			s.idle = append(s.idle, e.name)
		}
	}
	for _, same := range groups(ports, func(n api.NIC) string { return n.Part }) {
		s.addValue(entry{key: key{name: "NIC " + same[0].Part + " firmware"}, isFirmware: true},
			distinct(same, func(n api.NIC) string { return n.Firmware }))
	}
}

// addDisks adds the number, sizes and firmware of the built-in disks. The argument controllers describes
// the hardware on which the number of disks depends. scansDisks says whether the inventory's source
// looks for disks at all. If it does not, an empty list means that the disks are unknown.
func (s *Set) addDisks(h api.Hardware, controllers string, scansDisks bool) {
	disks := slices.DeleteFunc(slices.Clone(h.Disks), func(d api.HardwareDisk) bool { return d.Removable || d.Remote })
	if len(h.Disks) == 0 && !scansDisks {
		s.unread = append(s.unread, "disks")
		return
	}
	count := s.addValue(entry{key: key{"disks", controllers}, noun: "disk", restatedBy: diskWords},
		strconv.Itoa(len(disks)))
	// Vendors fill one order with drives from several makers, so their models are not compared.
	s.addValue(entry{key: key{"disk sizes", controllers + "/" + count}, restatedBy: diskWords},
		composition(disks, func(d api.HardwareDisk) string {
			if d.Unusable != "" {
				return "unusable drive"
			} else if d.SSD {
				return display.Size(d.Size) + " SSD"
			}
			return display.Size(d.Size) + " HDD"
		}))
	for _, same := range groups(disks, func(d api.HardwareDisk) string { return d.Model }) {
		s.addValue(entry{key: key{name: "disk " + same[0].Model + " firmware"}, isFirmware: true},
			distinct(same, func(d api.HardwareDisk) string { return d.Firmware }))
	}
}

// quantity formats n, or returns "" for 0.
func quantity(n int64, format string) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprintf(format, n)
}

// groups groups items by the string that the given function returns for each, and sorts the groups by
// that string. It omits the items for which the string is empty.
func groups[T any](items []T, text func(T) string) (all [][]T) {
	by := map[string][]T{}
	for _, item := range items {
		if t := text(item); t != "" {
			by[t] = append(by[t], item)
		}
	}
	for _, t := range slices.Sorted(maps.Keys(by)) {
		all = append(all, by[t])
	}
	return all
}

// distinct returns the distinct non-empty strings that the given function returns for the items,
// sorted and joined with commas.
func distinct[T any](items []T, text func(T) string) string {
	var all []string
	for _, same := range groups(items, text) {
		all = append(all, text(same[0]))
	}
	return strings.Join(all, ", ")
}

// composition is like distinct with counts: "15 x 32 GiB, 1 x 64 GiB".
func composition[T any](items []T, text func(T) string) string {
	var all []string
	for _, same := range groups(items, text) {
		all = append(all, fmt.Sprintf("%d x %s", len(same), text(same[0])))
	}
	return strings.Join(all, ", ")
}
