package cli

import (
	"context"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// newWebNodes returns a fleet of the three nodes web1 to web3.
func newWebNodes(t *testing.T, options ...func(*dev.Config)) *testFleet {
	f := newTestFleet(t, 3, options...)
	for _, n := range []string{"1", "2", "3"} {
		f.addNode("SIM0000"+n, "web"+n)
	}
	return f
}

// newWebFleet is like newWebNodes, but every health check fails while down is set.
func newWebFleet(t *testing.T) (f *testFleet, down *atomic.Bool) {
	down = new(atomic.Bool)
	f = newWebNodes(t, func(cfg *dev.Config) {
		cfg.Probe = func(target agent.Target) agent.Probe {
			if target.Path == "/missing" || down.Load() {
				return agent.Probe{Reason: "status 404"}
			}
			return agent.Probe{Healthy: true, CaughtUp: true}
		}
	})
	return f, down
}

// TestRollOutHowTo runs the console blocks of the guide. Each line of output that they
// show must be printed, where "..." matches anything.
func TestRollOutHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/roll-out-a-change.md")
	if err != nil {
		t.Fatal(err)
	}
	page := testbed.Page{Text: string(text)}
	f := newWebNodes(t)
	// The edits that the prose asks for before each "module add", with shorter times.
	edits := [][]string{{"30s", "0s"}, {"30s", "2s", "1.26", "1.27"}, {"30s", "0s", "5m", "2s", "path: /}", "path: /missing}"}}
	for _, step := range consoleSteps(page) {
		command := step.command
		if strings.HasPrefix(command, "module add") {
			file := f.writeFile("web.yaml", strings.NewReplacer(edits[0]...).Replace(page.Blocks("yaml")[0]))
			command, edits = strings.Replace(command, "web.yaml", file, 1), edits[1:]
		}
		if command == "rollout ls" {
			f.eventually(command, "version 1 to 2") // a reader is slower than the planner
		}
		f.expect(step.code, "", command, step.patterns...)
	}
	if len(edits) > 0 {
		t.Errorf("the guide no longer adds the versions %q", edits)
	}
}

