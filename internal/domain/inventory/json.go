package inventory

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/api/strictjson"
)

const (
	maxBytes = 5 << 20 // the size of the largest JSON document that an unmodified SmartOS agent may send
	maxDepth = 32
)

// decode parses one JSON object, after checking its size and depth. It replaces the values
// that databases, shells or other JSON parsers cannot handle, and warns about them.
func (w *warnings) decode(b []byte) (map[string]any, error) {
	if len(b) > maxBytes {
		return nil, api.Invalid("sysinfo", "%d bytes exceed the limit of %d", len(b), maxBytes)
	}
	o := w.lenientOptions("sysinfo")
	o.MaxDepth = maxDepth
	v, err := o.Parse(EscapeControls(b))
	switch e, failed := errors.AsType[*strictjson.Error](err); {
	case !failed:
	case e.Flaw == strictjson.OverLimit:
		return nil, api.Invalid("sysinfo", "nested more than %d levels deep", maxDepth)
	case e.Flaw == strictjson.TrailingData:
		return nil, api.Invalid("sysinfo", "unexpected data after the JSON object")
	default:
		return nil, api.Invalid("sysinfo", "invalid JSON: %s", e.Message)
	}
	root, ok := v.(map[string]any)
	if !ok {
		return nil, api.Invalid("sysinfo", "must be a JSON object")
	}
	if !isSound(root) { // a quick check, so that most objects skip the slower repair, which builds field paths
		w.repair("sysinfo", root)
	}
	return root, nil
}

// lenientOptions returns parser options that accept invalid text and repeated fields. Each repeated field
// adds a warning to w, whose path starts with parent.
func (w *warnings) lenientOptions(parent string) strictjson.Options {
	warn := func(field string) { w.add(strictjson.Join(parent, field), repeated) }
	return strictjson.Options{RepairText: true, UseNumber: true, OnRepeat: warn}
}

// decode is like warnings.decode, but discards the warnings.
func decode(b []byte) (map[string]any, error) { return new(warnings).decode(b) }

// encode returns the canonical JSON of a decoded object: compact, with sorted keys.
func encode(root any) (json.RawMessage, error) {
	b, err := json.Marshal(root)
	if err != nil {
		return nil, api.Invalid("sysinfo", "cannot be encoded as JSON: %v", err)
	}
	return b, nil
}

// EscapeControls escapes the raw control characters inside the strings of a JSON text, which JSON forbids.
// They occur when a shell script prints firmware strings into JSON without escaping them.
func EscapeControls(b []byte) []byte {
	var out []byte
	copied := 0     // b[:copied] is already in out
	quoted := false // b[i] is inside a string
	for i := 0; i < len(b); i++ {
		switch c := b[i]; {
		case quoted && c == '\\':
			i++
		case c == '"':
			quoted = !quoted
		case quoted && c < ' ':
			out = fmt.Appendf(append(out, b[copied:i]...), `\u%04x`, c)
			copied = i + 1
		}
	}
	if out == nil {
		return b
	}
	return append(out, b[copied:]...)
}

// isSoundText reports whether a decoded string contains neither NUL nor U+FFFD, which the parser puts in
// place of invalid UTF-8.
func isSoundText(s string) bool {
	return !strings.ContainsRune(s, 0) && !strings.ContainsRune(s, utf8.RuneError)
}

func replaceNUL(s string) string { return strings.ReplaceAll(s, "\x00", "\ufffd") }

// isSound reports whether a decoded value needs no repair.
func isSound(v any) bool {
	switch v := v.(type) {
	case string:
		return isSoundText(v)
	case json.Number:
		_, err := v.Float64()
		return err == nil
	case []any:
		return !slices.ContainsFunc(v, func(e any) bool { return !isSound(e) })
	case map[string]any:
		for k, e := range v {
			if !isSoundText(k) || !isSound(e) {
				return false
			}
		}
	}
	return true
}

// shortField joins a field's name to its parent's path, and truncates the result. Otherwise long keys
// in nested objects could make building the paths take quadratic time.
func shortField(parent, name string) string {
	return fmt.Sprintf("%.120s", strictjson.Join(parent, name))
}

