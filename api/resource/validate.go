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

// Validate validates a declaration that was decoded rather than parsed, and returns all
// errors joined. It also expands unit names to their full form. Unknown resources are
// skipped.
func (d *Declaration) Validate() error { return joinErrors(d.validate()) }

func (d *Declaration) validate() (errs []FieldError) {
	at := -1 // index of the resource being validated, or -1
	report := func(field, format string, args ...any) {
		e := FieldError{Field: field, Message: fmt.Sprintf(format, args...)}
		if at >= 0 {
			e = d.errorIn(at, field, e.Message)
		}
		errs = append(errs, e)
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
	earlier := make(map[Ref]int, len(d.Resources))
	paths := d.indexPaths()
	for i := range d.Resources {
		r := &d.Resources[i]
		at = i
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
		d.checkRefs("after", r.After, earlier, report)
		d.checkRefs(string(r.Kind())+".restart_on", r.RestartOn(), earlier, report)
		d.checkRefs(string(r.Kind())+".reload_on", r.ReloadOn(), earlier, report)
		d.checkParents(i, paths, report)
		earlier[ref] = i
	}
	at = -1
	d.checkHealthChecks(report)
	return errs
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

// checkRefs verifies that each referenced resource is declared earlier.
func (d *Declaration) checkRefs(field string, refs []Ref, earlier map[Ref]int, report reportFunc) {
	for k, ref := range refs {
		if ref.Kind() == KindService {
			ref = NewRef(KindService, UnitName(ref.Key()))
			refs[k] = ref
		}
		if _, is := earlier[ref]; is {
			continue
		}
		if d.Find(ref) != nil {
			report(field, "%s is declared later; move it before this resource", ref)
		} else if err := ref.validate(); err != nil {
			report(field, "%v", err)
		} else {
			report(field, "%s is not in this declaration", ref)
		}
	}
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

// checkParents verifies that resource i is not below a declared file and does not precede
// its declared directory.
func (d *Declaration) checkParents(i int, paths map[string]int, report reportFunc) {
	p := d.Resources[i].Path()
	if !path.IsAbs(p) {
		return
	}
	for dir := path.Dir(p); dir != "/"; dir = path.Dir(dir) {
		k, declared := paths[dir]
		switch {
		case !declared:
		case d.Resources[k].Absent:
			if !d.Resources[i].Absent || k < i {
				report(d.Resources[i].Kind().keyField(), "is below %s, which resources[%d] declares absent; it must be absent too, and come first", dir, k)
			}
		case d.Resources[k].Kind().IsLeaf():
			report(d.Resources[i].Kind().keyField(), "is below %s, which resources[%d] declares as a %s", dir, k, d.Resources[k].Kind())
		case k > i:
			report(d.Resources[i].Kind().keyField(), "its directory %s is declared later, as resources[%d]; move the directory first", dir, k)
		}
	}
}

func (r *Resource) validateFields(values map[string]string, report reportFunc) {
	kind := string(r.Kind())
	in := func(field, format string, args ...any) { report(kind+"."+field, format, args...) }
	r.spec().validate(scope{values, r.Absent}, in)
	if why := r.Kind().traits().whyNotAdopted; r.Adopt && why != "" {
		report("adopt", "%s", why)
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

func checkName(word string, shape namePattern, field, what string, report reportFunc) {
	if !shape.matches(word) {
		report(field, "%q is not a valid name for %s", word, what)
	}
}

func checkDuration(s string, most time.Duration, field string, report reportFunc) {
	if t, err := time.ParseDuration(s); err != nil || t < time.Second || t > most {
		report(field, "%q must be a duration such as \"2m\", from 1s to %v", s, most)
	}
}
