package admission

import (
	"encoding/json"
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
)

var hostile = "a\nb\x1b[2J\u009b" + strings.Repeat("é", 8000)

// visit calls f for every string in v that is not verbatim, after giving each list, map and
// pointer an element.
func visit(v reflect.Value, path string, f func(path string, v reflect.Value)) {
	switch v.Kind() {
	case reflect.String:
		f(path, v)
	case reflect.Pointer:
		if v.IsNil() {
			v.Set(reflect.New(v.Type().Elem()))
		}
		visit(v.Elem(), path, f)
	case reflect.Slice:
		if v.Len() == 0 && v.Type().Elem().Kind() != reflect.Uint8 {
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		}
		for i := range v.Len() {
			visit(v.Index(i), path+"[]", f)
		}
	case reflect.Map:
		key, element := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		for entry := v.MapRange(); entry.Next(); {
			key.Set(entry.Key())
			element.Set(entry.Value())
		}
		visit(key, path+".key", f)
		visit(element, path+".value", f)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(key, element)
	case reflect.Struct:
		for i := range v.NumField() {
			if sf := v.Type().Field(i); sf.IsExported() && sf.Tag != `json:"-"` && !exceptions[field{v.Type(), sf.Name}].verbatim {
				visit(v.Field(i), path+"."+sf.Name, f)
			}
		}
	}
}

// The messages are taken from the services, so a new one is tested too.
func TestEveryTextOfEveryMessageIsBounded(t *testing.T) {
	texts := 0
	for _, service := range []reflect.Type{reflect.TypeFor[api.LinkService](), reflect.TypeFor[api.AgentService](), reflect.TypeFor[api.ReplicaLinkService]()} {
		for method := range service.Methods() {
			if method.Type.NumIn() < 2 {
				continue
			}
			message := reflect.New(method.Type.In(1))
			visit(message, "", func(_ string, v reflect.Value) { v.SetString(hostile) })
			if err := Bound(message.Interface()); err != nil {
				t.Errorf("%s: %v", method.Name, err)
			}
			visit(message, method.Name, func(path string, v reflect.Value) {
				s := strings.ReplaceAll(v.String(), "\ufffd", "")
				if path == "LinkLogs.LogBatch.Lines[].Message" {
					s = strings.ReplaceAll(s, "\n", "")
				}
				if texts++; len(s) > maxRef || !api.Printable(s) {
					t.Errorf("%s is %.20q, of %d bytes", path, s, len(s))
				}
			})
		}
	}
	if texts < 150 {
		t.Errorf("only %d texts were checked", texts)
	}
}

func TestExceptionsNameFields(t *testing.T) {
	for f := range exceptions {
		if sf, found := f.of.FieldByName(f.name); !found || len(sf.Index) != 1 {
			t.Errorf("%s has no field %s", f.of, f.name)
		}
	}
}

func TestBoundKeepsHonestValues(t *testing.T) {
	ref := resource.Ref("file:/\u200c" + strings.Repeat("d/", 2000))
	r := resource.Report{Lines: []resource.Line{{Ref: ref, Outcome: resource.Outcome(strings.Repeat("x", 6<<20)), Reason: "E: one\nE: \x1b[1mtwo\n"}}}
	if err := Bound(&r); err != nil {
		t.Fatal(err)
	}
	if l := r.Lines[0]; l.Ref != ref || l.Reason != "E: one E: two" || len(l.Outcome) != MaxText {
		t.Errorf("got %.100q, %q and an outcome of %d bytes", l.Ref, l.Reason, len(l.Outcome))
	}
	p := api.Profile{Profile: json.RawMessage(`{"arch":"a\"\\","newer":[1e400,{"a\nb":"` + strings.Repeat("y", 600) + `"}]}`)}
	want := `{"arch":"a\"\\","newer":[1e400,{"a b":"` + strings.Repeat("y", MaxText-3) + `…"}]}`
	if err := Bound(&p); err != nil || string(p.Profile) != want {
		t.Errorf("got %s, %v", p.Profile, err)
	}
}

func TestBoundRefusesLongLists(t *testing.T) {
	for field, message := range map[string]any{
		"lines":                &resource.Report{Lines: make([]resource.Line, 2*resource.MaxResources+1)},
		"lines[0].differences": &resource.Report{Lines: []resource.Line{{Differences: make([]resource.Difference, MaxItems+1)}}},
		"body":                 new(make([]api.PlacementHealth, MaxItems+1)),
		"profile":              &api.Profile{Profile: json.RawMessage(`{"x":"` + strings.Repeat("y", 256<<10) + `"}`)},
	} {
		if p, _ := errors.AsType[*api.Problem](Bound(message)); p == nil || p.Errors[0].Field != field {
			t.Errorf("%s: got %v", field, p)
		}
	}
}

func TestOnlyWhatWasIssuedCounts(t *testing.T) {
	issued := Issued{Generation: 5, Placements: map[string]bool{"own": true, "later": true}}
	asked, unasked := api.TaskResult{TaskID: resource.TaskID{Request: 5}}, api.TaskResult{TaskID: resource.TaskID{Request: 6}, OK: true}
	got := issued.Health([]api.PlacementHealth{
		{ID: "another", Generation: 5}, {ID: "own", Generation: 5, Tasks: []api.TaskResult{unasked, asked}}, {ID: "own", Healthy: true}, {ID: "later", Generation: 6},
	})
	if len(got) != 1 || got[0].ID != "own" || got[0].Healthy || !slices.Equal(got[0].Tasks, []api.TaskResult{asked}) {
		t.Errorf("health: %+v", got)
	}
	if err := issued.Report(&resource.Report{Generation: 6}); !api.IsCode(err, api.CodeConflict) {
		t.Errorf("a report on a later generation: %v", err)
	}
	r := resource.Report{Generation: 5, Reverts: []resource.Revert{{Generation: 6}, {Generation: 5}}}
	if err := issued.Report(&r); err != nil || !slices.Equal(r.Reverts, []resource.Revert{{Generation: 5}}) {
		t.Errorf("reverts: %+v, %v", r.Reverts, err)
	}
}
