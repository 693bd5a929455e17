package module

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestVariablesInPaths(t *testing.T) {
	m, err := Parse("m", []byte(`
module: m
version: 1
place: {each_node: true}
values: {v: one}
resources:
- archive: {path: /a, url: "{{ node.labels.mirror }}/a?key=hunter2", sha256: "{{ node.labels.sum }}", owner: "{{ values.v }}", group: "{{ values.v }}"}
- symlink: {path: "/{{ values.v }}", target: "{{ values.v }}"}
- directory: {path: /d, mode: "{{ node.labels.mode }}", owner: "{{ values.v }}", group: "{{ values.v }}"}
- file: {path: /f, url: "https://h/{{ values.v }}", sha256: "{{ node.labels.sum }}", owner: "{{ values.v }}", validate: [check, "{{ values.v }}", "%s"]}
- file: {path: /key, content: !!binary /w==}
`))
	if err != nil {
		t.Fatal(err)
	}
	before, _ := json.Marshal(m)
	filled, err := Fill(m.Resources, func(string) (string, bool) { return "x", true })
	if text, _ := json.Marshal(filled); err != nil || strings.Contains(string(text), "{{") || !strings.Contains(string(text), `"content_base64":"/w=="`) {
		t.Errorf("%s, %v", text, err)
	}
	if text, _ := json.Marshal(m.Redacted()); strings.Contains(string(text), "hunter2") {
		t.Errorf("redacted: %s", text)
	}
	if after, _ := json.Marshal(m); string(after) != string(before) {
		t.Errorf("the module was changed to %s", after)
	}
	m.Resources[3].File.URL = "https://me:hunter2@h/"
	if errs := m.Validate(); len(errs) != 1 || !strings.Contains(errs[0].Error(), "contains credentials") || strings.Contains(errs[0].Error(), "hunter2") {
		t.Error(errs)
	}
}
