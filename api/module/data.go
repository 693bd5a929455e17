package module

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// HoldsData reports whether the placements of m keep data that must not be lost. A writable mount,
// a disk, a guest's disk and a requested durable disk count as data, unless they are marked
// disposable. A module with a caught_up check or an evacuate command always holds data. m may be nil.
func (m *Module) HoldsData() bool { return m != nil && (m.ChecksCopies() || m.anyStore(nil)) }

// ChecksCopies reports whether m has a caught_up check or an evacuate command. Either one can show
// that the data of one placement also exists on other placements. m may be nil.
func (m *Module) ChecksCopies() bool { return m.ChecksCatchUp() || m.Evacuates() }

// ChecksCatchUp reports whether m, which may be nil, has a caught_up check.
func (m *Module) ChecksCatchUp() bool { return m != nil && m.Health != nil && m.Health.CaughtUp != "" }

// DroppedData describes data that a placement would abandon by changing from version old to m, such
// as "mount /srv/db", or returns "" if there is none. Data is abandoned if m no longer declares the
// mount or disk that holds the data, marks it as disposable, or expects it in another place. The
// arguments inputs and oldInputs are the placement's values of template variables after and before
// the change.
func (m *Module) DroppedData(inputs map[string]string, old *Module, oldInputs map[string]string) (dropped string) {
	isUnchanged := m == old && maps.Equal(inputs, oldInputs)
	if isUnchanged || !old.HoldsData() {
		return ""
	}
	old.anyStore(func(oldStore store) bool {
		oldName := old.fillStoreName(oldStore.name, oldInputs)
		isKept := m.anyStore(func(s store) bool {
			return s.kind == oldStore.kind && m.fillStoreName(s.name, inputs) == oldName
		})
		if !isKept {
			dropped = strings.TrimSpace(oldStore.kind + " " + oldStore.name)
		}
		return dropped != ""
	})
	if dropped == "" && !m.HoldsData() {
		return "its data" // old had no store, and held data only by its caught_up check or evacuate command
	}
	return dropped
}

// A store is a place where a module keeps data. Its name may contain template variables.
type store struct{ kind, name string }

// anyStore reports whether m has a store that holds data and satisfies match. A nil match accepts
// every store.
func (m *Module) anyStore(match func(store) bool) bool {
	matches := func(kind, name string) bool { return match == nil || match(store{kind, name}) }
	// The placement's durable disk is a single store, whether the module requests space on it,
	// declares a disk resource for it, or both. If there is a disk resource, its disposable flag
	// decides whether the disk holds data, whatever the module requests.
	durableDiskHoldsData := m.Requests.DurableMiB > 0
	for i := range m.Resources {
		for _, s := range m.Resources[i].Stores() {
			isDurableDisk := s.Type == resource.StoreDisk && strings.Contains(s.Name, "disk.id") && !isTransient(s.Name)
			if isDurableDisk {
				durableDiskHoldsData = !s.Disposable
			} else if isData(s) && matches(s.Type, s.Name) {
				return true
			}
		}
	}
	return durableDiskHoldsData && matches("its durable disk", "")
}

// fillStoreName substitutes the variables in the name of a store, so that the names in two versions
// of a module can be compared. A variable that is missing from the argument inputs stays as a
// placeholder. For values.NAME and placement.version, the value that m defines is appended to the
// placeholder, so that two versions with different values still give different names.
func (m *Module) fillStoreName(text string, inputs map[string]string) string {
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
	if err != nil {
		return text // a variable has no value, so only the templates can be compared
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
