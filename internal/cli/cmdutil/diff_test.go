package cmdutil

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestPrintChangedLines(t *testing.T) {
	tests := map[string]struct{ from, to, want string }{
		"distant changes":  {"a\nb\nc\nd\n", "A\nb\nc\nD\n", "- a\n+ A\n...\n- d\n+ D\n"},
		"new text":         {"", "a\nb", "+ a\n+ b\n"},
		"lines with signs": {"--a\nb\n", "++a\nb\n", "- --a\n+ ++a\n"},
		"final newline":    {"a\nb\n", "a\nb", "- b\n+ b\n\\ no newline at the end\n"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			var got strings.Builder
			new(App).PrintChangedLines(&got, "", test.from, test.to)
			if diff := cmp.Diff(test.want, got.String()); diff != "" {
				t.Errorf("PrintChangedLines(%q, %q) printed other lines (-want +got):\n%s", test.from, test.to, diff)
			}
		})
	}
}
