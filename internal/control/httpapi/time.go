package httpapi

import (
	"fmt"
	"reflect"
	"strings"
	"time"
)

const timeRule = "must have a year from 1 to 9999 in UTC, and an offset of less than 24 hours"

// isEncodable reports whether t can be written as JSON, also after conversion to UTC. Go parses
// times that it refuses to write.
func isEncodable(t time.Time) bool {
	const day = 24 * 60 * 60
	_, offset := t.Zone()
	year := t.UTC().Year()
	validOffset := -day < offset && offset < day
	validYear := 1 <= year && year <= 9999
	return validOffset && validYear
}

// unmarshalBody is unmarshalStrict, but also refuses times that are not encodable.
func unmarshalBody(data []byte, v any) error {
	if err := unmarshalStrict(data, v); err != nil {
		return err
	}
	if path, found := findBadTime(reflect.ValueOf(v)); found {
		return markedError(strings.TrimPrefix(path, "."), timeRule)
	}
	return nil
}

// findBadTime searches v for a time that is not encodable, and returns its JSON path, such as
// ".lines[2].at".
func findBadTime(v reflect.Value) (path string, found bool) {
	switch v.Kind() {
	case reflect.Pointer:
		return findBadTime(v.Elem())
	case reflect.Slice:
		if v.Type().Elem().Kind() == reflect.Uint8 {
			return "", false // a byte slice holds no time, and may be long
		}
		for i := range v.Len() {
			if path, found := findBadTime(v.Index(i)); found {
				return fmt.Sprintf("[%d]%s", i, path), true
			}
		}
	case reflect.Map:
		if v.Type().Elem().Kind() == reflect.String {
			return "", false
		}
		for entry := v.MapRange(); entry.Next(); {
			if path, found := findBadTime(entry.Value()); found {
				return fmt.Sprintf(".%v%s", entry.Key(), path), true
			}
		}
	case reflect.Struct:
		if v.Type() == reflect.TypeFor[time.Time]() && v.CanInterface() {
			t, _ := reflect.TypeAssert[time.Time](v)
			return "", !isEncodable(t)
		}
		for i := range v.NumField() {
			if path, found := findBadTime(v.Field(i)); found {
				if name, _, _ := strings.Cut(v.Type().Field(i).Tag.Get("json"), ","); name != "" {
					path = "." + name + path
				}
				return path, true
			}
		}
	}
	return "", false
}
