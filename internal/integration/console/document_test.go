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

func TestAddAVirtualMachineWithoutADefinition(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 241, dev.Config{})
	admin := f.signIn(f.URL(), "alice", api.Admin)
	const path = "/actions/module-add"
	chosen := admin.post(path, admin.get(path).form("start_from", "vm", "preview", "true"))
	if chosen.element("field-vm") == nil || textOf(chosen.element("dialog-error")) != "" {
		t.Fatalf("the fields are missing, or already have an error:\n%s", textOf(chosen.root))
	}
	shown := admin.post(path, chosen.form("preview", "true", "name", "mail", "vm", "https://images.example.net/a.qcow2",
		"sha256", strings.Repeat("a", 64), "memory", "4096"))
	if got := equivalentCommand(shown); !strings.Contains(got, "--memory=4096MiB") || !strings.Contains(got, "| muster module add -") {
		t.Errorf("the command is %s", got)
	}
	for _, wrong := range [][]string{{"sha256", "abc"}, {"ssh_keys", "-----BEGIN OPENSSH PRIVATE KEY-----"}} {
		if admin.post(path, shown.form(wrong...)).succeeded() {
			t.Errorf("%v was accepted", wrong)
		}
	}
	if r := admin.post(path, fillIn(shown)); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	versions, err := f.admin.ModuleVersions(t.Context(), api.ModuleVersionFilter{Module: "mail"})
	check(t, err)
	if g := versions.Items[0].Document.Guest(); g.MemoryMiB != 4096 || g.CPUs != 2 {
		t.Errorf("the guest is %+v", g)
	}
}
