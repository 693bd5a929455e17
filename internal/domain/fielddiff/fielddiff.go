// Package fielddiff compares two API objects field by field.
package fielddiff

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// Compare returns the fields that differ between the JSON encodings of its two arguments,
// sorted by path, as in "networks[0].prefix". A nil value has no fields. Compare panics
// if a value cannot be encoded.
func Compare(from, to any) (changes []api.FieldChange) {
	old, next := flatten(comparableForm(from)), flatten(comparableForm(to))
	paths := slices.AppendSeq(slices.Collect(maps.Keys(old)), maps.Keys(next))
	slices.Sort(paths)
	for _, path := range slices.Compact(paths) {
		if old[path] != next[path] {
			changes = append(changes, api.FieldChange{Field: path, From: old[path], To: next[path]})
		}
	}
	return changes
}

// Object returns the change of an object from one value to another. Either is nil if the object does not exist
// then. The result differs is false if there is no change.
func Object(kind api.ObjectKind, name string, from, to any) (c api.ObjectChange, differs bool) {
	c = api.ObjectChange{Change: api.ObjectChanged, Kind: kind, Name: name}
	if to == nil {
		c.Change = api.ObjectRemoved
		return c, from != nil
	}
	if from == nil {
		c.Change = api.ObjectAdded
	}
	c.Fields = Compare(from, to)
	return c, len(c.Fields) > 0
}

// comparableForm keys the resources of a module or declaration by their Ref (kind and name) instead of by
// position, so that inserting a resource does not appear to change all later resources. It returns other
// objects unchanged.
func comparableForm(v any) any {
	var resources []resource.Resource
	switch v := v.(type) {
	case module.Module:
		resources = v.Resources
	case api.NodeConfiguration:
		resources = v.Resources
	case resource.Declaration:
		resources = v.Resources
	default:
		return v
	}
	fields := jsonFields(v)
	delete(fields, "module") // the api.ObjectChange already names the module
	delete(fields, "resources")
	for _, r := range resources {
		// In JSON, a resource's settings are nested under a key such as "file" that names its kind. The
		// Ref already names the kind, so move the settings up one level.
		kind := string(r.Kind())
		settings := jsonFields(r)
		maps.Copy(settings, jsonFields(settings[kind]))
		delete(settings, kind)
		fields[fmt.Sprintf("resources[%s]", r.Ref())] = settings
	}
	return fields
}

// jsonFields returns the fields of v's JSON encoding. It ignores errors, because v was itself
// decoded from a JSON object.
func jsonFields(v any) (fields map[string]any) {
	text, _ := json.Marshal(v)
	in := json.NewDecoder(bytes.NewReader(text))
	in.UseNumber()
	_ = in.Decode(&fields)
	return fields
}

// flatten returns the text of each scalar in v, by path.
func flatten(v any) map[string]string {
	text, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	in := json.NewDecoder(bytes.NewReader(text))
	in.UseNumber()
	var tree any
	if err := in.Decode(&tree); err != nil {
		panic(err)
	}
	fields := map[string]string{}
	addFields(fields, "", tree)
	return fields
}

func addFields(fields map[string]string, path string, v any) {
	switch v := v.(type) {
	case nil:
	case map[string]any:
		if path != "" {
			path += "."
		}
		for key, child := range v {
			addFields(fields, path+key, child)
		}
	case []any:
		for i, child := range v {
			addFields(fields, fmt.Sprintf("%s[%d]", path, i), child)
		}
	default:
		fields[path] = fmt.Sprint(v)
		if v == "" {
			fields[path] = `""` // an empty string differs from a missing field
		}
	}
}
