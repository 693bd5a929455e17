package resource

import (
	"encoding/json"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"
)

// A reportFunc reports a validation error in one field.
type reportFunc func(field, format string, args ...any)

// Validate validates a declaration that did not come from Parse, such as one decoded from
// JSON, and returns all errors joined. It also expands the names of services in d to full unit
// names. Resources of a kind that this version does not know are skipped.
func (d *Declaration) Validate() error { return joinErrors(d.validate()) }

func (d *Declaration) validate() (errs []FieldError) {
	report := func(field, format string, args ...any) {
		errs = append(errs, FieldError{Field: field, Message: fmt.Sprintf(format, args...)})
	}
	if d.Generation < 0 {
		report("generation", "must not be negative")
	}
	if d.Confirm != "" {
		checkDuration(d.Confirm, maxConfirm, "confirm", report)
	}
	for name := range d.Values {
		if !valueName.matches(name) || slices.Contains(factNames, name) {
			report("values."+name, "invalid name %q: use lowercase letters, digits, dots and underscores, and not the name of a fact", name)
		} else if IsSharedSet(name) {
			report("values."+name, "%s is the name of a shared set; choose another", name)
		}
	}
	if len(d.Resources) > MaxResources {
		report("resources", "more than %d entries", MaxResources)
	}
	errs = append(errs, d.validateResources()...)
	d.checkPlacementEntries(report)
	return errs
}

// validateResources validates each resource, and its relations to the other resources.
func (d *Declaration) validateResources() (errs []FieldError) {
	var current int // the index of the resource that report refers to
	report := func(field, format string, args ...any) {
		errs = append(errs, d.errorIn(current, field, fmt.Sprintf(format, args...)))
	}
	earlier := make(map[Ref]int, len(d.Resources))
	paths := d.indexPaths()
	declared := make(map[Ref]bool, len(d.Resources))
	for i := range d.Resources {
		declared[d.Resources[i].Ref().withUnitName()] = true
	}
	// A cycle needs a resource that depends on a later one. Most declarations have none, and so need no graph.
	pointsForward := false
	isLater := func(ref Ref) bool { _, found := earlier[ref]; return !found }
	for i := range d.Resources {
		r := &d.Resources[i]
		current = i
		if kinds := r.countKinds(); kinds != 1 && r.Unknown == nil {
			report("", "must have exactly one of %s, but has %d", declarableKinds(), kinds)
			continue
		}
		r.validateFields(d.Values, report)
		ref := r.Ref()
		if first, twice := earlier[ref]; twice && r.Network != nil {
			report("network", "resources[%d] already declares the network; put all interfaces in one resource", first)
		} else if twice {
			report(r.Kind().keyField(), "resources[%d] already declares %s", first, ref)
		} else if first := paths[r.Path()]; r.Path() != "" && first != i {
			report(r.Kind().keyField(), "resources[%d] already uses this path", first)
		}
		d.checkRefs("after", r.After, declared, report)
		d.checkRefs(string(r.Kind())+".restart_on", r.RestartOn(), declared, report)
		d.checkRefs(string(r.Kind())+".reload_on", r.ReloadOn(), declared, report)
		reordersPaths := d.checkParents(i, paths, report)
		namesLater := slices.ContainsFunc(r.After, isLater) || slices.ContainsFunc(r.RestartOn(), isLater) || slices.ContainsFunc(r.ReloadOn(), isLater)
		pointsForward = pointsForward || reordersPaths || namesLater
		earlier[ref] = i
	}
	if len(errs) > 0 || !pointsForward {
		return errs
	}
	return newWrittenGraph(d.Resources).cycleErrors(d)
}

// declarableKinds lists the kinds that an operator can declare, for an error.
func declarableKinds() string {
	var names []string
	for _, k := range Kinds {
		if !k.is(classPoolMembership) {
			names = append(names, string(k))
		}
	}
	last := len(names) - 1
	return strings.Join(names[:last], ", ") + " and " + names[last]
}

