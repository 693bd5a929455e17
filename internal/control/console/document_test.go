package console_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
)

// The editor lists every error with its line, whether the console or the control plane finds it.
func TestModuleErrorsHaveLines(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 193, dev.Config{})
	admin := f.signIn(f.URL(), "alice", api.Admin)
	const path, start = "/actions/module-add", "module: a\nplace: {each_node: true}\nresources:\n"
	for resources, want := range map[string][]string{
		"- container: {name: web, image: x, volumes: []}\n- file: {path: a}": {
			`Line 4: resources[0].container.volumes: unknown field; did you mean "mounts"?`, "Line 5: resources[1].file.path: ",
		},
		"- file: {path: /a, content: x, secret: true}": {"Line 4: resources[0].file.content: file /a contains a literal secret"},
	} {
		r := admin.post(path, admin.get(path).form("definition", start+resources))
		for _, line := range want {
			if !strings.Contains(r.body, `<p class="error">`+line[:7]) || !strings.Contains(textOf(r.element("help-definition")), line) {
				t.Errorf("no %q in %q", line, textOf(r.root))
			}
		}
	}
}
