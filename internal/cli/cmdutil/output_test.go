package cmdutil

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"

	"muster.internal/internal/proto/yamlfmt"
)

func TestYAMLMatchesJSON(t *testing.T) {
	const input = `{"z":["yes","true","null","","1e3","52:54:00:17:00:01"," a\n b\n","a\nb","\u001b[2J","2026-01-01T00:00:00Z"],"n":9007199254740991,"a":{},"b":[],"c":null,"d":false}`
	var out strings.Builder
	if err := yamlfmt.Write(&out, json.RawMessage(input)); err != nil {
		t.Fatal(err)
	}
	var got, want any
	if err := yaml.Unmarshal([]byte(out.String()), &got); err != nil {
		t.Fatal(err)
	}
	if err := yaml.Unmarshal([]byte(input), &want); err != nil { // JSON is valid YAML
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
	if text := out.String(); !strings.HasPrefix(text, "z:\n  - \"yes\"\n") || !strings.Contains(text, `"52:54:00:17:00:01"`) || strings.Contains(text, "\x1b") {
		t.Errorf("want the JSON field order, and ambiguous or unprintable strings quoted:\n%s", text)
	}
}
