package manifest

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// checkShape reports each unknown field and each value of the wrong type in v, which is
// to be decoded into t. encoding/json stops at the first one, and omits its path.
func checkShape(v any, t reflect.Type, path string, report func(field, message string)) {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	object, isObject := v.(map[string]any)
	list, isList := v.([]any)
	custom := reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
	switch {
	case isObject && t.Kind() == reflect.Struct:
		fields := jsonFields(t)
		for _, key := range sortedKeys(object) {
			if field, known := fields[strings.ToLower(key)]; known {
				checkShape(object[key], field, joinPath(path, key), report)
			} else {
				report(joinPath(path, key), "unknown field; valid fields are "+strings.Join(sortedKeys(fields), ", "))
			}
		}
	case isObject && t.Kind() == reflect.Map:
		for _, key := range sortedKeys(object) {
			checkShape(object[key], t.Elem(), joinPath(path, key), report)
		}
	case isList && t.Kind() == reflect.Slice && !custom:
		for i, element := range list {
			checkShape(element, t.Elem(), fmt.Sprintf("%s[%d]", path, i), report)
		}
	case convert(v, reflect.New(t).Interface()) != nil:
		report(path, "must be "+describeType(t))
	}
}

// jsonFields returns the types of a struct's fields, by lowercase JSON name.
func jsonFields(t reflect.Type) map[string]reflect.Type {
	fields := map[string]reflect.Type{}
	for _, f := range reflect.VisibleFields(t) {
		if name, _, _ := strings.Cut(f.Tag.Get("json"), ","); name != "" && name != "-" {
			fields[strings.ToLower(name)] = f.Type
		}
	}
	return fields
}

func describeType(t reflect.Type) string {
	switch t.Kind() {
	case reflect.String:
		return "a string; put the value in quotes"
	case reflect.Bool:
		return "true or false"
	case reflect.Slice:
		return "a list"
	case reflect.Struct, reflect.Map:
		return "an object with string keys"
	}
	return "an integer"
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
