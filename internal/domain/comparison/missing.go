package comparison

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/display"
)

// A Part is a processor, DIMM or PCI card. Disks are followed by their identities instead.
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
)

// listParts returns the parts by kind. A kind that was not read has no entry.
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
		if kind := cardKinds[d.Kind]; kind != "" {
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

// TrackMissing returns the parts that a node lacks in its inventory is, given those that it lacked in the
// previous one, was. Only a lower count is a loss: a part may be replaced or moved, and PCI addresses shift.
func TrackMissing(missing []Part, was, is api.Hardware) (still []Part) {
	before, now := listParts(was), listParts(is)
	for _, kind := range partKinds {
		lacked := slices.DeleteFunc(slices.Clone(missing), func(p Part) bool { return p.Kind != kind })
		present, read := now[kind]
		if !read {
			still = append(still, lacked...)
			continue
		}
		expected, wasRead := before[kind]
		if !wasRead { // there is no count to compare with
			still = append(still, slices.DeleteFunc(lacked, func(p Part) bool { return slices.Contains(present, p) })...)
			continue
		}
		expected = slices.Concat(expected, lacked)
		lost := len(expected) - len(present)
		if lost <= 0 {
			continue
		}
		// Cross off the best matches first, so that what remains names the right part.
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

// causes returns the kinds of the missing parts. A processor takes its DIMMs and cards with it.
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

// ForgetMissing returns the parts that are still missing once the value of a property has been accepted.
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
	if slices.Sort(names); len(names) == 1 {
		return kind + " " + names[0] + " has disappeared"
	}
	return api.Count(len(names), kind) + " have disappeared: " + shortList(names)
}

// ConditionsOf returns the conditions of a node with an inventory and some missing parts.
func ConditionsOf(h api.Hardware, missing []Part) condition.Report {
	r, parts := condition.Report{Source: api.SourceComparison}, listParts(h)
	for _, kind := range causes(missing) {
		message := describeMissing(missing, kind)
		r.Findings = append(r.Findings, condition.Finding{
			Key: "missing/" + strings.ToLower(kind), Severity: api.SeverityCritical, Message: message, Occurrence: message,
			Remedy: "reseat or replace it; if it was removed on purpose, run muster machine acknowledge MACHINE --difference NAME",
		})
	}
	var unread []string
	for _, kind := range partKinds {
		if _, read := parts[kind]; !read {
			unread = append(unread, countProperty(kind))
		}
	}
	if len(unread) > 0 { // TrackMissing keeps their parts, so the prefix need match no condition
		r.Unchecked = map[string]string{"unread/": "the inventory lists no " + strings.Join(unread, ", ")}
	}
	return r
}
