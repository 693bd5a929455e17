package inventory

import (
	"bytes"
	"encoding/json"
	"io"
	"strconv"
	"strings"

	"muster.internal/api"
)

const (
	maxBytes = 5 << 20 // the most that a stock SmartOS agent may send
	maxDepth = 32
	maxText  = 1024
)

// decode parses one JSON object, after checking its size and depth without allocating.
// It rejects NUL characters anywhere, because databases and shells cannot store them.
func decode(b []byte) (map[string]any, error) {
	switch {
	case len(b) > maxBytes:
		return nil, api.Invalid("sysinfo", "%d bytes exceed the limit of %d", len(b), maxBytes)
	case nestingDepth(b) > maxDepth:
		return nil, api.Invalid("sysinfo", "nested more than %d levels deep", maxDepth)
	}
	d := json.NewDecoder(bytes.NewReader(b))
	d.UseNumber()
	var v any
	if err := d.Decode(&v); err != nil {
		return nil, api.Invalid("sysinfo", "invalid JSON: %v", err)
	}
	if _, err := d.Token(); err != io.EOF {
		return nil, api.Invalid("sysinfo", "unexpected data after the JSON object")
	}
	root, ok := v.(map[string]any)
	if !ok {
		return nil, api.Invalid("sysinfo", "must be a JSON object")
	}
	if bytes.Contains(b, []byte(`\u0000`)) { // the only way to encode NUL in JSON
		if at := findNUL(root, "sysinfo"); at != "" {
			return nil, api.Invalid(at, "must not contain a NUL character")
		}
	}
	return root, nil
}

// encode returns the canonical JSON of a decoded object: compact, with sorted keys.
func encode(root any) (json.RawMessage, error) {
	b, err := json.Marshal(root)
	if err != nil {
		return nil, api.Invalid("sysinfo", "cannot be encoded as JSON: %v", err)
	}
	return b, nil
}

// nestingDepth returns the deepest nesting of brackets and braces outside strings.
func nestingDepth(b []byte) (deepest int) {
	d, quoted := 0, false
	for i := 0; i < len(b); i++ {
		switch c := b[i]; {
		case quoted && c == '\\':
			i++
		case c == '"':
			quoted = !quoted
		case quoted:
		case c == '{' || c == '[':
			d++
			deepest = max(deepest, d)
		case c == '}' || c == ']':
			d--
		}
	}
	return deepest
}

func findNUL(v any, path string) string {
	switch v := v.(type) {
	case string:
		if strings.ContainsRune(v, 0) {
			return path
		}
	case []any:
		for i, e := range v {
			if at := findNUL(e, path+"["+strconv.Itoa(i)+"]"); at != "" {
				return at
			}
		}
	case map[string]any:
		for k, e := range v {
			if strings.ContainsRune(k, 0) {
				return path
			}
			if at := findNUL(e, path+"."+k); at != "" {
				return at
			}
		}
	}
	return ""
}

// A reader extracts typed values from a JSON object. It records the first error, with
// the path of the field.
type reader struct {
	object map[string]any
	name   string
	parent *reader
	err    error
}

// path returns the dotted path from the root to the object.
func (r *reader) path() string {
	if r.parent == nil {
		return r.name
	}
	return r.parent.path() + "." + r.name
}

func (r *reader) setError(key, format string, args ...any) {
	for p := r; p != nil; p = p.parent {
		if p.err == nil {
			p.err = api.Invalid(r.path()+"."+key, format, args...)
		}
	}
}

// readString returns the string at key, or "" if it is absent. Numbers and booleans are
// converted to text.
func (r *reader) readString(key string) string {
	switch v := r.object[key].(type) {
	case nil:
		return ""
	case json.Number:
		return v.String()
	case bool:
		return strconv.FormatBool(v)
	case string:
		if len(v) > maxText {
			r.setError(key, "%d bytes exceed the limit of %d", len(v), maxText)
			return ""
		}
		return v
	}
	r.setError(key, "must be a string")
	return ""
}

// readInt returns the non-negative integer at key. Stock SmartOS agents encode integers
// as strings.
func (r *reader) readInt(key string) int64 {
	s := r.readString(key)
	if s == "" {
		return 0
	}
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil || n < 0 {
		r.setError(key, "%.40q is not a non-negative integer", s)
		return 0
	}
	return n
}

func (r *reader) readStrings(key string) []string {
	v := r.object[key]
	if v == nil {
		return nil
	}
	list, ok := v.([]any)
	if !ok || len(list) > maxNICs {
		r.setError(key, "must be a list of at most %d strings", maxNICs)
		return nil
	}
	var all []string
	for _, e := range list {
		s, ok := e.(string)
		if !ok || len(s) > maxText {
			r.setError(key, "must be a list of short strings")
			return nil
		}
		all = append(all, s)
	}
	return all
}

func (r *reader) readObject(key string) *reader {
	c := &reader{name: key, parent: r}
	switch v := r.object[key].(type) {
	case nil:
	case map[string]any:
		c.object = v
	default:
		r.setError(key, "must be an object")
	}
	return c
}
