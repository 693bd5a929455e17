package explain

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A DeclarationChange describes a change to one resource or, if Ref is empty, to the
// declaration's top-level settings.
type DeclarationChange struct {
	Ref    resource.Ref          `json:"ref,omitempty"`
	Change string                `json:"change"` // added, removed, changed
	Fields []resource.Difference `json:"fields,omitempty"`
}

// DeclarationChanges compares two declarations. It lists added and changed resources in
// their new order, then removed ones.
func DeclarationChanges(was, is resource.Declaration) (all []DeclarationChange) {
	if whole := diffFields(topLevelFields(was), topLevelFields(is)); len(whole) > 0 {
		all = append(all, DeclarationChange{Change: "changed", Fields: whole})
	}
	for i := range is.Resources {
		r := &is.Resources[i]
		old := was.Find(r.Ref())
		if old == nil {
			all = append(all, DeclarationChange{Ref: r.Ref(), Change: "added", Fields: diffFields(nil, resourceFields(r))})
		} else if d := diffFields(resourceFields(old), resourceFields(r)); len(d) > 0 {
			all = append(all, DeclarationChange{Ref: r.Ref(), Change: "changed", Fields: d})
		}
	}
	for i := range was.Resources {
		if r := was.Resources[i].Ref(); is.Find(r) == nil {
			all = append(all, DeclarationChange{Ref: r, Change: "removed"})
		}
	}
	if len(all) == 0 && !slices.Equal(resourceRefs(was), resourceRefs(is)) {
		all = append(all, DeclarationChange{Change: "changed", Fields: []resource.Difference{{Field: "order", Is: strings.Join(resourceRefs(was), "\n"), Want: strings.Join(resourceRefs(is), "\n")}}})
	}
	return all
}

func resourceRefs(d resource.Declaration) []string {
	all := make([]string, len(d.Resources))
	for i := range d.Resources {
		all[i] = string(d.Resources[i].Ref())
	}
	return all
}

// topLevelFields returns a declaration's settings other than its resources.
func topLevelFields(d resource.Declaration) map[string]string {
	m := map[string]string{}
	if d.Confirm != "" {
		m["confirm"] = d.Confirm
	}
	for name, v := range d.Values {
		m["values."+name] = v
	}
	return m
}

// resourceFields returns a resource's fields, keyed by their dotted JSON paths.
func resourceFields(r *resource.Resource) map[string]string {
	text, err := json.Marshal(r)
	var tree map[string]any
	if err != nil || json.Unmarshal(text, &tree) != nil {
		return nil // Unreachable: a resource holds only strings, numbers and lists.
	}
	m := map[string]string{}
	flattenJSON("", tree, m)
	return m
}

func flattenJSON(at string, v any, m map[string]string) {
	switch v := v.(type) {
	case map[string]any:
		for name, x := range v {
			flattenJSON(strings.TrimPrefix(at+"."+name, "."), x, m)
		}
	case string:
		m[at] = v
	default:
		text, _ := json.Marshal(v) // v was decoded from JSON, so it encodes.
		m[at] = string(text)
	}
}

// diffFields returns the fields that differ, sorted by name.
func diffFields(was, is map[string]string) (all []resource.Difference) {
	names := slices.Sorted(maps.Keys(was))
	for name := range is {
		if _, there := was[name]; !there {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		if was[name] != is[name] {
			all = append(all, resource.Difference{Field: name, Is: was[name], Want: is[name]})
		}
	}
	return all
}
