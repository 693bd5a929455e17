package planning

import (
	"reflect"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// RewindTarget replaces a target that has times from the future. The waits and deadlines that count from them begin again.
func (s *Service) RewindTarget(t *store.Tx) error {
	prev, parent, err := s.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	if parent == nil {
		return nil
	}
	b, changed := withoutFuture(*parent, t.Now)
	if !changed {
		return nil
	}
	if b.ID, err = s.newBlueprintID(t.Now); err != nil {
		return err
	}
	b.Parent, b.CreatedAt, b.Reason = prev.ID, t.Now, "times from the future were set to the present, after a correction of the clock"
	encoded, err := encodeBlueprint(t, parent, &b, api.PlanReport{Parent: b.Parent, Blueprint: b.ID, Done: []api.PlanLine{{Text: b.Reason}}})
	if err != nil {
		return err
	}
	_, err = replaceTarget(t, prev, parent, encoded)
	return err
}

// withoutFuture returns a document in which every time from the future is now, and reports whether there was any. All
// its times must be those of events, which a test checks for blueprints. It copies the parts that it changes, so the
// original stays as it is.
func withoutFuture[T any](document T, now time.Time) (T, bool) {
	changed := rewind(reflect.ValueOf(&document).Elem(), now)
	return document, changed
}

// rewind changes v, which is settable, but nothing that v refers to.
func rewind(v reflect.Value, now time.Time) (changed bool) {
	copied := v
	switch {
	case v.IsZero():
	case v.Type() == reflect.TypeFor[time.Time]():
		copied, changed = reflect.ValueOf(now), clock.IsFuture(v.Interface().(time.Time), now)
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
