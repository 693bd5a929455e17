package cli_test

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/testbed"
)

// webDefinition returns a module whose health check fails if path is /missing.
func webDefinition(place, path, template string) string {
	return fmt.Sprintf("{module: web, place: %s, rollout: {deadline: 5s}, health: {port: 80, path: %s}, "+
		"resources: [{file: {path: /etc/web, template: '%s'}}]}", place, path, template)
}

func TestRollbackKeepsThePlacementRule(t *testing.T) {
	t.Parallel()
	const wait = clitest.Wait
	for _, tc := range []struct {
		name, oldRule, newRule, shown string
		oldCount                      int // how many placements the old rule has
	}{
		{"where", "{each_node: true, where: {role: web}}", "{each_node: true}", "each node", 1},
		{"replicas", "{replicas: 2, minimum: 1}", "{replicas: 3, minimum: 1}", "3 replicas", 2},
	} {
		for _, path := range []string{"/missing", "/undone"} {
			t.Run(tc.name+path, func(t *testing.T) {
				t.Parallel()
				f, _ := newWebFleet(t)
				f.Succeed("machine label web1 role=web")
				oldFile := f.WriteFile("old.yaml", webDefinition(tc.oldRule, "/up", "old"))
				newFile := f.WriteFile("new.yaml", webDefinition(tc.newRule, path, "new"))
				f.Succeed("apply -f " + oldFile + wait)

				// The new version either fails its health check, or completes and is undone.
				if path == "/missing" {
					f.Expect(cmdutil.ExitFailed, "", "apply -f "+newFile+wait, "was rolled back")
				} else {
					f.Succeed("apply -f " + newFile + wait)
					f.Succeed("rollout undo web"+wait, "web returns to version 1")
				}

				// Version 1 runs again, but on the three nodes of the new rule.
				f.Succeed("module use web 1"+wait, "keeps the placement rule")
				f.Succeed("module ls", `web +1 .*`+tc.shown)
				const threeRowsOfVersion1 = `(?m)(^web.* 1 .*\n){3}`
				f.Eventually("module placements", threeRowsOfVersion1)
				f.Expect(cmdutil.ExitConflict, "", "module add "+newFile, "which was rolled back")

				// The old definition brings its rule back, and is no new version. Losing most placements needs a confirmation.
				if tc.oldCount == 1 {
					f.Expect(cmdutil.ExitFailed, "", "apply -f "+oldFile, "would lose 2 of 3 placements")
				}
				f.Succeed("apply --yes -f " + oldFile + wait)
				f.Eventually("module ls", `web +1 .*(role=web|2 replicas)`)
				f.Eventually("module placements", fmt.Sprintf(`\A[^\n]*\n(web[^\n]*\n){%d}\z`, tc.oldCount)) // the heading and the rows
			})
		}
	}
}

// A rollback keeps the placement rule, so it would run version 1 three times, although that is a singleton.
func TestRollbackDoesNotMultiplyASingleton(t *testing.T) {
	t.Parallel()
	const wait, refusal = clitest.Wait, "it is a singleton.*muster module use web 1"
	for _, path := range []string{"/missing", "/up"} {
		t.Run(path, func(t *testing.T) {
			t.Parallel()
			f, _ := newWebFleet(t)
			f.Succeed("module add " + f.WriteFile("old.yaml", webDefinition("{replicas: 1}", "/up", "old")) + wait)
			addNew := "module add " + f.WriteFile("new.yaml", webDefinition("{replicas: 3, minimum: 1}", path, "new")) + wait
			if path == "/missing" {
				f.Expect(cmdutil.ExitFailed, "", addNew, "has halted.*"+refusal)
			} else {
				f.Succeed(addNew)
			}
			f.Expect(cmdutil.ExitConflict, "", "rollout undo web --yes", refusal)

			f.Succeed("module use web 1 --yes" + wait)
			f.Eventually("module placements", `\A[^\n]*\nweb[^\n]* 1 [^\n]*\n\z`) // the heading and one row of version 1
		})
	}
}

// While version 2 is rolling out, version 1 loses a label or a module that it needs. When version 2 then fails, the rollout must halt and
// say why it cannot return, and a manual undo is refused for that reason.
func TestImpossibleRollbackHalts(t *testing.T) {
	t.Parallel()
	const wait, everywhere = clitest.Wait, "{each_node: true}"
	for _, tc := range []struct{ name, old, change, want string }{
		{
			name:   "label",
			old:    webDefinition(everywhere, "/up", "{{ node.labels.role }}"),
			change: "machine label web1 role- --yes",
			want:   "missing label role",
		},
		{
			name:   "dependency",
			old:    strings.Replace(webDefinition(everywhere, "/up", "old"), "{module: web", "{module: web, after: [motd]", 1),
			change: "module rm motd --yes",
			want:   "depends on module motd",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			f, down := newWebFleet(t)
			f.Succeed("machine label web1 role=web")
			f.Succeed("module add " + f.ModuleFile("motd", "each_node: true") + wait)
			f.Succeed("module add " + f.WriteFile("old.yaml", tc.old) + wait)

			// The new version stays unverified until the old one has lost what it needs.
			slow := strings.Replace(webDefinition("{each_node: true, where: {tier: web}}", "/up", "new"), "deadline: 5s", "min_healthy: 1h", 1)
			f.Succeed("machine label web1 tier=web")
			f.Succeed("module add --yes " + f.WriteFile("new.yaml", slow))
			f.Eventually("rollout status web", `web1.* 2 +verifying`)
			f.Succeed(tc.change)
			down.Store(true)

			testbed.WaitFor(t, "the rollout to halt", func() bool {
				f.Run("", "machine config report web1 --now") // a simulated node probes only when it is asked
				return strings.Contains(f.Succeed("rollout ls web"), "halted")
			})
			f.Expect(cmdutil.ExitFailed, "", "rollout status web", "cannot return .*to version 1: .*"+tc.want)
			f.Expect(cmdutil.ExitConflict, "", "rollout undo web --yes", tc.want)
		})
	}
}
