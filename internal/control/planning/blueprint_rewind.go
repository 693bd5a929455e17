package planning

import (
	"reflect"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// RewindTarget repairs the target blueprint after the clock was set back. If the target contains times
// that are now in the future, it is replaced by a copy that has the present time in their place. Waits
// and deadlines that count from those times therefore begin again.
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
	b.Parent, b.CreatedAt = prev.ID, t.Now
	b.Reason = "times from the future were set to the present, after a correction of the clock"
	report := api.PlanReport{Parent: b.Parent, Blueprint: b.ID, Done: []api.PlanLine{{Text: b.Reason}}}
	encoded, err := encodeBlueprint(t, parent, &b, report)
	if err != nil {
		return err
	}
	_, err = replaceTarget(t, prev, parent, encoded)
	return err
}

// withoutFuture returns a copy of document in which every time in the future is replaced by now, and
// reports whether there was such a time. The original is not modified.
//
// The document must contain no deadlines, only the times of past events, because a deadline that is
// rightly in the future would be replaced too. A test checks this for blueprints.
func withoutFuture[T any](document T, now time.Time) (T, bool) {
	changed := rewind(reflect.ValueOf(&document).Elem(), now)
	return document, changed
}

// rewind replaces every future time within v by now, and reports whether there was any. v must be
// settable. Memory that v refers to through a pointer, slice or map may be shared, so it is copied
// and never modified.
func rewind(v reflect.Value, now time.Time) (changed bool) {
	copied := v // the value to store in v if anything changes; a struct is changed in place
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

// copyOf returns a shallow copy of v that is settable.
func copyOf(v reflect.Value) reflect.Value {
	copied := reflect.New(v.Type()).Elem()
	copied.Set(v)
	return copied
}