// repair returns the decoded JSON value v with U+FFFD in place of NUL, and with numbers that are out of
// range turned into strings. It adds a warning for each bad value. field is the path of v. Lists and
// objects are modified in place.
func (w *warnings) repair(field string, v any) any {
	switch v := v.(type) {
	case string:
		if !isSoundText(v) {
			w.add(field, notText)
			return replaceNUL(v)
		}
	case json.Number:
		if _, err := v.Float64(); err != nil {
			w.add(field, notPlausible, v)
			return v.String()
		}
	case []any:
		for i, e := range v {
			v[i] = w.repair(field+"["+strconv.Itoa(i)+"]", e)
		}
	case map[string]any:
		for _, k := range slices.Sorted(maps.Keys(v)) {
			e, at := v[k], shortField(field, k)
			if !isSoundText(k) {
				w.add(at, "its name "+notText)
				delete(v, k)
			}
			v[replaceNUL(k)] = w.repair(at, e)
		}
	}
	return v
}

// A reader extracts typed values from a JSON object. A bad value reads as absent or
// repaired, with a warning that has the path of the field.
type reader struct {
	object   map[string]any
	name     string
	parent   *reader
	warnings *warnings
}

// path returns the dotted path from the root to key.
func (r *reader) path(key string) string {
	if r.parent == nil {
		return r.name + "." + key
	}
	return r.parent.path(r.name) + "." + key
}

func (r *reader) warn(key, format string, args ...any) { r.warnings.add(r.path(key), format, args...) }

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
		return r.cleanText(key, v)
	}
	r.warn(key, "is not a string; it was ignored")
	return ""
}

// cleanText returns s, which was read at key, as short printable text. It warns if s needed repair.
func (r *reader) cleanText(key, s string) string {
	clean, problem := cleanText(s)
	if problem == "" {
		return s
	}
	r.warn(key, "%s", problem)
	return trimPadding(clean)
}

const notPlausible = "%.40q is not a plausible value; it was ignored"

// readInt returns the integer at key if it is from 0 to limit. Stock SmartOS agents encode
// integers as strings.
func (r *reader) readInt(key string, limit int64) int64 {
	s := r.readString(key)
	if s == "" {
		return 0
	}
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		r.warn(key, notPlausible, s)
		return 0
	}
	if n < 0 || n > limit {
		r.warn(key, notPlausible, s)
		return 0
	}
	return n
}

// readStrings returns the first maxNICs strings of the list at key.
func (r *reader) readStrings(key string) []string {
	list, ok := r.object[key].([]any)
	if !ok && r.object[key] != nil {
		r.warn(key, "is not a list; it was ignored")
	}
	if len(list) > maxNICs {
		r.warn(key, "has more than %d entries; the others were ignored", maxNICs)
		list = list[:maxNICs]
	}
	var all []string
	for _, e := range list {
		if s, ok := e.(string); ok {
			all = append(all, r.cleanText(key, s))
		} else {
			r.warn(key, "has an entry that is not a string; it was ignored")
		}
	}
	return all
}

// readObject returns a reader for the object at key. If there is no object, the reader is empty.
func (r *reader) readObject(key string) *reader {
	c := &reader{name: key, parent: r, warnings: r.warnings}
	switch v := r.object[key].(type) {
	case nil:
	case map[string]any:
		c.object = v
	default:
		r.warn(key, "is not an object; it was ignored")
	}
	return c
}

// readInto decodes the value at key and stores it through the pointer into. It reports whether the
// stored value is not zero. It neither shortens strings nor removes unprintable characters from them.
func (r *reader) readInto(key string, into any) bool {
	if r.object[key] == nil {
		return false
	}
	b, _ := json.Marshal(r.object[key]) // cannot fail, because the value was decoded from JSON
	v := reflect.ValueOf(into).Elem()
	r.warnings.decodeField(b, r.path(key), v)
	return !v.IsZero()
}
