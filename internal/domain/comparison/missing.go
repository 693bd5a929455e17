package comparison

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/display"
)

// A Part is a processor, DIMM or PCI card. Disks are not Parts, because they are tracked individually.
type Part struct {
	Kind  string `json:"kind"`
	Place string `json:"place"`
	Model string `json:"model,omitempty"`
}

const (
	kindProcessor = "processor"
	kindDIMM      = "DIMM"
	kindGPU       = "GPU"
	kindNetwork   = "network card"
	kindStorage   = "storage controller"
)

var (
	partKinds = []string{kindProcessor, kindDIMM, kindGPU, kindNetwork, kindStorage}
	cardKinds = map[api.PCIKind]string{api.PCIGPU: kindGPU, api.PCINetwork: kindNetwork, api.PCIStorage: kindStorage}
	// virtioDisks holds the PCI IDs of virtio's block device, which has the class of a storage controller but
	// is one disk, as an NVMe drive is (Virtio 1.2, section 4.1.2).
	virtioDisks = []string{"1af4:1001", "1af4:1042"}
)

// listParts returns the parts by kind. A kind that the inventory did not read has no entry, while a kind
// that was read but has no parts has a nil entry.
func listParts(h api.Hardware) map[string][]Part {
	parts := map[string][]Part{}
	add := func(p Part) { parts[p.Kind] = append(parts[p.Kind], p) }
	for _, c := range h.CPUs {
		if c.Socket != "" {
			add(Part{kindProcessor, c.Socket, c.Model})
		}
	}
	for _, d := range h.DIMMs {
		add(Part{kindDIMM, d.Slot, display.BinarySize(d.SizeMiB << 20)})
	}
	if len(h.PCI) > 0 {
		parts[kindGPU], parts[kindNetwork], parts[kindStorage] = nil, nil, nil
	}
	for _, d := range h.PCI {
		if kind := cardKinds[d.Kind]; kind != "" && !slices.Contains(virtioDisks, d.Part) {
			add(Part{kind, d.Address, d.Part})
		}
	}
	return parts
}

func placesIn(parts []Part) []string {
	places := make([]string, len(parts))
	for i, p := range parts {
		places[i] = p.Place
	}
	slices.Sort(places)
	return places
}

// TrackMissing returns the parts that a node is missing in its current inventory. The argument missing
// lists the parts that were already missing in the previous inventory.
//
// A part counts as missing only if the number of parts of its kind has dropped, because parts may be
// replaced or moved, and PCI addresses can shift.
func TrackMissing(missing []Part, previous, current api.Hardware) (still []Part) {
	before, now := listParts(previous), listParts(current)
	for _, kind := range partKinds {
		alreadyMissing := slices.DeleteFunc(slices.Clone(missing), func(p Part) bool { return p.Kind != kind })
		present, read := now[kind]
		if !read { // the current inventory says nothing about this kind
			still = append(still, alreadyMissing...)
			continue
		}
		expected, wasRead := before[kind]
		if !wasRead { // there is no count to compare with
			still = append(still, slices.DeleteFunc(alreadyMissing, func(p Part) bool { return slices.Contains(present, p) })...)
			continue
		}
		expected = slices.Concat(expected, alreadyMissing)
		lost := len(expected) - len(present)
		if lost <= 0 {
			continue
		}
		// Pair the present parts with the expected parts: first exactly, and then by model. The expected
		// parts that remain are the most likely to be the missing ones.
		for _, matches := range []func(a, b Part) bool{
			func(a, b Part) bool { return a == b },
			func(a, b Part) bool { return a.Model == b.Model },
		} {
			present = slices.DeleteFunc(present, func(p Part) bool {
				i := slices.IndexFunc(expected, func(e Part) bool { return matches(e, p) })
				if i >= 0 {
					expected = slices.Delete(expected, i, i+1)
				}
				return i >= 0
			})
		}
		still = append(still, expected[:lost]...)
	}
	return still
}

// causes returns the kinds of the missing parts. If a processor is missing, it returns only that kind,
// because the DIMMs and cards attached to a processor disappear with it.
func causes(missing []Part) (kinds []string) {
	for _, p := range missing {
		if p.Kind == kindProcessor {
			return []string{kindProcessor}
		}
		if !slices.Contains(kinds, p.Kind) {
			kinds = append(kinds, p.Kind)
		}
	}
	return kinds
}

// ForgetMissing returns the parts that still count as missing after an admin has accepted the current
// value of a hardware property, such as "DIMMs" for the number of DIMMs. Accepting the number of parts
// of one kind forgets the missing parts of that kind. Accepting the number of processors forgets all
// missing parts, because the DIMMs and cards attached to a processor disappear with it.
func ForgetMissing(missing []Part, property string) []Part {
	return slices.DeleteFunc(slices.Clone(missing), func(p Part) bool {
		return property == countProperty(p.Kind) || property == countProperty(kindProcessor)
	})
}

// describeMissing names the missing parts of one kind.
func describeMissing(missing []Part, kind string) string {
	var names []string
	for _, p := range missing {
		if p.Kind == kind {
			names = append(names, strings.TrimSpace(p.Place+" ("+cmp.Or(p.Model, "unknown model")+")"))
		}
	}
	slices.Sort(names)
	if len(names) == 1 {
		return kind + " " + names[0] + " has disappeared"
	}
	return api.Count(len(names), kind) + " have disappeared: " + shortList(names)
}

// ConditionsOf returns a critical condition for each kind of part that a node is missing. h is the node's
// current inventory.
func ConditionsOf(h api.Hardware, missing []Part) condition.Report {
	r := condition.Report{Source: api.SourceComparison}
	for _, kind := range causes(missing) {
		message := describeMissing(missing, kind)
		r.Findings = append(r.Findings, condition.Finding{
			Key: "missing/" + strings.ToLower(kind), Severity: api.SeverityCritical, Message: message, Occurrence: message,
			Remedy: "reseat or replace it; if it was removed on purpose, run muster machine acknowledge MACHINE --difference NAME",
		})
	}

	parts := listParts(h)
	var unread []string
	for _, kind := range partKinds {
		if _, read := parts[kind]; !read {
			unread = append(unread, countProperty(kind))
		}
	}
	if len(unread) > 0 {
		// The key in Unchecked is a prefix that selects existing conditions to keep. "unread/" selects none,
		// and none is needed: TrackMissing keeps the missing parts of an unread kind, so the loop above
		// has reported them again.
		r.Unchecked = map[string]string{"unread/": "the inventory lists no " + strings.Join(unread, ", ")}
	}
	return r
}
