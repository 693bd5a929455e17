package clock

import (
	"reflect"
	"time"
)

// Rewind returns a document in which every time from the future is now, and reports whether there was any. All
// its times must be those of events. It copies the parts that it changes, so the original stays as it is.
func Rewind[T any](document T, now time.Time) (T, bool) {
	changed := rewind(reflect.ValueOf(&document).Elem(), now)
	return document, changed
}

// rewind changes v, which is settable, but nothing that v refers to.
func rewind(v reflect.Value, now time.Time) (changed bool) {
	copied := v
	switch {
	case v.IsZero():
	case v.Type() == reflect.TypeFor[time.Time]():
		copied, changed = reflect.ValueOf(now), IsFuture(v.Interface().(time.Time), now)
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			if v.Field(i).CanSet() && rewind(v.Field(i), now) {
				changed = true
			}
		}
	case v.Kind() == reflect.Pointer:
		copied = copyOf(v.Elem()).Addr()
		changed = rewind(copied.Elem(), now)
	case v.Kind() == reflect.Slice:
		copied = reflect.AppendSlice(reflect.Zero(v.Type()), v)
		for i := range copied.Len() {
			changed = rewind(copied.Index(i), now) || changed
		}
	case v.Kind() == reflect.Map:
		copied = reflect.MakeMap(v.Type())
		for key, value := range v.Seq2() {
			element := copyOf(value)
			changed = rewind(element, now) || changed
			copied.SetMapIndex(key, element)
		}
	}
	if changed {
		v.Set(copied)
	}
	return changed
}

func copyOf(v reflect.Value) reflect.Value {
	copied := reflect.New(v.Type()).Elem()
	copied.Set(v)
	return copied
}
