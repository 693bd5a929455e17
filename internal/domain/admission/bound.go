package admission

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Bound turns every string in *message, which is from a node or a booter, into one short line without control
// characters. It returns a CodeInvalid problem if a list is too long. It walks the message by reflection, so a
// new field is covered without a change here.
func Bound(message any) error {
	return walker{cleans: true, defaults: limit{text: MaxText, items: MaxItems}}.run(message)
}

// Check is like Bound for the request of any other caller, but changes nothing: it refuses a text that is too long.
func Check(request any) error {
	return walker{defaults: limit{text: MaxRequestText, items: MaxItems}}.run(request)
}

// A walker applies the limits to a value.
type walker struct {
	cleans   bool  // text is cleaned and cut instead of refused
	defaults limit // for the fields that have no limit of their own
}

func (w walker) run(value any) error {
	if err := w.bound(reflect.ValueOf(value), w.defaults); err != nil {
		return api.Invalid(cmp.Or(strings.TrimPrefix(err.path, "."), "body"), "%s", err.problem)
	}
	return nil
}

// A violation is the reason why a message is refused.
type violation struct{ path, problem string }

// in prepends the enclosing field or index to the violation's path, and returns v.
func (v *violation) in(parent string) *violation {
	v.path = parent + v.path
	return v
}

// bound applies l to v and to the values in it, in place. It returns nil if v is acceptable.
func (w walker) bound(v reflect.Value, l limit) *violation {
	switch v.Kind() {
	case reflect.String:
		return w.boundText(v, l)
	case reflect.Pointer:
		return w.bound(v.Elem(), l)
	case reflect.Struct:
		return w.boundStruct(v)
	case reflect.Slice, reflect.Map:
		if v.Len() > l.items {
			return &violation{problem: fmt.Sprintf("has a length of %d, and may have at most %d", v.Len(), l.items)}
		}
		if v.Kind() == reflect.Map {
			return w.boundMap(v, l)
		}
		return w.boundList(v, l)
	case reflect.Interface, reflect.Array:
		return &violation{problem: "has a type that cannot be bounded"}
	}
	return nil
}

func (w walker) boundText(v reflect.Value, l limit) *violation {
	if !w.cleans {
		if v.Len() > l.text {
			return &violation{problem: fmt.Sprintf("has %d bytes, and may have at most %d", v.Len(), l.text)}
		}
		return nil
	}
	if v.Type() == reflect.TypeFor[resource.Ref]() {
		l = limit{text: maxRef, name: true}
	}
	v.SetString(l.clean(v.String()))
	return nil
}

// boundStruct applies the special rules for v's type, if any, and then bounds each exported field.
func (w walker) boundStruct(v reflect.Value) *violation {
	if w.cleans {
		// Some struct types, such as a hardware inventory, have their own rules for cleaning their fields.
		skipFields, err := repair(v.Addr().Interface())
		if err != nil {
			return err
		}
		if skipFields {
			return nil
		}
	} else if defaults, isDocument := documents[v.Type()]; isDocument {
		w.defaults = defaults
	}
	for i := range v.NumField() {
		if isWithinAnyLimit(v.Field(i)) {
			continue // this spares most fields the search for their limit
		}
		f := v.Type().Field(i)
		if !f.IsExported() || f.Tag == `json:"-"` {
			continue
		}
		l, inner := limitOf(v.Type(), f, w.defaults), w
		if l.verbatim {
			inner = walker{defaults: l}
		}
		if err := inner.bound(v.Field(i), l); err != nil {
			return err.in(pathOf(f))
		}
	}
	return nil
}

// pathOf returns what a field adds to the path in an error. An embedded struct and a request's body add nothing.
func pathOf(f reflect.StructField) string {
	name, _, _ := strings.Cut(cmp.Or(f.Tag.Get("json"), f.Tag.Get("query"), f.Tag.Get("path"), f.Tag.Get("header")), ",")
	if name == "" {
		return ""
	}
	return "." + name
}

