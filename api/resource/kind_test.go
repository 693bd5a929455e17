package resource

import (
	"bytes"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// fill sets every field below v, so that a test sees those that a method has forgotten.
func fill(v reflect.Value, text string) {
	switch v.Kind() {
	case reflect.String:
		v.SetString(text)
	case reflect.Bool:
		v.SetBool(text != "b")
	case reflect.Int, reflect.Int64:
		v.SetInt(math.MinInt64 + int64(text[0]))
	case reflect.Pointer:
		if v.IsNil() {
			v.Set(reflect.New(v.Type().Elem()))
		}
		fill(v.Elem(), text)
	case reflect.Slice:
		if v.IsNil() {
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		}
		fill(v.Index(0), text)
	case reflect.Map:
		if v.IsNil() {
			v.Set(reflect.MakeMap(v.Type()))
		}
		key, element := reflect.ValueOf("key").Convert(v.Type().Key()), reflect.New(v.Type().Elem()).Elem()
		if old := v.MapIndex(key); old.IsValid() {
			element.Set(old)
		}
		fill(element, text)
		v.SetMapIndex(key, element)
	case reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i), text)
		}
	}
}

func TestEveryKind(t *testing.T) {
	if !slices.Equal(slices.Sorted(slices.Values(Kinds)), slices.Sorted(slices.Values(RemovalOrder))) {
		t.Errorf("the kinds are %v, but RemovalOrder has %v", Kinds, RemovalOrder)
	}
	for i, kind := range Kinds {
		r := Resource{After: []Ref{"a"}}
		fill(reflect.ValueOf(&r).Elem().Field(i), "<")
		text := mustJSON(t, r)
		if r.Kind() != kind || r.countKinds() != 1 || !bytes.HasPrefix(text, []byte(`{"`+kind+`":`)) {
			t.Errorf("%s: Kind is %q, and the JSON is %s", kind, r.Kind(), text)
		}
		if got := guessKey(kind, true, mustJSON(t, r.spec())); !strings.HasPrefix(got, r.Ref().Key()) {
			t.Errorf("%s: key is %q, but keyField leads to %q", kind, r.Ref().Key(), got)
		}
		if _, is := r.spec().(restartable); is != kind.IsWorkload() {
			t.Errorf("%s: a workload, and nothing else, must have triggers", kind)
		}
		if most := maxEncodedSize(reflect.ValueOf(r)); most < len(text) {
			t.Errorf("%s: %d bytes exceed the bound of %d", kind, len(text), most)
		}
		clone := r.Clone()
		if !reflect.DeepEqual(clone, r) {
			t.Errorf("%s: the clone is %s, not %s", kind, mustJSON(t, clone), text)
		}
		fill(reflect.ValueOf(&clone).Elem().Field(i), "b")
		if clone.After[0] = "b"; !bytes.Equal(mustJSON(t, r), text) {
			t.Errorf("%s: changing a clone made the original %s", kind, mustJSON(t, r))
		}
	}
}
