package planner_test

import (
	"strings"
	"testing"

	"muster.internal/internal/domain/blueprint"
)

// Modules with conflicting paths must not share a node. The agent would reject the
// whole declaration, blocking every other change there.
func TestPathsOfTwoModules(t *testing.T) {
	one := func(name, resource string) string {
		return `{"module":"` + name + `","version":1,"place":{"each_node":true},"resources":[` + resource + `]}`
	}
	for _, c := range []struct {
		what, a, b string
		apart      bool
	}{
		{"a file and a directory", `{"file":{"path":"/srv/x"}}`, `{"directory":{"path":"/srv/x"}}`, true},
		{"inside of a file", `{"file":{"path":"/srv/x"}}`, `{"file":{"path":"/srv/x/conf"}}`, true},
		{"deep inside of a file", `{"directory":{"path":"/srv/x/y/z"}}`, `{"file":{"path":"/srv/x"}}`, true},
		{"two directories that differ", `{"directory":{"path":"/srv/x"}}`, `{"directory":{"path":"/srv/x","mode":"0700"}}`, true},
		{"the same directory", `{"directory":{"path":"/srv/x"}},{"file":{"path":"/srv/x/a"}}`, `{"directory":{"path":"/srv/x"}},{"file":{"path":"/srv/x/b"}}`, false},
		{"inside of a directory that comes later", `{"file":{"path":"/srv/x/y/a"}}`, `{"directory":{"path":"/srv/x"}},{"directory":{"path":"/srv/x/y"}}`, false},
		{"inside of a directory that comes later, and after something", `{"file":{"path":"/srv/x/a"}}`, `{"package":{"name":"b"}},{"directory":{"path":"/srv/x"},"after":["package:b"]}`, false},
		{"beside each other", `{"file":{"path":"/srv/x"}}`, `{"file":{"path":"/srv/xy"}}`, false},
	} {
		f := newFleet(t)
		f.want(one("a", c.a))
		f.want(one("b", c.b))
		f.add("n1", 0, "")
		f.converge()
		if got := len(f.where("a")) + len(f.where("b")); (got == 1) != c.apart || got == 0 {
			t.Errorf("%s: %d of the two modules were placed: %s", c.what, got, f.lastReport())
		}
		if c.apart && !strings.Contains(f.lastReport(), "running a, which also uses ") {
			t.Errorf("%s: the report gives no reason: %s", c.what, f.lastReport())
		}
		d, err := blueprint.NewRenderer(f.target).Declaration("n1")
		if err == nil {
			err = d.Validate()
		}
		if err != nil {
			t.Errorf("%s: invalid declaration: %v", c.what, err)
		}
	}
}