// checkRefs verifies that each of refs is declared. It also expands the names of services in refs to
// full unit names.
func (d *Declaration) checkRefs(field string, refs []Ref, declared map[Ref]bool, report reportFunc) {
	for k, ref := range refs {
		if ref.Kind() == KindService {
			ref = ref.withUnitName()
			refs[k] = ref
		}
		if declared[ref] {
			continue
		}
		if err := ref.validate(); err != nil {
			report(field, "%v", err)
		} else {
			report(field, "%s is not in this declaration", ref)
		}
	}
}

// withUnitName returns r with the full unit name, if r refers to a service.
func (r Ref) withUnitName() Ref {
	if r.Kind() != KindService {
		return r
	}
	return NewRef(KindService, UnitName(r.Key()))
}

// indexPaths maps each declared path to the index of the first resource that uses it.
func (d *Declaration) indexPaths() map[string]int {
	all := make(map[string]int, len(d.Resources))
	for i := range d.Resources {
		p := d.Resources[i].Path()
		if _, twice := all[p]; !twice && p != "" {
			all[p] = i
		}
	}
	return all
}

// checkParents compares resource i with the declared resources at its parent paths. The resource must
// not be below a file or link. Below an absent directory, it must be absent too.
// paths is the result of indexPaths. The result is true if a parent is declared later or is absent, so that the
// two may not be applied in the declared order.
func (d *Declaration) checkParents(i int, paths map[string]int, report reportFunc) (reorders bool) {
	p := d.Resources[i].Path()
	if !path.IsAbs(p) {
		return false
	}
	for dir := path.Dir(p); dir != "/"; dir = path.Dir(dir) {
		k, declared := paths[dir]
		if !declared {
			continue
		}
		child, parent := &d.Resources[i], &d.Resources[k]
		reorders = reorders || k > i || parent.Absent
		switch {
		case parent.Absent:
			if !child.Absent {
				report(child.Kind().keyField(), "is below %s, which resources[%d] declares absent; it must be absent too", dir, k)
			}
		case parent.Kind().IsLeaf():
			report(child.Kind().keyField(), "is below %s, which resources[%d] declares as a %s", dir, k, parent.Kind())
		}
	}
	return reorders
}

// validateFields validates r by itself. values is the Values of its declaration.
func (r *Resource) validateFields(values map[string]string, report reportFunc) {
	kind := string(r.Kind())
	reportInKind := func(field, format string, args ...any) { report(kind+"."+field, format, args...) }
	r.spec().validate(scope{values, r.Absent}, reportInKind)
	if reason := r.Kind().traits().whyNotAdopted; r.Adopt && reason != "" {
		report("adopt", "%s", reason)
	}
	if r.Absent {
		r.checkAbsent(report)
	}
	switch {
	case r.Resolve == "":
	case r.Resolve != ResolveTake && r.Resolve != ResolveKeep:
		report("resolve", "must be take or keep, not %q", r.Resolve)
	case !r.Adopt:
		report("resolve", "requires \"adopt\": true, because only adopted resources can conflict")
	}
}

// checkAbsent verifies that an absent resource has nothing but its path or name, since
// other fields would be ignored.
func (r *Resource) checkAbsent(report reportFunc) {
	kind := string(r.Kind())
	if !r.Kind().traits().canBeAbsent {
		report("absent", "a %s cannot be declared absent", kind)
		return
	}
	// A round trip through JSON yields the fields that are set, whatever the kind.
	var all map[string]any
	text, _ := json.Marshal(r) // cannot fail, and neither can decoding it
	_ = json.Unmarshal(text, &all)
	fields, _ := all[kind].(map[string]any)
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if field := kind + "." + name; field != r.Kind().keyField() && fields[name] != "" {
			report(field, "cannot be set on an absent %s", kind)
		}
	}
}

// checkName reports an error unless word matches pattern. what is the named thing, such as "a unit".
func checkName(word string, pattern namePattern, field, what string, report reportFunc) {
	if !pattern.matches(word) {
		report(field, "%q is not a valid name for %s", word, what)
	}
}

// checkDuration reports an error unless s is a duration from one second to maximum.
func checkDuration(s string, maximum time.Duration, field string, report reportFunc) {
	t, _ := time.ParseDuration(s) // invalid text yields 0, which is out of range
	if t < time.Second || t > maximum {
		report(field, "%q must be a duration such as \"2m\", from 1s to %v", s, maximum)
	}
}
