package strictjson

import (
	"encoding/json"
	"fmt"
	"reflect"
	"runtime"
	"strings"
	"testing"
	"time"
)

type inner struct {
	Mode string `json:"mode"`
}

type document struct {
	inner
	Count   *int              `json:"count"`
	Items   []inner           `json:"items"`
	Labels  map[string]string `json:"labels"`
	Content string            `json:"content"`
	When    time.Time         `json:"when"`
	Data    []byte            `json:"data"`
	Raw     json.RawMessage   `json:"raw"`
	Plain   bool
	Hidden  string `json:"-"`
}

var unmarshalCases = map[string]string{
	`{"mode":"a\n\ud83d\ude00\u0000","count":2,"items":[{"mode":"b"},{}],"data":"AAE=","raw":[1, {}],"plain":true}`: "",
	`{"Mode":"a","count":null,"items":[],"labels":{},"when":"2026-01-02T03:04:05Z"}`:                                "",
	`{"labels":{"http_proxy":"a","HTTP_PROXY":"b","empty":null}}`:                                                   "",

	`{"mode":"a","mode":"b"}`:                "mode: appears more than once",
	`{"mode":"a","MODE":"b"}`:                "MODE: appears more than once",
	`{"mode":"a","m\u006fde":"b"}`:           "mode: appears more than once",
	`{"items":[],"item\u017f":[]}`:           "item\u017f: appears more than once",
	`{"count":null,"count":1}`:               "count: appears more than once",
	`{"items":[{},{"mode":"a","Mode":"a"}]}`: "items[1].Mode: appears more than once",
	`{"labels":{"a":"","a":"b"}}`:            "labels.a: appears more than once",
	`{"raw":[{"a":1,"a":2}]}`:                "raw[0].a: appears more than once",
	`{"hidden":"a"}`:                         `unknown field "hidden"`,
	`{"items":[{"mood":"a"}]}`:               `items[0]: unknown field "mood"`,
	`{"when":"hunter2"}`:                     "when: cannot be decoded",
	`{"mode":644}`:                           "mode: must be a quoted string, not a number",
	`{"count":1.5}`:                          "count: must be an integer, not a fraction or a number out of range",
	`{"items":{}}`:                           "items: must be a list, not an object",
	`[]`:                                     "must be an object, not a list",
	"{\"mode\":\"\xff\"}":                    "mode: must be UTF-8",
	"{\"labels\":{\"\xff\":\"\"}}":           "labels.\ufffd: must be UTF-8",
	`{"content":"\udc80"}`:                   `content: contains a \u escape that is half of a surrogate pair; use content_base64 for a binary file`,
	"{\"mood\":1,\n\"mode\":\"a\",}":         "line 2: invalid character '}' looking for beginning of object key string",
	"{\"items\":[\n":                         "line 2: unexpected end of input",
	``:                                       "line 1: unexpected end of input",
	`{} {}`:                                  "unexpected data after the closing brace",
}