// isWithinAnyLimit reports whether v is a number, a boolean or an empty string.
func isWithinAnyLimit(v reflect.Value) bool {
	switch v.Kind() {
	case reflect.Bool, reflect.Int, reflect.Int64, reflect.Float64:
		return true
	case reflect.String:
		return v.Len() == 0
	}
	return false
}

func (w walker) boundList(v reflect.Value, l limit) *violation {
	if v.Type() == reflect.TypeFor[json.RawMessage]() && w.cleans {
		return boundJSON(v.Addr().Interface().(*json.RawMessage))
	}
	if v.Type().Elem().Kind() == reflect.Uint8 {
		return nil // bytes have nothing to bound but their number
	}
	for i := range v.Len() {
		if err := w.bound(v.Index(i), l); err != nil {
			return err.in(fmt.Sprintf("[%d]", i))
		}
	}
	return nil
}

// boundMap bounds the keys and values of a map. Map entries cannot be changed in place, so each entry
// is replaced with a cleaned copy. Sorting the keys makes the result deterministic when two keys
// become equal.
func (w walker) boundMap(v reflect.Value, l limit) *violation {
	keys := v.MapKeys()
	slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) })
	for _, oldKey := range keys {
		key := reflect.New(oldKey.Type()).Elem()
		key.Set(oldKey)
		element := reflect.New(v.Type().Elem()).Elem()
		element.Set(v.MapIndex(oldKey))

		err := w.bound(key, l)
		if err == nil {
			err = w.bound(element, l)
		}
		if err != nil {
			return err.in(fmt.Sprintf(".%.64v", key))
		}
		if w.cleans {
			v.SetMapIndex(oldKey, reflect.Value{}) // deletes the entry
			v.SetMapIndex(key, element)
		}
	}
	return nil
}

// boundJSON cleans every string literal in a JSON document. It scans the text instead of decoding it
// into a type, so that it also covers fields that only a newer agent sends.
func boundJSON(raw *json.RawMessage) *violation {
	if len(*raw) == 0 {
		return nil
	}
	if !json.Valid(*raw) {
		return &violation{problem: "is not valid JSON"}
	}
	var out []byte
	for rest := []byte(*raw); ; {
		start := bytes.IndexByte(rest, '"')
		if start < 0 {
			*raw = append(out, rest...)
			return nil
		}
		// Find the closing quote, skipping escaped characters.
		end := start + 1
		for ; rest[end] != '"'; end++ {
			if rest[end] == '\\' {
				end++
			}
		}
		literal := rest[start : end+1]
		var text string
		_ = json.Unmarshal(literal, &text) // the document is valid
		if clean := (limit{}).clean(text); clean != text {
			literal, _ = json.Marshal(clean)
		}
		out = append(out, rest[:start]...)
		out = append(out, literal...)
		rest = rest[end+1:]
	}
}

// clean returns s as one line of valid UTF-8 within the limit. A text that was cut ends in an ellipsis.
func (l limit) clean(s string) string {
	const ellipsis = "…"
	maxBytes := cmp.Or(l.text, MaxText)
	forbidden := api.IsControlOrFormat
	if l.name {
		forbidden = unicode.IsControl
	}
	needsCleaning := func(r rune) bool {
		isPrintableASCII := ' ' <= r && r <= '~' // the common case needs no Unicode tables
		return !isPrintableASCII && forbidden(r)
	}

	wasCut := len(s) > maxBytes
	if wasCut {
		s = s[:maxBytes]
	}
	if !utf8.ValidString(s) || strings.ContainsFunc(s, needsCleaning) {
		s = api.OneLine(api.CleanLogText(s))
	}
	if wasCut || len(s) > maxBytes { // cleaning can make the text longer
		return strings.ToValidUTF8(s[:min(len(s), maxBytes-len(ellipsis))], "") + ellipsis
	}
	return s
}
