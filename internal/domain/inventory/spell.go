package inventory

import (
	"encoding/json"
	"maps"
	"slices"
	"strconv"

	"muster.internal/api"
)

// spell writes an object as encoding/json does, names in order. What decode makes
// is written here, since a machine's object has hundreds of values; the rest, and
// each text with a sign that has to be escaped, is left to that package.
func spell(root any) (json.RawMessage, error) {
	b, err := appendJSON(make([]byte, 0, 2048), root)
	if err != nil {
		return nil, api.Invalid("sysinfo", "it cannot be written again: %v", err)
	}
	return b, nil
}

func appendJSON(b []byte, v any) (_ []byte, err error) {
	switch v := v.(type) {
	case nil:
		return append(b, "null"...), nil
	case bool:
		return strconv.AppendBool(b, v), nil
	case string:
		return appendText(b, v)
	case []any:
		b = append(b, '[')
		for i, e := range v {
			if i > 0 {
				b = append(b, ',')
			}
			if b, err = appendJSON(b, e); err != nil {
				return nil, err
			}
		}
		return append(b, ']'), nil
	case map[string]any:
		b = append(b, '{')
		for i, k := range slices.Sorted(maps.Keys(v)) {
			if i > 0 {
				b = append(b, ',')
			}
			if b, err = appendText(b, k); err != nil {
				return nil, err
			}
			if b, err = appendJSON(append(b, ':'), v[k]); err != nil {
				return nil, err
			}
		}
		return append(b, '}'), nil
	}
	other, err := json.Marshal(v)
	return append(b, other...), err
}

func appendText(b []byte, s string) ([]byte, error) {
	for i := range len(s) {
		if c := s[i]; c < ' ' || c > '~' || c == '"' || c == '\\' || c == '<' || c == '>' || c == '&' {
			escaped, err := json.Marshal(s)
			return append(b, escaped...), err
		}
	}
	return append(append(append(b, '"'), s...), '"'), nil
}