func TestWaitFailsWhenRolloutDoes(t *testing.T) {
	t.Parallel()
	f, down := newWebFleet(t)
	const wait = " --wait --timeout 2m"
	add := func(fields string) string {
		return "module add " + f.writeFile("db.yaml", "module: db\n"+fields+"\nresources:\n- file: {path: /etc/db, content: x}\n")
	}
	const three = "place: {replicas: 3}\n"
	good := three + "health: {port: 80}"
	f.succeed("rollout ls", "no active rollouts")
	f.expect(exitNotFound, "", "rollout ls db")
	f.expect(exitNotFound, "", "rollout status db")
	f.succeed(add(good) + wait)
	f.succeed(add(good)+wait, "no changes", "done")

	f.expect(exitFailed, "", add(three+"health: {port: 80, path: /missing}\nrollout: {deadline: 1s, auto_rollback: false}")+wait, "version 2 (has|is) halted")
	// On a busy machine, the deadline passes before the first probe.
	f.eventuallyExits(exitFailed, "rollout status db", `db-\d +web\d.* 2 +unhealthy .*status 404`)
	f.eventually("rollout ls", `db +version 1 to 2 +halted +1/3`)
	f.expect(exitFailed, "", "rollout status db", `db-\d +web\d.* 1 +pending`, "muster rollout undo db")
	f.expect(exitFailed, "", "rollout status db -o json", `"state": "halted"`)
	f.expect(exitConflict, "", "rollout pause db", "already halted")
	if status := f.succeed("status", `rollout of db version 2: halted: .*\n +muster rollout status db\n`); strings.Count(status, "halted") != 1 {
		t.Errorf("the halted rollout is not listed exactly once:\n%s", status)
	}
	f.expect(exitFailed, "", "rollout resume db"+wait, "halted")
	f.succeed("rollout undo db --dry-run", "would undo the rollout of db version 2 and return to version 1")

	// A corrected version supersedes the halted one.
	f.succeed(add(three+"health: {port: 81}") + wait)
	history := f.succeed("rollout ls --all", `version 1 to 3 +completed +3/3`)
	f.expect(exitFailed, "", "rollout status "+regexp.MustCompile(`(\S+) +db +version 1 to 2`).FindStringSubmatch(history)[1], "was superseded")

	// No placement may stop, so the rollout stalls until it is forced.
	dns := func(fields string) string {
		return "module add " + f.writeFile("dns.yaml", "module: dns\nplace: {each_node: true, minimum: 3}\n"+fields+"\nresources:\n- file: {path: /etc/dns, content: x}\n")
	}
	f.succeed(dns("health: {port: 53}") + wait)
	f.expect(exitFailed, "", dns("health: {port: 54}\nrollout: {deadline: 1s}")+wait, "version 2 has stalled: .*needs at least 3")
	f.succeed("status", "rollout of dns version 2: stalled")
	const impact = `dns would have 3 of 3 placements interrupted at once, .*\(0 left available, minimum 3\)`
	f.succeed("rollout resume dns --force --reason test --dry-run", "would force the rollout of dns version 2", impact)
	f.expect(exitFailed, "", "rollout resume dns --force --reason test", impact, "nothing was changed", "use --yes")
	f.succeed("rollout resume dns --force --reason test --yes"+wait, impact, `progressing \(forced\)`, "done")
	f.succeed("audit ls -o json", "rollout_forced", "override_budget", impact)

	f.expect(exitUsage, "", add("place: {each_node: true}")+wait, "use a different module name")
	f.expect(exitFailed, "", add(good+"\nasks: {memory_mib: 9000000}")+wait, "cannot update .* short of memory")
	f.succeed("blueprint disable --reason maintenance")
	f.expect(exitFailed, "", "module set-desired db 1"+wait, "planning was paused by .*maintenance")
	f.succeed("blueprint enable")
	f.succeed("rollout status db"+wait, `version 3 to 1`, `completed`)

	down.Store(true)
	f.succeed("module add " + f.moduleFile("motd", "each_node: true")) // simulated nodes probe after an apply
	f.eventually("rollout status db", "unhealthy")
	f.expect(exitFailed, "", "module set-desired db 1"+wait, "module db is not healthy: .*status 404")
}

func TestIndirectDataLossNeedsConfirmation(t *testing.T) {
	t.Parallel()
	f, _ := newWebFleet(t)
	const wait = " --wait --timeout 2m"
	add := func(fields string) string {
		return "module add " + f.writeFile("db.yaml", "module: db\n"+fields+"\nresources:\n- file: {path: /etc/db, content: x}\n")
	}
	const stateful = "\nhealth: {port: 80, path: /up, caught_up: /caught-up}"
	f.succeed("module add " + f.moduleFile("motd", "each_node: true") + wait) // every node has reported
	f.succeed(add("place: {replicas: 2}"+stateful) + wait)
	f.succeed(add("place: {replicas: 3}"+stateful) + wait)

	const impact = "module db would lose 1 of 3 placements and abandon the data there"
	f.succeed("rollout undo db --dry-run", impact)
	f.expect(exitFailed, "", "rollout undo db --yes", impact, "--abandon-data db")
	f.succeed("rollout status db", "version 1 to 2", "completed")
	f.succeed("rollout undo db --yes --abandon-data db"+wait, "db returns to version 1")

	f.expect(exitFailed, "", add("place: {replicas: 2}")+" --yes", "module db would no longer keep its data", "--abandon-data db")
	f.succeed(add("place: {replicas: 2}") + " --yes --abandon-data db" + wait)
}

