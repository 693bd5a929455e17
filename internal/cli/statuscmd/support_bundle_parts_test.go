package statuscmd

import (
	"reflect"
	"slices"
	"strings"
	"testing"
)

// A field that was renamed or misspelled would silently drop out of the bundle.
func TestSupportBundleFieldsExist(t *testing.T) {
	var exists func(typ reflect.Type, path string) bool
	exists = func(typ reflect.Type, path string) bool {
		first, rest, _ := strings.Cut(path, ".")
		switch {
		case path == "" || first == "*" && rest == "":
			return true
		case typ.Kind() == reflect.Pointer || typ.Kind() == reflect.Slice:
			return exists(typ.Elem(), path)
		case typ.Kind() == reflect.Map:
			return first == "*" && exists(typ.Elem(), rest)
		}
		return typ.Kind() == reflect.Struct && slices.ContainsFunc(reflect.VisibleFields(typ), func(f reflect.StructField) bool {
			name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			return name == first && exists(f.Type, rest)
		})
	}
	for _, part := range bundleParts {
		for _, field := range part.fields {
			if !exists(part.source, field) {
				t.Errorf("%s: %s has no field %s", part.file, part.source, field)
			}
		}
	}
}
