package shipped

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// Decode is like module.Decode. If the text names a built-in module in its field shipped, it is
// a JSON merge patch (RFC 7396) for that module.
func Decode(text []byte, read module.SourceReader) (module.Module, []resource.FieldError) {
	patch := decodeObject(text)
	name, isPatch := patch["shipped"].(string)
	if !isPatch {
		return module.Decode(text, read)
	}
	merged, err := merge(name, patch)
	if err != nil {
		return module.Module{}, []resource.FieldError{{Field: "shipped", Message: err.Error()}}
	}
	return module.Decode(merged, read)
}

func merge(name string, patch map[string]any) ([]byte, error) {
	source, found := Find(name)
	if !found {
		return nil, fmt.Errorf("no built-in module is named %.40q; available modules: %s", name, strings.Join(Names(), ", "))
	}
	base, err := source.Parse()
	if err != nil {
		return nil, err
	}
	values, _ := patch["values"].(map[string]any)
	if _, replaced := patch["resources"]; !replaced {
		for key := range values {
			if _, known := base.Values[key]; !known {
				return nil, fmt.Errorf("module %s has no value %.40q; see muster module show --shipped %[1]s", name, key)
			}
		}
	}
	text, err := json.Marshal(base)
	if err != nil {
		return nil, err
	}
	patch["shipped"] = nil
	return json.Marshal(mergePatch(decodeObject(text), patch))
}

// decodeObject returns nil unless text is an object.
func decodeObject(text []byte) (fields map[string]any) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	_ = d.Decode(&fields) // module.Decode explains the error
	return fields
}

func mergePatch(base, patch map[string]any) map[string]any {
	if base == nil {
		base = map[string]any{}
	}
	for key, value := range patch {
		switch value := value.(type) {
		case nil:
			delete(base, key)
		case map[string]any:
			inner, _ := base[key].(map[string]any)
			base[key] = mergePatch(inner, value)
		default:
			base[key] = value
		}
	}
	return base
}
