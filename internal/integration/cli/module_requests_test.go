package cli_test

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/shipped"
)

// Every built-in module has the requests that the reference shows, and one node can run them all.
func TestShippedModulesFitTogether(t *testing.T) {
	page := clitest.ReadPage(t, "reference/shipped-modules.md").Text
	type holder struct{ module, want string }
	holders := map[string][]holder{}
	for _, name := range shipped.Names() {
		source, _ := shipped.Find(name)
		m, err := source.Parse()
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
	f.Expect(cmdutil.ExitUsage, strings.Replace(example, "ceph_options", "options", 1), "module add -", `:2: shipped: module ceph-osd has no value "options"`)
	f.Expect(cmdutil.ExitUsage, strings.Replace(example, "memory_mib", "memory", 1), "apply -f -", `:4: asks.memory: unknown field`)

	const dns = "module: dns\nshipped: dns\nasks: {memory_mib: %d}\n"
	f.Expect(cmdutil.ExitOK, fmt.Sprintf(dns, 1<<30), "module add -")
	f.Eventually("rollout plan", "short of memory")
	f.Expect(cmdutil.ExitOK, fmt.Sprintf(dns, 8), "apply -f -")
	f.Eventually("module placements", "dns-.* healthy")
	f.Succeed("module show dns", "cpu_millis: 20", "memory_mib: 8")

	f.Expect(cmdutil.ExitOK, "module: bind\nplace: {each_node: true}\nlistens: [53/udp]\nresources: [{service: {name: named}}]\n", "module add -")
	f.Eventually("rollout plan", "running dns, which also uses port 53/udp")
}
