package blueprint

import (
	"bytes"
	"encoding/json"
	"maps"

	"muster.internal/api/resource"
)

// SameOwnResources reports whether two own declarations differ at most in values that only modules use.
func SameOwnResources(a, b resource.Declaration) bool {
	first, _ := json.Marshal(WithOtherValues(a, nil)) // a declaration that was parsed can be encoded
	second, _ := json.Marshal(WithOtherValues(b, nil))
	return bytes.Equal(first, second)
}

// WithOtherValues returns the own declaration d with the given values in place of those that its resources do not use.
func WithOtherValues(d resource.Declaration, others map[string]string) resource.Declaration {
	values := map[string]string{}
	maps.Copy(values, others)
	for _, name := range d.TemplateVariables() {
		delete(values, name)
		if value, isSet := d.Values[name]; isSet {
			values[name] = value
		}
	}
	d.Values, d.Resources = values, append([]resource.Resource{}, d.Resources...) // nil has another encoding
	return d
}