func TestRolledBackVersionFailsPipelines(t *testing.T) {
	t.Parallel()
	f, _ := newWebFleet(t)
	const wait = " --wait --timeout 2m"
	file := func(path string) string {
		return f.writeFile("web.yaml", "module: web\nplace: {replicas: 3}\nrollout: {deadline: 1s}\nhealth: {port: 80, path: "+path+"}\nresources:\n- file: {path: /etc/web, content: x}\n")
	}
	f.succeed("module add " + f.writeFile("web.yaml", "{module: web, place: {replicas: 3}, resources: [{file: {path: /etc/web, content: x}}]}") + wait)
	broken := file("/missing")
	f.succeed("apply -f " + broken)
	const rolledBack = "the rollout of web version 2 was rolled back: web-. on .* failed"
	f.expect(exitFailed, "", "rollout status web"+wait, rolledBack)
	f.expect(exitFailed, "", "rollout status web"+wait, rolledBack, "back to version 1", "state +completed")
	f.expect(exitFailed, "", "rollout status web", rolledBack)
	rollback := f.latestRollout().ID
	f.succeed("rollout status " + rollback)

	const refused = "this definition is version 2 of module web, which was rolled back: web-. on .* failed.*muster module set-desired web 2"
	f.expect(exitUsage, "", "apply -f "+broken, `web.yaml:1.*`+refused)
	f.expect(exitUsage, "", "apply --dry-run -f "+broken, refused)
	f.expect(exitConflict, "", "module add "+broken, refused)
	if r := f.latestRollout(); r.ID != rollback {
		t.Fatalf("the version was tried again: %+v", r)
	}
	f.expect(exitFailed, "", "module set-desired web 2"+wait, rolledBack)
	f.succeed("module add " + f.moduleFile("web", "replicas: 3") + wait)
	f.succeed("rollout status web")
}

func TestRestoringBlueprintIsAnOverride(t *testing.T) {
	t.Parallel()
	f, _ := newWebFleet(t)
	const wait = " --wait --timeout 2m"
	add := func(name, fields string) {
		f.succeed("module add " + f.writeFile("m.yaml", "{module: "+name+", "+fields+", resources: [{file: {path: /etc/"+name+", content: x}}]}") + wait)
	}
	add("web", "place: {replicas: 3}, health: {port: 80}")
	old := regexp.MustCompile(`target +(\d+)`).FindStringSubmatch(f.succeed("blueprint target"))[1]
	add("web", "place: {replicas: 3}, health: {port: 81}")
	add("db", "place: {replicas: 1}, health: {port: 82, caught_up: /}")
	f.succeed("blueprint diff "+old+" target", `(?m)^- rollout of web version 1$`, `(?m)^\+ rollout of web version 2: state completed, total 3, updated 3, verified 3$`)
	f.succeed("blueprint disable --reason test")

	restore := "blueprint set " + old + " --reason emergency"
	const impact = `module web would have 3 of 3 placements interrupted at once, outside the disruption budget \(0 left available, minimum 2\)`
	f.succeed(restore+" --dry-run", impact, "module db would .* lose 1 of 1 placement .* abandon the data")
	f.expect(exitFailed, "", restore+" --yes", impact, "use --yes --abandon-data db")
	f.succeed(restore+" --yes --abandon-data db", impact, "is now the target")
	f.succeed("audit ls -o json", "override_budget", impact)
}

func TestBudgetDomainWarnsAboutMissingLabels(t *testing.T) {
	f := newRebootFleet(t)
	f.succeed("budget set --domain rack", "warning: no node has the label rack")
	f.succeed("node label web1 rack=r1")
	f.succeed("budget set --domain rack", "warning: the label rack is missing on 1 of 2 nodes")
	f.succeed("node label web2 rack=r2")
	if code, _, stderr := f.runCommand("", "budget set --domain rack"); code != exitOK || stderr != "" {
		t.Errorf("exit code %d: %s", code, stderr)
	}
}

