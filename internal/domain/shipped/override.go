package shipped

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// Decode is like module.Decode. But if the text has a field "shipped" that names a built-in module, the
// text is applied to that module as a JSON merge patch (RFC 7396).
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

// merge returns the JSON of the named built-in module, with the given merge patch applied. It modifies
// the patch.
func merge(name string, patch map[string]any) ([]byte, error) {
	source, found := Find(name)
	if !found {
		return nil, fmt.Errorf("no built-in module is named %.40q; available modules: %s", name, strings.Join(Names(), ", "))
	}
	base, err := source.Parse()
	if err != nil {
		return nil, err
	}

	// A value that the module does not define is a typo, unless the patch also brings resources that may use it.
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
	patch["shipped"] = nil // null keeps this field out of the result
	return json.Marshal(mergePatch(decodeObject(text), patch))
}

// decodeObject decodes a JSON object. It returns nil if text is anything else.
func decodeObject(text []byte) (fields map[string]any) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	_ = d.Decode(&fields) // module.Decode explains the error
	return fields
}

// mergePatch applies a JSON merge patch to base, in place, and returns the result. base may be nil.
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
