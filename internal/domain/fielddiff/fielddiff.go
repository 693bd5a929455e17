// Package fielddiff compares two API objects field by field.
package fielddiff

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
)

// Compare returns the fields that differ between the JSON encodings of its two arguments,
// sorted by path, as in "networks[0].prefix". A nil value has no fields. Compare panics
// if a value cannot be encoded.
func Compare(from, to any) (changes []api.FieldChange) {
	old, next := flatten(from), flatten(to)
	paths := slices.AppendSeq(slices.Collect(maps.Keys(old)), maps.Keys(next))
	slices.Sort(paths)
	for _, path := range slices.Compact(paths) {
		if old[path] != next[path] {
			changes = append(changes, api.FieldChange{Field: path, From: old[path], To: next[path]})
		}
	}
	return changes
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
