package modulecmd

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/testbed"
)

// Every built-in module is documented, is valid, and renders a declaration that an
// agent accepts, including with two placements on one node where that is allowed.
func TestShippedModules(t *testing.T) {
	all := shipped.All()
	if len(all) < 6 {
		t.Fatalf("too few modules: %v", shipped.Names())
	}
	if _, err := readShipped("nothing"); cmdutil.ExitCode(err) != cmdutil.ExitUsage || !strings.Contains(err.Error(), "chrony, ") {
		t.Errorf("%v", err)
	}
	page, err := os.ReadFile("../../../docs/reference/shipped-modules.md")
	if err != nil {
		t.Fatal(err)
	}
	words := strings.Join(strings.Fields(string(page)), " ")
	for _, s := range all {
		if output := "- `" + s.Name + "`: " + s.What; !strings.Contains(words, output) {
			t.Errorf("docs/reference/shipped-modules.md does not contain: %s", output)
		}
		m, err := readShipped(s.Name)
		if err != nil {
			t.Error(err)
			continue
		}
		if m.Version = 1; m.Name != s.Name || len(s.What) < 20 {
			t.Errorf("%s is module %s: %q", s.Name, m.Name, s.What)
		}
		if errs := m.Validate(); len(errs) > 0 {
			t.Errorf("%s: %v", s.Name, errs)
			continue
		}
		ports := m.Ports
		if ports == nil {
			ports = &module.PortRange{From: 1, To: 2}
		}
		b := api.Blueprint{Modules: []module.Module{m}, Nodes: []api.BlueprintNode{{ID: "n1", Generation: 1, Hostname: "web1", Address: "192.0.2.1"}}}
		for i, id := range []string{"019df26e-2d00-7eb7-bf41-46fb0ce1b141", "019df26e-2d00-7eb7-bf41-46fb0ce1b142"} {
			if i > 0 && !m.Place.EachDisk {
				break
			}
			b.Nodes[0].Placements = append(b.Nodes[0].Placements, api.BlueprintPlacement{Placement: api.Placement{ID: id, Module: m.Name, State: api.PlacementPlaced}, Name: m.Name + "-" + id[len(id)-1:], Version: 1, Disk: id, DiskIdentity: "wwn " + id, Port: ports.From + i})
		}
		d, err := blueprint.NewRenderer(&b).Declaration("n1")
		if err != nil {
			t.Error(err)
			continue
		}
		d.Exclusive = nil // only the control plane may set it
		if err := d.ValidateForDelivery(); err != nil {
			t.Error(err)
		}
		d.Commands, d.Parts = nil, nil // a file cannot have them
		for i := range d.Resources {
			d.Resources[i].Exclusive = false
		}
		text, err := json.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := resource.Parse(s.Name, text); err != nil {
			t.Error(err)
		}
		if err := d.CheckRemote(); err != nil {
			t.Error(err)
		}
		if slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.File != nil && strings.Contains(r.File.Content, "{{") }) {
			t.Errorf("%s: a file's content has template variables, which are only expanded in a template", s.Name)
		}
	}
}

func TestShippedScriptsPassShellcheck(t *testing.T) {
	t.Parallel()
	scripts, _ := filepath.Glob("../../domain/shipped/*/*.sh")
	if out, err := exec.Command(testbed.Program(t, "shellcheck"), append([]string{"--external-sources", "--source-path=SCRIPTDIR"}, scripts...)...).CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}

// Every built-in module has the requests that the reference shows, and one node can run them all.
func TestShippedModulesFitTogether(t *testing.T) {
	page := clitest.ReadPage(t, "reference/shipped-modules.md").Text
	type holder struct{ module, want string }
	holders := map[string][]holder{}
	for _, name := range shipped.Names() {
		m, err := readShipped(name)
		if err != nil {
			t.Fatal(err)
		}
		c := m.Demand()
		row := fmt.Sprintf("| `%s` | %d | %d | %d |", name, c.CPUMillis, c.MemoryMiB, c.DiskMiB)
		if c.CPUMillis == 0 || c.MemoryMiB == 0 || !strings.Contains(page, row) {
			t.Errorf("a request is missing, or the reference lacks the row %s", row)
		}
		if unmet := m.Needs.FirstUnmet(func(field string) string {
			return map[string]string{"arch": "amd64", "os": "debian", "os_version": "13", "service_manager": "systemd",
				"package_manager": "apt", "container_runtime": "podman"}[field]
		}); unmet != "" {
			t.Errorf("%s does not run on Debian 13: it needs %s", name, unmet)
		}
		for _, o := range m.Occupies() {
			for _, h := range holders[o.Name] {
				if h.module != name && (o.Want == "" || o.Want != h.want) {
					t.Errorf("%s and %s both use %s", h.module, name, o.Name)
				}
			}
			holders[o.Name] = append(holders[o.Name], holder{name, o.Want})
		}
	}
}

func TestChangeShippedModule(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 1)
	example := strings.Replace(clitest.ReadPage(t, "reference/shipped-modules.md").Blocks("yaml")[0], `place: {where: {storage: "true"}}`, "after: null", 1)
	f.Expect(cmdutil.ExitFailed, strings.Replace(example, "ceph_options", "options", 1), "module add -", `:2: shipped: module ceph-osd has no value "options"`)
	f.Expect(cmdutil.ExitFailed, strings.Replace(example, "memory_mib", "memory", 1), "apply -f -", `:4: asks.memory: unknown field`)

	const dns = "module: dns\nshipped: dns\nasks: {memory_mib: %d}\n"
	f.Expect(cmdutil.ExitOK, fmt.Sprintf(dns, 1<<30), "module add -")
	f.Eventually("rollout plan", "short of memory")
	f.Expect(cmdutil.ExitOK, fmt.Sprintf(dns, 8), "apply -f -")
	f.Eventually("module placements", "dns-.* healthy")
	f.Succeed("module show dns", "cpu_millis: 20", "memory_mib: 8")

	f.Expect(cmdutil.ExitOK, "module: bind\nplace: {each_node: true}\nlistens: [53/udp]\nresources: [{service: {name: named}}]\n", "module add -")
	f.Eventually("rollout plan", "running dns, which also uses port 53/udp")
}
