package resource

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

const plainText = `{"generation":12,"values":{"peer":"b"},"resources":[
	{"file":{"path":"/a","content":"a\n\"\\\/\b\f\r\t\u003cé\u00e9>\"","mode":"0600","owner":"a","group":"b","secret":true}, "adopt":true},
	{"directory":{"path":"/b","mode":"0700","owner":"a","group":"b"},"adopt":false},
	{"file":{"path":"/b/c","template":"{{ peer }}"},"after":["directory:/b"]},
	{"package":{"name":"b","version":"1"}}, {"service":{"name":"b"}} ],"confirm":"2m","checks":[{"id":"a","port":80}]}`

// likely are all texts that are one character away from a text.
func likely(text string) (all []string) {
	all = append(all, text)
	for at := range len(text) {
		all = append(all, text[:at], text[:at]+text[at+1:])
		for _, c := range []string{`"`, `\`, `,`, `}`, `]`, "\n", "\x00", "\x80", "0", ".", "u", "A"} {
			all = append(all, text[:at]+c+text[at:], text[:at]+c+text[at+1:])
		}
	}
	return all
}

// What is read as a plain declaration is what the library reads.
func TestPlainDeclaration(t *testing.T) {
	if _, is := plainDeclaration([]byte(plainText)); !is {
		t.Error("a usual declaration is not read as one")
	}
	n := 0
	for _, text := range likely(plainText) {
		if comparePlain(t, []byte(text)) {
			n++
		}
	}
	if n < 500 {
		t.Errorf("only %d of them are plain", n)
	}
}

func comparePlain(t *testing.T, text []byte) bool {
	d, is := plainDeclaration(text)
	if !is {
		return false
	}
	want, errs := decodeAny(text, false)
	if len(errs) > 0 || !reflect.DeepEqual(want, d) {
		t.Errorf("%q: %v %s", text, errs, cmp.Diff(want, d))
	}
	return true
}

func compareOwned(t *testing.T, text []byte) {
	want := new(Owned)
	wrong := json.Unmarshal(text, want)
	got, err := UnmarshalOwned(text)
	if (err == nil) != (wrong == nil) || err == nil && !reflect.DeepEqual(got, want) {
		t.Errorf("%q: %v, the library says %v: %s", text, err, wrong, cmp.Diff(got, want))
	}
}

func FuzzPlain(f *testing.F) {
	f.Add([]byte(whole))
	f.Add([]byte(plainText))
	f.Add([]byte(ownedText))
	f.Fuzz(func(t *testing.T, text []byte) {
		comparePlain(t, text)
		compareOwned(t, text)
	})
}

const ownedText = `{"ref":"file:/a","origin":"created","local":true,"since":"1970-01-01T00:00:01.000000002Z","generation":30,"applied":{"type":"file","owner_id":"0"}}`

// A record is read as the library reads it.
func TestUnmarshalOwned(t *testing.T) {
	o := Owned{Ref: "file:/a", Origin: OriginCreated, Local: true, Begun: true, Since: time.Unix(1, 2).UTC(), Generation: 30, Triggers: "a", Applied: State{FieldType: "file", FieldContent: Hash("a"), FieldOwnerID: "0"}}
	text := string(mustJSON(t, o))
	c := cursor{text: []byte(text)}
	if got := c.owned(); !c.ended() || !reflect.DeepEqual(*got, o) {
		t.Errorf("a usual record is not read as one: %+v", got)
	}
	adopted := o
	adopted.Origin, adopted.Found, adopted.UndoneAt = OriginAdopted, State{FieldType: "file"}, &o.Since
	escaped := strings.Replace(text, `"since":"1`, `"since":"\u0031`, 1)
	for _, text := range slices.Concat(likely(text), likely(string(mustJSON(t, adopted))), []string{escaped}) {
		compareOwned(t, []byte(text))
	}
}
