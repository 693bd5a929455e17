package cli_test

import (
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// newWebFleet starts three nodes whose health checks fail while down is set.
func newWebFleet(t *testing.T) (f *clitest.Fleet, down *atomic.Bool) {
	down = new(atomic.Bool)
	f = clitest.StartNodes(t, 3, func(cfg *dev.Config) {
		cfg.Probe = func(target agent.Target) agent.Probe {
			if target.Path == "/missing" || down.Load() {
				return agent.Probe{Reason: "status 404"}
			}
			return agent.Probe{Healthy: true, CaughtUp: true}
		}
	})
	return f, down
}

// TestRollOutHowTo runs the console blocks of the guide.
func TestRollOutHowTo(t *testing.T) {
	t.Parallel()
	page := clitest.ReadPage(t, "how-to/roll-out-a-change.md")
	// Probes wait from the start of the second rollout until it is paused, so that it cannot complete first.
	var holdProbes atomic.Bool
	paused := make(chan struct{})
	f := clitest.StartNodes(t, 3, func(cfg *dev.Config) {
		cfg.Probe = func(target agent.Target) agent.Probe {
			if holdProbes.Load() {
				select {
				case <-paused:
				case <-t.Context().Done():
				}
			}
			if target.Path == "/missing" {
				return agent.Probe{Reason: "status 404"}
			}
			return agent.Probe{Healthy: true, CaughtUp: true}
		}
	})
	// The edits that the prose asks for before each "module add", with shorter times.
	edits := [][]string{{"30s", "0s"}, {"30s", "2s", "1.26", "1.27"}, {"30s", "0s", "5m", "2s", "path: /}", "path: /missing}"}}
	for _, step := range clitest.ConsoleSteps(page) {
		if strings.HasPrefix(step.Command, "module add") {
			f.WriteFile("web.yaml", strings.NewReplacer(edits[0]...).Replace(page.Blocks("yaml")[0]))
			edits = edits[1:]
			holdProbes.Store(len(edits) == 1)
		}
		if step.Command == "rollout ls" {
			f.Eventually(step.Command, "version 1 to 2") // a reader is slower than the planner
		}
		// The test's times are so short that a rollout may advance between commands, or fail before the first probe.
		step.Varying = []string{`not up within .*`}
		if len(edits) == 1 {
			step.Varying = []string{`\d/3( updated(, \d started but not verified)?| +\d)`, `about \d+ \w+`}
		}
		f.Type(step)
		if strings.HasPrefix(step.Command, "rollout pause") {
			close(paused)
		}
	}
	if len(edits) > 0 {
		t.Errorf("the guide no longer adds the versions %q", edits)
	}
}

func TestWaitFailsWhenRolloutDoes(t *testing.T) {
	t.Parallel()
	f, down := newWebFleet(t)
	const wait = clitest.Wait
	add := func(fields string) string {
		return "module add " + f.WriteFile("db.yaml", "module: db\n"+fields+"\nresources:\n- file: {path: /etc/db, content: x}\n")
	}
	const three = "place: {replicas: 3}\n"
	good := three + "health: {port: 80}"
	f.Succeed("rollout ls", "no active rollouts")
	f.Expect(cmdutil.ExitNotFound, "", "rollout ls db")
	f.Expect(cmdutil.ExitNotFound, "", "rollout status db")
	f.Succeed(add(good) + wait)
	f.Succeed(add(good)+wait, "no changes", "done")

	// On a busy machine, a rollout with so short a deadline stalls for a while before it halts, and the
	// deadline passes before the first probe.
	broken := add(three + "health: {port: 80, path: /missing}\nrollout: {deadline: 1s, auto_rollback: false}")
	f.EventuallyExits(cmdutil.ExitFailed, broken+wait, "version 2 (has|is) halted")
	f.EventuallyExits(cmdutil.ExitFailed, "rollout status db", `web\d.* db-\d +2 +unhealthy .*status 404`)
	f.Eventually("rollout ls", `db +version 1 to 2 +halted +0/3 +1 `)
	f.Expect(cmdutil.ExitFailed, "", "rollout status db", `web\d.* db-\d +1 +pending`, "muster rollout undo db")
	f.Expect(cmdutil.ExitFailed, "", "rollout status db -o json", `"state": "halted"`)
	f.Expect(cmdutil.ExitConflict, "", "rollout pause db", "already halted")
	if status := f.Succeed("status", `rollout of db version 2: halted: .*\n +muster rollout status db\n`); strings.Count(status, "halted") != 1 {
		t.Errorf("the halted rollout is not listed exactly once:\n%s", status)
	}
	f.Expect(cmdutil.ExitFailed, "", "rollout resume db"+wait, "halted")
	f.Succeed("rollout undo db --dry-run", "would undo the rollout of db version 2 and return to version 1")

	// A corrected version supersedes the halted one.
	f.Succeed(add(three+"health: {port: 81}") + wait)
	history := f.Succeed("rollout ls --all", `version 1 to 3 +completed +3/3`)
	f.Expect(cmdutil.ExitFailed, "", "rollout status "+regexp.MustCompile(`db +version 1 to 2 .*? ([0-9a-f]{10})\b`).FindStringSubmatch(history)[1], "was superseded")

	// No placement may stop, so the rollout stalls until it is forced.
	dns := func(fields string) string {
		return "module add " + f.WriteFile("dns.yaml", "module: dns\nplace: {each_node: true, minimum: 3}\n"+fields+"\nresources:\n- file: {path: /etc/dns, content: x}\n")
	}
	f.Succeed(dns("health: {port: 53}") + wait)
	f.Expect(cmdutil.ExitFailed, "", dns("health: {port: 54}\nrollout: {deadline: 1s}")+" --yes"+wait, "version 2 has stalled: .*needs at least 3")
	f.Succeed("status", "rollout of dns version 2: stalled")
	const impact = `dns would have 3 of 3 placements interrupted at once, .*\(0 left available, minimum 3\)`
	f.Succeed("rollout resume dns --force --reason test --dry-run", "would force the rollout of dns version 2", impact)
	f.Expect(cmdutil.ExitFailed, "", "rollout resume dns --force --reason test", impact, "nothing was changed", "use --yes")
	code, out, errs := f.Run("", "rollout resume dns --force --reason test --yes"+wait)
	done := code == cmdutil.ExitOK && strings.HasSuffix(out, "done\n")
	stalledAgain := code == cmdutil.ExitFailed && strings.Contains(errs, "has stalled") // on a busy machine
	if !done && !stalledAgain || !strings.Contains(out, "progressing (forced)") || !regexp.MustCompile(impact).MatchString(errs) {
		t.Errorf("forcing the rollout: exit code %d\n%s%s", code, out, errs)
	}
	f.Eventually("rollout status dns"+wait, "completed")
	f.Succeed("audit ls -o json", "rollout_forced", "override_budget", impact)

	f.Expect(cmdutil.ExitUsage, "", add("place: {each_node: true}")+wait, "use a different module name")
	f.Expect(cmdutil.ExitUsage, "", add(good+"\nasks: {memory_mib: 9000000}")+wait, "could never be rolled out.* short of memory")
	f.Succeed("admin blueprint disable --reason maintenance")
	f.Expect(cmdutil.ExitFailed, "", "module use db 1"+wait, "planning was paused by .*maintenance")
	f.Succeed("admin blueprint enable")
	f.Succeed("rollout status db"+wait, `version 3 to 1`, `completed`)

	down.Store(true)
	testbed.WaitFor(t, "a placement to be unhealthy", func() bool {
		f.Run("", "machine config report web1 --now") // a simulated node probes only when it is asked
		return strings.Contains(f.Succeed("rollout status db"), "unhealthy")
	})
	began := time.Now() // a wait tolerates this failure for two minutes, which the faster clock shortens
	f.Now = func() time.Time { return began.Add(100 * time.Since(began)) }
	f.Expect(cmdutil.ExitFailed, "", "module use db 1"+wait, "module db is not healthy: .*status 404")
}

func TestIndirectDataLossNeedsConfirmation(t *testing.T) {
	t.Parallel()
	f, _ := newWebFleet(t)
	const wait = clitest.Wait
	add := func(fields string) string {
		return "module add " + f.WriteFile("db.yaml", "module: db\n"+fields+"\nresources:\n- file: {path: /etc/db, content: x}\n")
	}
	const stateful = "\nhealth: {port: 80, path: /up, caught_up: /caught-up}"
	f.Succeed("module add " + f.ModuleFile("motd", "each_node: true") + wait) // every node has reported
	f.Succeed(add("place: {replicas: 2}"+stateful) + wait)
	f.Succeed(add("place: {replicas: 3}"+stateful) + wait)

	const impact = "module db would lose 1 of 3 placements and abandon the data there"
	f.Expect(cmdutil.ExitConflict, "", "rollout undo db --yes", "only the placement rule changed", "muster module use db 1")
	f.Expect(cmdutil.ExitFailed, "", "module use db 1 --yes", impact, "--abandon-data db")
	f.Succeed("rollout status db", "version 1 to 2", "completed")
	f.Succeed("module use db 1 --yes --abandon-data db" + wait)

	f.Expect(cmdutil.ExitFailed, "", add("place: {replicas: 2}")+" --yes", "module db would no longer keep its data", "--abandon-data db")
	f.Succeed(add("place: {replicas: 2}") + " --yes --abandon-data db" + wait)
}

func TestRolledBackVersionFailsPipelines(t *testing.T) {
	t.Parallel()
	f, _ := newWebFleet(t)
	const wait = clitest.Wait
	file := func(path string) string {
		return f.WriteFile("web.yaml", "module: web\nplace: {replicas: 3}\nrollout: {deadline: 1s}\nhealth: {port: 80, path: "+path+"}\nresources:\n- file: {path: /etc/web, content: x}\n")
	}
	f.Succeed("module add " + f.WriteFile("web.yaml", "{module: web, place: {replicas: 3}, resources: [{file: {path: /etc/web, content: x}}]}") + wait)
	broken := file("/missing")
	f.Succeed("apply -f " + broken)
	const rolledBack = "the rollout of web version 2 was rolled back: web-. on .* failed"
	f.Expect(cmdutil.ExitFailed, "", "rollout status web"+wait, rolledBack)
	f.Expect(cmdutil.ExitFailed, "", "rollout status web"+wait, rolledBack, "back to version 1", "state +completed")
	f.Expect(cmdutil.ExitFailed, "", "rollout status web", rolledBack)
	rollback := f.LatestRollout().ID
	f.Succeed("rollout status " + rollback)

	// Selecting the old version acknowledges the rollback. The failed definition is still refused.
	f.Eventually("status", "version 2 was rolled back: .*muster module use web 1")
	f.Succeed("module use web 1")
	f.Succeed("rollout status web")
	if status := f.Succeed("status"); strings.Contains(status, "was rolled back") {
		t.Errorf("the acknowledged rollback still needs attention:\n%s", status)
	}

	const refused = "this definition is version 2 of module web, which was rolled back: web-. on .* failed.*muster module use web 2"
	f.Expect(cmdutil.ExitUsage, "", "apply -f "+broken, `web.yaml:1.*`+refused)
	f.Expect(cmdutil.ExitUsage, "", "apply --dry-run -f "+broken, refused)
	f.Expect(cmdutil.ExitConflict, "", "module add "+broken, refused)
	if r := f.LatestRollout(); r.ID != rollback {
		t.Fatalf("the version was tried again: %+v", r)
	}
	f.Expect(cmdutil.ExitFailed, "", "module use web 2"+wait, rolledBack)
	f.Succeed("module add " + f.ModuleFile("web", "replicas: 3") + wait)
	f.Succeed("rollout status web")
}

func TestRestoringBlueprintIsAnOverride(t *testing.T) {
	t.Parallel()
	f, _ := newWebFleet(t)
	const wait = clitest.Wait
	add := func(name, fields string) {
		f.Succeed("module add " + f.WriteFile("m.yaml", "{module: "+name+", "+fields+", resources: [{file: {path: /etc/"+name+", content: x}}]}") + wait)
	}
	add("web", "place: {replicas: 3}, health: {port: 80}")
	old := regexp.MustCompile(`target +(\d+)`).FindStringSubmatch(f.Succeed("admin blueprint show"))[1]
	add("web", "place: {replicas: 3}, health: {port: 81}")
	add("db", "place: {replicas: 1}, health: {port: 82, caught_up: /}")
	f.Succeed("admin blueprint diff "+old+" target", `(?m)^- rollout of web version 1$`,
		`(?m)^\+ rollout of web version 2: state completed, total 3, started 3, verified 3$`)
	f.Succeed("admin blueprint disable --reason test")

	restore := "admin blueprint set " + old + " --reason emergency"
	const impact = `module web would have 3 of 3 placements interrupted at once, outside the disruption budget \(0 left available, minimum 2\)`
	f.Succeed(restore+" --dry-run", impact, "module db would .* lose 1 of 1 placement .* abandon the data")
	f.Expect(cmdutil.ExitFailed, "", restore+" --yes", impact, "use --yes --abandon-data db")
	f.Succeed(restore+" --yes --abandon-data db", impact, "is now the target")
	f.Succeed("audit ls -o json", "override_budget", impact)
}

func TestBudgetDomainWarnsAboutMissingLabels(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2)
	f.Succeed("rollout budget set --domain rack", "warning: no node has the label rack")
	f.Succeed("machine label web1 rack=r1")
	f.Succeed("rollout budget set --domain rack", "warning: the label rack is missing on 1 of 2 nodes")
	f.Succeed("machine label web2 rack=r2")
	if code, _, stderr := f.Run("", "rollout budget set --domain rack"); code != cmdutil.ExitOK || stderr != "" {
		t.Errorf("exit code %d: %s", code, stderr)
	}
}
