package module_test

import (
	"strings"
	"testing"

	"muster.internal/api/module"
)

func TestFindCycle(t *testing.T) {
	for _, c := range []struct{ after, others, want string }{
		{"", "", ""},
		{"b", "", ""}, // the dependency does not exist yet
		{"b", "b:", ""},
		{"b", "b:a", "a b a"},
		{"b c", "b: c:d d:e e:a", "a c d e a"},
		{"b", "b:c c:b", ""}, // a cycle that does not include a
		{"b c", "b:c c:b d:a", ""},
		{"", "a:b b:a", ""}, // the previous version's dependencies are ignored
		{"a", "", "a a"},
	} {
		m := module.Module{Name: "a", After: strings.Fields(c.after)}
		var others []module.Module
		for _, o := range strings.Fields(c.others) {
			name, after, _ := strings.Cut(o, ":")
			others = append(others, module.Module{Name: name, After: strings.FieldsFunc(after, func(r rune) bool { return r == ',' })})
		}
		if got := strings.Join(module.FindCycle(&m, others), " "); got != c.want {
			t.Errorf("a after %q beside %q: %q, want %q", c.after, c.others, got, c.want)
		}
	}
}
