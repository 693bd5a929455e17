package strictjson

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// Unmarshal decodes the JSON text and stores the result in *into, as Reader.Decode does. It
// returns the first error in the text as an *Error.
func Unmarshal(text []byte, into any) error { return Options{}.Unmarshal(text, into) }

// UnmarshalKnown is like Unmarshal, but ignores unknown fields. Use it to decode only part of a
// document, or a document that a newer version may have written.
func UnmarshalKnown(text []byte, into any) error {
	return Options{IgnoreUnknown: true}.Unmarshal(text, into)
}

// Unmarshal is like the package's function Unmarshal, with the options o.
func (o Options) Unmarshal(text []byte, into any) error {
	r := NewReader(text, o)
	r.Decode(into)
	return r.firstError()
}

// Decode decodes the next JSON value and stores the result in *into. It continues after an
// unknown field or a value of the wrong type, and returns up to 100 such errors. The caller can thus
// use the decoded fields to say which object has an error. An error that stops the Reader is not in
// the result; see Err.
//
// Decode follows the struct tags and Unmarshalers of encoding/json, except the option "string" and
// embedded pointers. Field names match in any case, so "mode" after "Mode" is a repeated field. The
// keys of a map are case-sensitive.
func (r *Reader) Decode(into any) Errors {
	if r.options.MaxBytes > 0 {
		r.maxOffset = r.Offset() + r.options.MaxBytes
	}
	r.flaws = nil
	r.decode(reflect.ValueOf(into).Elem())
	r.maxOffset = 0
	return r.flaws
}

// decode reads the next value into v, which must be addressable. It handles strings, integers,
// structs, maps and slices itself, and leaves everything else to encoding/json.
func (r *Reader) decode(v reflect.Value) {
	next := r.Peek()
	for v.Kind() == reflect.Pointer && next != 'n' { // null allocates nothing
		if v.IsNil() {
			v.Set(reflect.New(v.Type().Elem()))
		}
		v = v.Elem()
	}
	switch v.Addr().Interface().(type) {
	case EmptyNoter: // decoded below, even if it has an UnmarshalJSON method for encoding/json
	case json.Unmarshaler, encoding.TextUnmarshaler:
		r.decodeWhole(v)
		return
	}
	switch kind := v.Kind(); {
	case next == '"' && kind == reflect.String:
		v.SetString(string(r.readString()))
	case next == '0' && v.CanInt(): // Peek returns '0' for every number
		n, err := strconv.ParseInt(string(r.next()), 10, v.Type().Bits())
		v.SetInt(n)
		if err != nil {
			r.report(WrongType, "must be an integer, not "+otherNumber)
		}
	case next == '{' && kind == reflect.Struct:
		r.decodeStruct(v)
	case next == '{' && kind == reflect.Map && v.Type().Key().Kind() == reflect.String:
		r.decodeMap(v)
	case next == '[' && kind == reflect.Slice:
		r.decodeSlice(v)
	default:
		r.decodeWhole(v)
	}
}

// An EmptyNoter is a struct for which an empty string means something else than an omitted field.
type EmptyNoter interface {
	// NoteEmpty is called after the struct has been decoded, with the JSON name of each field that was
	// given as "". It is not called for null.
	NoteEmpty(field string)
}

func (r *Reader) decodeStruct(v reflect.Value) {
	fields, seen := fieldsOf(v.Type()), map[int]bool{}
	noter, notesEmpty := v.Addr().Interface().(EmptyNoter)
	var empty []string
	r.members(func(name string) {
		i := slices.IndexFunc(fields.all, func(f field) bool { return strings.EqualFold(f.name, name) })
		if i >= 0 {
			r.checkRepeat(seen[i])
			seen[i] = true
			value := v.FieldByIndex(fields.all[i].index)
			isNoted := notesEmpty && r.Peek() == '"'
			r.decode(value)
			if isNoted && value.IsZero() {
				empty = append(empty, fields.all[i].name)
			}
			return
		}
		if !r.options.IgnoreUnknown && len(r.flaws) < maxFlaws {
			r.report(UnknownField, fields.unknownMessage)
			last := r.flaws[len(r.flaws)-1]
			last.Valid, last.In = fields.names, v.Type()
		}
		r.skip()
	})
	for _, name := range empty {
		noter.NoteEmpty(name)
	}
}

// longList is the length at which decodeSlice counts the elements of a list, to allocate the slice once.
// Growing a long slice step by step would allocate five times its size.
const longList = 256

func (r *Reader) decodeSlice(v reflect.Value) {
	start := r.Offset()
	v.Set(reflect.MakeSlice(v.Type(), 0, 0))
	r.elements(func() {
		room := 1
		if v.Len() == longList {
			room = max(room, r.countElements(start)-longList)
		}
		v.Grow(room)
		v.SetLen(v.Len() + 1)
		r.decode(v.Index(v.Len() - 1))
	})
}

