package explain

import (
	"cmp"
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
func DeclarationChanges(before, after resource.Declaration) (all []DeclarationChange) {
	if whole := diffFields(topLevelFields(before), topLevelFields(after)); len(whole) > 0 {
		all = append(all, DeclarationChange{Change: "changed", Fields: whole})
	}
	for i := range after.Resources {
		r := &after.Resources[i]
		old := before.Find(r.Ref())
		if old == nil {
			all = append(all, DeclarationChange{Ref: r.Ref(), Change: "added", Fields: diffFields(nil, resourceFields(r))})
		} else if d := diffFields(resourceFields(old), resourceFields(r)); len(d) > 0 {
			all = append(all, DeclarationChange{Ref: r.Ref(), Change: "changed", Fields: d})
		}
	}
	for i := range before.Resources {
		if r := before.Resources[i].Ref(); after.Find(r) == nil {
			all = append(all, DeclarationChange{Ref: r, Change: "removed"})
		}
	}
	// A new order of the resources is reported only if nothing else has changed.
	if len(all) == 0 && !slices.Equal(resourceRefs(before), resourceRefs(after)) {
		order := resource.Difference{
			Field: "order",
			Is:    strings.Join(resourceRefs(before), "\n"),
			Want:  strings.Join(resourceRefs(after), "\n"),
		}
		all = append(all, DeclarationChange{Change: "changed", Fields: []resource.Difference{order}})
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
	if len(d.Checks) > 0 {
		text, _ := json.Marshal(d.Checks) // a check holds only strings and numbers
		m["checks"] = string(text)
	}
	for name, v := range d.Values {
		m["values."+name] = v
	}
	return m
}

// resourceFields returns a resource's fields, keyed by their dotted JSON paths.
func resourceFields(r *resource.Resource) map[string]string {
	// Neither step can fail, because a resource holds only strings, numbers and lists.
	text, err := json.Marshal(r)
	if err != nil {
		return nil
	}
	var tree map[string]any
	if err := json.Unmarshal(text, &tree); err != nil {
		return nil
	}
	m := map[string]string{}
	flattenJSON("", tree, m)
	return m
}

// flattenJSON adds the decoded JSON value v to m under its dotted path. Objects are expanded into their
// fields, strings are kept as they are, and other values are encoded as JSON. So are an empty string and
// an empty object, which differ from an omitted field.
func flattenJSON(path string, v any, m map[string]string) {
	switch v := v.(type) {
	case map[string]any:
		if len(v) == 0 {
			m[path] = "{}"
		}
		for name, x := range v {
			flattenJSON(strings.TrimPrefix(path+"."+name, "."), x, m)
		}
	case string:
		m[path] = cmp.Or(v, `""`)
	default:
		text, _ := json.Marshal(v) // v was decoded from JSON, so it encodes.
		m[path] = string(text)
	}
}

// diffFields returns the fields that differ, sorted by name.
func diffFields(before, after map[string]string) (all []resource.Difference) {
	names := slices.Sorted(maps.Keys(before))
	for name := range after {
		if _, existed := before[name]; !existed {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		if before[name] != after[name] {
			all = append(all, resource.Difference{Field: name, Is: before[name], Want: after[name]})
		}
	}
	return all
}
