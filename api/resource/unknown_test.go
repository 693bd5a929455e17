package resource

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

// A declaration from a newer program is decoded as far as possible and re-encoded
// unchanged. Parse rejects the same text.
func TestUnknownResources(t *testing.T) {
	for _, c := range []struct{ text, ref, why, unclear string }{
		{`{"file":{"path":"/a","content":"<x>"}}`, "file:/a", "", ""},
		{`{"file":{"path":"/a","acl":"x"}}`, "file:/a", `the field "acl"`, ""},
		{`{"file":{"path":"/a"},"when":"x"}`, "file:/a", `the field "when"`, ""},
		{`{"file":{"path":"/a","mode":420}}`, "file:/a", "this value (file.mode: must be a quoted string, not a number)", ""},
		{`{"service":{"name":"a","masked":true}}`, "service:a.service", `the field "masked"`, ""},
		{`{"file":{"at":"/a"}}`, "file:2", `the field "at"`, "file:2"},
		{`{"tenant":{"name":"<a>","shell":"/bin/sh"},"adopt":true}`, "tenant:<a>", `the kind "tenant"`, "tenant:<a>"},
		{`{"link":{"path":"/a"},"after":["file:/first"]}`, "link:/a", `the kind "link"`, "link:/a"},
		{`{"tenant":{"id":7}}`, "tenant:2", `the kind "tenant"`, "tenant:2"},
		{`{"reboot":true}`, "resource:2", `the field "reboot"`, "resource:2"},
		{`{"file":{"path":"/a"},"package":{"name":"b"},"x":1}`, "resource:2", `the field "x"`, "resource:2"},
		{`"a text"`, "resource:2", "this value (must be an object, not a string)", "resource:2"},
	} {
		text := `{"generation":3,"later":[1],"resources":[{"file":{"path":"/first"}},` + c.text + `,{"file":{"path":"/last"},"after":["` + c.ref + `"]}]}`
		var d Declaration
		if err := json.Unmarshal([]byte(text), &d); err != nil {
			t.Errorf("%s: %v", c.text, err)
			continue
		}
		if err := d.Validate(); err != nil {
			t.Errorf("%s: %v", c.text, err)
		}
		r, why := &d.Resources[1], ""
		if r.Unknown != nil {
			why = r.Unknown.Reason
		}
		if len(d.Resources) != 3 || d.Generation != 3 || r.Ref() != Ref(c.ref) || why != c.why || d.FirstUnidentified() != Ref(c.unclear) {
			t.Errorf("%s: got ref %s, reason %s, unidentified %q", c.text, r.Ref(), why, d.FirstUnidentified())
		}
		if again := string(mustJSON(t, d)); !strings.Contains(strings.NewReplacer(`\u003c`, "<", `\u003e`, ">").Replace(again), c.text+",") {
			t.Errorf("%s is written as %s", c.text, again)
		}
		if _, err := Parse("d", []byte(text)); err == nil {
			t.Errorf("Parse accepted %s", c.text)
		}
	}
}

// Unknown resources still take part in validation, LocalOnly and redaction.
func TestUnknownResourceValidation(t *testing.T) {
	for text, want := range map[string]string{
		`{"resources":{}}`: "must be a list",
		`{"resources":[`:   "unexpected end",
		`{"resources":[{"file":{"acl":1,"path":"/a","Path":"/b"}}]}`: "resources[0].file.Path: appears more than once",
		`{"generation":1}`: "resources: is required",
		`{"resources":[{"file":{"path":"/a"}},{"file":{"path":"/a","acl":1}}]}`:                                       "resources[0] already declares file:/a",
		`{"resources":[{"file":{"path":"/a","acl":1}},{"file":{"path":"/a/b"}}]}`:                                     "is below /a",
		`{"resources":[{"package":{"name":"a"},"after":["tenant:b"]},{"tenant":{"name":"b"},"after":["package:a"]}]}`: "dependency cycle",
		`{"resources":[{"package":{"name":"a"},"after":["tenant:b"]}]}`:                                               "invalid resource reference",
		`{"resources":[{}]}`: "must have exactly one of",
	} {
		var d Declaration
		err := json.Unmarshal([]byte(text), &d)
		if err == nil {
			err = d.Validate()
		}
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", text, err)
		}
	}
	var d Declaration
	if err := json.Unmarshal([]byte(`{"resources":[{"action":{"name":"a","as":"nobody"}},{"tenant":{"name":"b","password":"planted"}}]}`), &d); err != nil {
		t.Fatal(err)
	}
	if got := fmt.Sprint(d.LocalOnly()); got != "[action:a]" {
		t.Errorf("LocalOnly = %s", got)
	}
	if shown := string(mustJSON(t, d.Redacted(AsHash))); strings.Contains(shown, "planted") || !strings.Contains(shown, "tenant:b") {
		t.Errorf("redacted form is %s", shown)
	}
}