// countElements returns the length of the list that follows the given offset. It counts no further than
// the limits and the syntax allow the Reader to go.
func (r *Reader) countElements(offset int) int {
	text := r.text
	if r.maxOffset > 0 {
		text = text[:min(len(text), r.maxOffset)]
	}
	in := newTokenizer(bytes.TrimLeft(text[min(offset, len(text)):], space+",:"))
	if _, err := in.ReadToken(); err != nil { // the opening bracket
		return 0
	}
	limit := cmp.Or(r.options.MaxValues, math.MaxInt)
	count := 0
	for count < limit && in.SkipValue() == nil {
		count++
	}
	return count
}

func (r *Reader) decodeMap(v reflect.Value) {
	v.Set(reflect.MakeMap(v.Type()))
	key, element := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
	r.members(func(name string) {
		key.SetString(name)
		r.checkRepeat(v.MapIndex(key).IsValid())
		element.SetZero()
		r.decode(element)
		v.SetMapIndex(key, element)
	})
}

// decodeWhole checks the text of the next value, and then has encoding/json decode it into v. It
// records a decoding error in r.flaws, with a message that does not quote the value.
func (r *Reader) decodeWhole(v reflect.Value) {
	text := r.checkedText()
	if r.err != nil {
		return
	}
	err := json.Unmarshal(text, v.Addr().Interface())
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		r.report(WrongType, "must be "+describeType(wrong.Type)+", not "+describeValue(wrong.Value))
		if len(r.flaws) < maxFlaws {
			last := r.flaws[len(r.flaws)-1]
			last.Found, _, _ = strings.Cut(wrong.Value, " ") // wrong.Value may be "number 1.5"
			if wrong.Type.Kind() == reflect.Struct {
				last.Valid = fieldsOf(wrong.Type).names
			}
		}
	} else if inner, ok := errors.AsType[*Error](err); ok && len(r.flaws) < maxFlaws {
		// An UnmarshalJSON method returned one of this package's errors, whose path is relative to v.
		inner.Field = Join(r.path.String(), inner.Field)
		r.flaws = append(r.flaws, inner)
	} else if err != nil {
		r.report(WrongType, "cannot be decoded") // the error may quote the value
	}
}

// describeType names the JSON value that a Go type needs, for an error message.
func describeType(t reflect.Type) string {
	switch t.Kind() {
	case reflect.String:
		return "a quoted string"
	case reflect.Bool:
		return "true or false"
	case reflect.Slice:
		return "a list"
	case reflect.Struct, reflect.Map:
		return "an object"
	case reflect.Float32, reflect.Float64:
		return "a number"
	}
	return "an integer"
}

const otherNumber = "a fraction or a number out of range"

// describeValue rewords the Value of a json.UnmarshalTypeError.
func describeValue(value string) string {
	switch {
	case value == "object":
		return "an object"
	case value == "array":
		return "a list"
	case strings.HasPrefix(value, "number "): // followed by the number
		return otherNumber
	}
	return "a " + value
}

// structFields describes the JSON fields of a struct type.
type structFields struct {
	all            []field
	names          []string // sorted
	unknownMessage string   // the error message for a field that the struct lacks
}

type field struct {
	name  string // in JSON
	index []int  // for reflect.Value.FieldByIndex
}

var fieldCache sync.Map // from reflect.Type to *structFields

func fieldsOf(t reflect.Type) *structFields {
	if cached, found := fieldCache.Load(t); found {
		return cached.(*structFields)
	}
	fields := &structFields{all: listFields(t, nil)}
	var names []string
	for _, f := range fields.all {
		names = append(names, f.name)
	}
	slices.Sort(names)
	fields.names = slices.Compact(names)
	fields.unknownMessage = "unknown field; valid fields are " + strings.Join(fields.names, ", ")
	fieldCache.Store(t, fields)
	return fields
}

// listFields returns the JSON fields of the struct type t. If t is embedded, the argument parent is
// its index path in the outermost struct. The fields of embedded structs come last, so that a search
// by name finds the outermost field, as in Go.
func listFields(t reflect.Type, parent []int) (own []field) {
	var embedded []field
	for i := range t.NumField() {
		f, index := t.Field(i), append(slices.Clip(parent), i)
		switch name, _, _ := strings.Cut(f.Tag.Get("json"), ","); {
		case name == "" && f.Anonymous && f.Type.Kind() == reflect.Struct:
			embedded = append(embedded, listFields(f.Type, index)...)
		case name != "-" && f.IsExported():
			own = append(own, field{cmp.Or(name, f.Name), index})
		}
	}
	return append(own, embedded...)
}