func TestUnmarshal(t *testing.T) {
	for text, want := range unmarshalCases {
		got := ""
		if err := Unmarshal([]byte(text), new(document)); err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

func TestUnmarshalKnown(t *testing.T) {
	var d document
	if err := UnmarshalKnown([]byte(`{"later":[1],"mode":"a"}`), &d); err != nil || d.Mode != "a" {
		t.Errorf("got %+v, %v", d, err)
	}
	if UnmarshalKnown([]byte(`{"later":[1],"mode":"a","Mode":"b"}`), &d) == nil {
		t.Error("a repeated field was accepted")
	}
}

func TestDecodeContinuesAfterFlaws(t *testing.T) {
	var d document
	errs := NewReader([]byte(`{"count":"1","items":[{"x":1}],"mode":"a"}`), Options{}).Decode(&d)
	if len(errs) != 2 || errs[1].Field != "items[0].x" || errs[1].Message != "unknown field; valid fields are mode" || d.Mode != "a" {
		t.Errorf("got %+v, %v", d, errs)
	}
	long := strings.Repeat("n", 1<<20)
	errs = NewReader([]byte(`{"raw":{"`+long+`":{`+strings.Repeat(`"a":1,`, 1000)+`"a":1}}}`), Options{}).Decode(&d)
	if len(errs) != maxFlaws || len(errs[0].Field) > 2*maxField {
		t.Errorf("%d errors, the first with a field of %d bytes", len(errs), len(errs[0].Field))
	}
}

func TestReadInPieces(t *testing.T) {
	r := NewReader([]byte("{\"items\": [\n{\"mode\":\"a\"},\n\n {\"mode\":1}],\n\"items\": []}"), Options{})
	var got []string
	err := r.Members(func(string) error {
		return r.Elements(func() error {
			line, from := r.Line(), r.Offset()
			flaws := r.Decode(new(inner))
			got = append(got, fmt.Sprintf("%d %s %v", line, r.Since(from), flaws))
			return nil
		})
	})
	want := []string{`2 {"mode":"a"} []`, `4 {"mode":1} [mode: must be a quoted string, not a number]`}
	if !reflect.DeepEqual(got, want) || fmt.Sprint(err) != "items: appears more than once" || r.Close() != err {
		t.Errorf("got %q, %v, %v", got, err, r.Close())
	}
}

func TestMaxBytesAppliesToEachDecode(t *testing.T) {
	r := NewReader([]byte(`[{"mode":"a"},{"mode":"b"},{"mode":"a longer one"},{}]`), Options{MaxBytes: 13})
	count := 0
	err := r.Elements(func() error { count++; return r.Decode(new(inner)).First() })
	if count != 3 || fmt.Sprint(err) != "has more than 13 bytes" {
		t.Errorf("stopped at element %d: %v", count, err)
	}
}

func TestLimits(t *testing.T) {
	o := Options{MaxDepth: 2, MaxValues: 5, RefuseNUL: true, Unchecked: "skip"}
	for text, want := range map[string]string{
		`{"a":[1,2],"b":3}`:   "<nil>",
		`{"a":[1,2,3,4]}`:     "a: contains more than 5 values",
		`{"a":[[]]}`:          "a: is nested more than 2 levels deep",
		`{"skip":[1,2,3,4]}`:  "skip: contains more than 5 values",
		`{"skip":{"a":{}}}`:   "skip: is nested more than 2 levels deep",
		`{"skip":["\u0000"]}`: "<nil>",
		`{"a":["\u0000"]}`:    "a[0]: may not contain NUL",
		`{"a":1e400}`:         "a: is out of range",
	} {
		if _, err := o.Parse([]byte(text)); fmt.Sprint(err) != want {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}

func lenient(onRepeat func(string)) Options {
	return Options{RepairText: true, UseNumber: true, OnRepeat: onRepeat}
}

func TestParseLenient(t *testing.T) {
	var repeated []string
	text := []byte("{\"a\":[{\"b\":1,\"b\":1e400}],\"c\":\"\xff\\u0000\"}")
	got, err := lenient(func(field string) { repeated = append(repeated, field) }).Parse(text)
	want := map[string]any{"a": []any{map[string]any{"b": json.Number("1e400")}}, "c": "\ufffd\x00"}
	if err != nil || !reflect.DeepEqual(got, want) || fmt.Sprint(repeated) != "[a[0].b]" {
		t.Errorf("got %v, repeated %v, error %v", got, repeated, err)
	}
}

// Whatever this package accepts, encoding/json reads in the same way. They agree on what is JSON.
func FuzzAgreesWithStandardLibrary(f *testing.F) {
	for text := range unmarshalCases {
		f.Add([]byte(text))
	}
	for _, text := range []string{`"\ud800"`, `"\ud800\u0041"`, `"\ud800\n"`, "\"\xe2\x82\"", `[}`, `{1:2}`, `{{}}`, `[1,]`, `01`, "{}\x00"} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		var ours, theirs document
		if Unmarshal(text, &ours) == nil {
			if err := json.Unmarshal(text, &theirs); err != nil || !reflect.DeepEqual(ours, theirs) {
				t.Fatalf("%q: got %+v, want %+v, %v", text, ours, theirs, err)
			}
		}
		got, err := lenient(func(string) {}).Parse(text)
		if (err == nil) != json.Valid(text) {
			t.Fatalf("%q: error %v", text, err)
		}
		var want any
		in := json.NewDecoder(strings.NewReader(string(text)))
		if in.UseNumber(); err == nil && (in.Decode(&want) != nil || !reflect.DeepEqual(got, want)) {
			t.Fatalf("%q: got %#v, want %#v", text, got, want)
		}
	})
}

func TestLongListIsAllocatedOnce(t *testing.T) {
	type element [1000]byte
	type document struct{ List []struct{ Padding element } }
	const length = 20_000
	text := []byte(`{"List": [` + strings.Repeat("{},", length-1) + `{}]}`)
	tests := []struct {
		name       string
		options    Options
		wantLength int // at most; a limit stops the reader early
	}{
		{"no limit", Options{}, length},
		{"limit on values", Options{MaxValues: 2000}, 2000},
		{"limit on bytes", Options{MaxBytes: 6000}, 2000},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			var got document
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			err := test.options.Unmarshal(text, &got)
			runtime.ReadMemStats(&after)
			if wantError := test.wantLength < length; (err != nil) != wantError {
				t.Fatalf("Unmarshal returned the error %v; want an error: %t", err, wantError)
			}
			allocated, limit := after.TotalAlloc-before.TotalAlloc, uint64(2*test.wantLength*len(element{}))
			if allocated > limit {
				t.Errorf("Unmarshal allocated %d bytes for %d elements; want at most %d", allocated, len(got.List), limit)
			}
		})
	}
}
