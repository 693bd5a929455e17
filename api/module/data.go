package module

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// HoldsData reports whether the placements of m keep data that would be missed. A writable mount, a
// disk and a guest's disk are data unless they are marked disposable. So is a durable disk, and
// whatever a caught_up check or an evacuate command looks after. m may be nil.
func (m *Module) HoldsData() bool { return m != nil && (m.ChecksCopies() || m.anyStore(nil)) }

// ChecksCopies reports whether m, which may be nil, has its own way to show that other placements
// have a placement's data.
func (m *Module) ChecksCopies() bool { return m.ChecksCatchUp() || m.Evacuates() }

// ChecksCatchUp reports whether m, which may be nil, has a caught_up check.
func (m *Module) ChecksCatchUp() bool { return m != nil && m.Health != nil && m.Health.CaughtUp != "" }

// DroppedData names data of version old that m no longer has, marks as disposable or looks for in
// another place, or returns "". inputs and oldInputs are the variables that a placement has pinned.
func (m *Module) DroppedData(inputs map[string]string, old *Module, oldInputs map[string]string) (dropped string) {
	if m == old && maps.Equal(inputs, oldInputs) || !old.HoldsData() {
		return ""
	}
	old.anyStore(func(was store) bool {
		place := old.fillPlace(was.name, oldInputs)
		if !m.anyStore(func(is store) bool { return is.kind == was.kind && m.fillPlace(is.name, inputs) == place }) {
			dropped = strings.TrimSpace(was.kind + " " + was.name)
		}
		return dropped != ""
	})
	if dropped == "" && !m.HoldsData() {
		return "its data"
	}
	return dropped
}

// A store is a place where a module keeps data. Its name is a template.
type store struct{ kind, name string }

// anyStore reports whether m has a store that matches. A nil match accepts any.
func (m *Module) anyStore(match func(store) bool) bool {
	is := func(kind, name string) bool { return match == nil || match(store{kind, name}) }
	durable := m.Requests.DurableMiB > 0
	for i := range m.Resources {
		for _, s := range m.Resources[i].Stores() {
			if s.Type == resource.StoreDisk && strings.Contains(s.Name, "disk.id") && !isTransient(s.Name) {
				durable = !s.Disposable
			} else if isData(s) && is(s.Type, s.Name) {
				return true
			}
		}
	}
	return durable && is("its durable disk", "")
}

// fillPlace fills in the variables of a template that a new version or a node can change. Those that
// are not in inputs are unknown, and equal only themselves.
func (m *Module) fillPlace(text string, inputs map[string]string) string {
	filled, err := fillText(text, func(name string) (string, bool) {
		value, isKnown := inputs[name]
		if key, isValue := strings.CutPrefix(name, ValuePrefix); isValue {
			value = cmp.Or(value, m.Values[key])
		} else if name == "placement.version" {
			value = strconv.FormatInt(m.Version, 10)
		}
		if !isKnown {
			return "{{ " + name + " }}" + value, true
		}
		return value, value != ""
	}, false)
	if err != nil { // it has no value
		return text
	}
	return filled
}

func isData(s resource.Store) bool { return !s.Disposable && !isTransient(s.Name) }

// isTransient reports whether a template refers to the placement's transient disk.
func isTransient(text string) bool {
	return strings.Contains(text, "{{") && strings.Contains(text, "transient.id")
}

// mountsData reports whether r is a container with a mount that holds data.
func mountsData(r resource.Resource) bool {
	return r.Container != nil && slices.ContainsFunc(r.Stores(), isData)
}