// A version can be replaced between the completion of its rollout and the next poll.
func TestWaitAcceptsVersionThatCompletedFirst(t *testing.T) {
	f := &rolloutFleet{desired: 2, d: api.RolloutDetail{Rollout: api.Rollout{ID: "r", Kind: api.RolloutModule, Module: "web", State: api.RolloutProgressing, To: api.Revision{Version: 2}}}}
	done := new(app).waitForModules(f, map[string]int64{"web": 2})
	if pending, err := done(t.Context()); pending == "" || err != nil {
		t.Fatalf("while progressing: %q, %v", pending, err)
	}
	f.desired, f.d.State = 3, api.RolloutCompleted
	if pending, err := done(t.Context()); pending != "" || err != nil {
		t.Errorf("after completion: %q, %v", pending, err)
	}
}

// rolloutFleet has one module, web, whose latest rollout is d.
type rolloutFleet struct {
	api.Fleet
	desired int64
	d       api.RolloutDetail
}

func (f rolloutFleet) Modules(context.Context, api.ModuleFilter) (api.Page[api.ModuleVersion], error) {
	return api.Page[api.ModuleVersion]{Items: []api.ModuleVersion{{Name: "web", Version: f.desired, Desired: true}}}, nil
}

func (f rolloutFleet) Rollouts(context.Context, api.RolloutFilter) (api.Page[api.Rollout], error) {
	return api.Page[api.Rollout]{Items: []api.Rollout{f.d.Rollout}}, nil
}

func (f rolloutFleet) Rollout(context.Context, string) (api.RolloutDetail, error) { return f.d, nil }

func (f rolloutFleet) Plan(context.Context, api.WhatIf) (api.PlanPreview, error) {
	return api.PlanPreview{}, nil
}

// TestWaitForModules covers the states that a real fleet passes through too quickly.
func TestWaitForModules(t *testing.T) {
	rollout := func(version int64, state api.RolloutState, progress ...api.PlacementProgress) api.RolloutDetail {
		d := api.RolloutDetail{Rollout: api.Rollout{Kind: api.RolloutModule, Module: "web", State: state, To: api.Revision{Version: version}}}
		for _, p := range progress {
			d.Placements = append(d.Placements, api.RolloutPlacement{Name: "web-1", Node: "n1", Progress: p, Reason: "a reason"})
		}
		return d
	}
	newSecret := rollout(2, api.RolloutCompleted, api.ProgressVerified)
	newSecret.Next = []api.PlanLine{{Text: "a secret changed"}}
	for _, c := range []struct {
		desired int64
		d       api.RolloutDetail
		want    string
	}{
		{2, rollout(1, api.RolloutCompleted), "waiting for the rollout of web version 2 to start"},
		{2, rollout(2, api.RolloutRolledBack), "waiting for the rollout of web version 2 to start"},
		{2, newSecret, "waiting for the planner"},
		{2, rollout(2, api.RolloutPaused), "waiting for the rollout of web version 2 to be resumed"},
		{2, rollout(2, api.RolloutCompleted, api.ProgressStarting), "waiting for web-1 on n1"},
		{2, rollout(2, api.RolloutCompleted, api.ProgressVerified, api.ProgressDeferred), "done; warning: web-1 on n1 was not verified"},
		{2, rollout(2, api.RolloutCompleted, api.ProgressDeferred), "error: module web is not healthy"},
		{1, rollout(2, api.RolloutRolledBack), "error: the rollout of web version 2 was rolled back"},
		{3, rollout(2, api.RolloutCompleted), "error: version 2 of module web was superseded"}, // an earlier rollout of it
		{3, rollout(2, api.RolloutProgressing), "error: version 2 of module web was superseded"},
	} {
		var stderr strings.Builder
		a := &app{env: env{stderr: &stderr}}
		pending, err := a.waitForModules(rolloutFleet{desired: c.desired, d: c.d}, map[string]int64{"web": 2})(t.Context())
		got := "done; " + stderr.String()
		if err != nil {
			got = "error: " + err.Error()
		} else if pending != "" {
			got = "waiting for " + pending
		}
		if !strings.HasPrefix(got, c.want) {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}
