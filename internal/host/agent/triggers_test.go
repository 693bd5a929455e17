package agent

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
)

func fileState(content string) resource.State {
	return resource.State{"type": "file", "mode": "0644", "owner": "root", "group": "root", "content": resource.Hash(content)}
}

// machineRunningWeb returns a machine on which web.service already runs with its own /srv/a.
func machineRunningWeb() (*machine, *ledger) {
	m := newFake()
	m.resources["file:/srv/a"] = fileState("theirs")
	m.resources["service:web.service"] = resource.State{"enabled": "yes", "running": "yes", "instance": "1"}
	m.reads["service:web.service"] = resource.Hash("theirs")
	return m, newLedger(m.powerSupply)
}

func wantLoaded(t *testing.T, m *machine, content string) {
	t.Helper()
	if m.reads["service:web.service"] != resource.Hash(content) {
		t.Errorf("web.service has not loaded %q; changes: %v", content, m.log)
	}
}

// configured returns a declaration that takes over /srv/a, followed by service.
func configured(content, service string) string {
	return "resources:\n- {file: {path: /srv/a, content: " + content + "}, adopt: true, resolve: take}\n" + service
}

const (
	restartedWeb = "- {service: {name: web, restart_on: [file:/srv/a]}, adopt: true}"
	reloadedWeb  = "- {service: {name: web, reload_on: [file:/srv/a]}, adopt: true}"
	unmanagedWeb = "- {service: {name: web, restart_on: [file:/srv/a]}}"
	nothing      = "resources: []"
)

func TestPendingRestartOfUnmanagedServiceIsReported(t *testing.T) {
	for _, end := range []string{"adopted", "restarted by hand"} {
		m, l := machineRunningWeb()
		expect(t, apply(t, m, l, configured("theirs", unmanagedWeb)), "ok", "ok file:/srv/a", "ok service:web.service")
		text := configured("ours", unmanagedWeb)
		expect(t, apply(t, m, l, text), "kept", "changed file:/srv/a updated", "kept service:web.service")
		r := apply(t, m, l, text)
		expect(t, r, "kept", "ok file:/srv/a", "kept service:web.service")
		if reason := r.Lines[1].Reason; !strings.HasPrefix(reason, "restart pending") {
			t.Error(reason)
		}
		wantLoaded(t, m, "theirs")
		if end == "adopted" {
			expect(t, apply(t, m, l, configured("ours", restartedWeb)), "changed", "ok file:/srv/a", "changed service:web.service restarted")
			wantLoaded(t, m, "ours")
			continue
		}
		m.resources["service:web.service"]["instance"] = "2"
		expect(t, apply(t, m, l, text), "ok", "ok file:/srv/a", "ok service:web.service")
	}
}

func TestRequestedRestart(t *testing.T) {
	m, l := machineRunningWeb()
	restart := func(service string, workloads ...resource.Workload) resource.Report {
		return apply(t, m, l, "resources:\n"+service, func(w *Work) { w.Declaration.Workloads = workloads })
	}
	const adopted, unmanaged = "- {service: {name: web}, adopt: true}", "- {service: {name: web}}"
	web := func(id string, generation int64) resource.Workload {
		return resource.Workload{ID: id, Resources: []resource.Ref{"service:web.service"}, Restart: generation}
	}
	expect(t, restart(unmanaged, web("p", 0)), "ok", "ok service:web.service")
	expect(t, restart(unmanaged, web("p", 2)), "kept", "kept service:web.service")
	expect(t, restart(adopted, web("p", 2)), "changed", "changed service:web.service restarted")
	for _, again := range [][]resource.Workload{
		{web("p", 2)},
		{web("p", 0)}, {web("p", 2)}, // a revert, and its retry
		{web("p", 3), web("q", 0)}, {web("p", 3)}, // it is shared, and then no longer
	} {
		expect(t, restart(adopted, again...), "ok", "ok service:web.service")
	}
	expect(t, restart(adopted, web("p", 4)), "changed", "changed service:web.service restarted")
}

func TestAdoptionAloneRestartsNothing(t *testing.T) {
	m, l := machineRunningWeb()
	expect(t, apply(t, m, l, configured("theirs", restartedWeb)), "ok", "ok file:/srv/a", "ok service:web.service")
	expect(t, apply(t, m, l, nothing), "ok", "ok file:/srv/a forgotten", "ok service:web.service forgotten")
}

func TestReload(t *testing.T) {
	m, l := machineRunningWeb()
	expect(t, apply(t, m, l, configured("one", reloadedWeb), dryRun), "changed", "changed file:/srv/a updated", "changed service:web.service reloaded")
	wantLoaded(t, m, "theirs")
	expect(t, apply(t, m, l, configured("one", reloadedWeb)), "changed", "changed file:/srv/a updated", "changed service:web.service reloaded")
	expect(t, apply(t, m, l, configured("one", reloadedWeb)), "ok", "ok file:/srv/a", "ok service:web.service")
	wantLoaded(t, m, "one")
	if n := m.starts["service:web.service"]; n != 0 {
		t.Errorf("%d restarts, want none", n)
	}
}

// Enabling a running service does not make it load its files.
func TestRestartOfServiceThatIsAlsoEnabled(t *testing.T) {
	m, l := machineRunningWeb()
	m.resources["service:web.service"]["enabled"] = "no"
	text := configured("ours", strings.Replace(restartedWeb, "adopt: true", "adopt: true, resolve: take", 1))
	expect(t, apply(t, m, l, text), "changed", "changed file:/srv/a updated", "changed service:web.service restarted")
	wantLoaded(t, m, "ours")
}

// Returning to an earlier declaration restores what the service runs with, wherever the
// agent is killed on the way.
func TestRemovalRestoresRunningState(t *testing.T) {
	for _, service := range []string{restartedWeb, reloadedWeb} {
		for previous, want := range map[string]string{nothing: "theirs", configured("old", ""): "old"} {
			for effects := range 25 {
				m, l := machineRunningWeb()
				apply(t, m, l, configured("new", service))
				wantLoaded(t, m, "new")
				m.left = effects
				_, _ = Apply(Work{Declaration: parseDeclaration(t, previous)}, m, l)
				m.left = 1 << 30
				l.crash(false)
				apply(t, m, l, previous)
				wantLoaded(t, m, want)
				if o, known := l.Get("service:web.service"); known {
					t.Fatalf("still managed: %+v", o)
				}
			}
		}
	}
}

func TestFailedServiceIsRestoredAfterItsFile(t *testing.T) {
	m, l := machineRunningWeb()
	apply(t, m, l, configured("typo", restartedWeb))
	m.resources["service:web.service"] = resource.State{"enabled": "yes", "running": "no", "failure": "its program failed"}
	m.broken["file:/srv/a"] = "read-only file system"
	expect(t, apply(t, m, l, nothing), "failed", "failed file:/srv/a", "unknown service:web.service")
	clear(m.broken)
	expect(t, apply(t, m, l, nothing), "changed", "changed file:/srv/a restored", "changed service:web.service restored")
	wantLoaded(t, m, "theirs")
}

// A file that is rejected restarts nothing, and holds back the restart for other files.
func TestFailedTrigger(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	text := func(a, b string) string {
		return "resources: [{file: {path: /srv/a, content: " + a + "}}, {file: {path: /srv/b, content: " + b + "}}, {service: {name: web, restart_on: [file:/srv/a, file:/srv/b]}}]"
	}
	m.broken["file:/srv/b"] = "did not pass validation"
	expect(t, apply(t, m, l, text("a", "b")), "failed", "changed file:/srv/a created", "failed file:/srv/b", "unknown service:web.service")
	clear(m.broken)
	expect(t, apply(t, m, l, text("a", "b")), "changed", "ok file:/srv/a", "changed file:/srv/b created", "changed service:web.service started")
	m.broken["file:/srv/b"] = "did not pass validation"
	expect(t, apply(t, m, l, text("a", "typo")), "failed", "ok file:/srv/a", "failed file:/srv/b", "ok service:web.service")
	expect(t, apply(t, m, l, text("new", "typo")), "failed", "changed file:/srv/a updated", "failed file:/srv/b", "unknown service:web.service")
	expect(t, apply(t, m, l, text("new", "b")), "changed", "ok file:/srv/a", "ok file:/srv/b", "changed service:web.service restarted")
	wantLoaded(t, m, "new")
}

func TestFileInstalledByEarlierPackage(t *testing.T) {
	for _, c := range []struct{ file, first, second, removal, loaded string }{
		{"{file: {path: /srv/a, content: ours}, adopt: true, resolve: take}", "changed file:/srv/a updated", "ok file:/srv/a", "changed file:/srv/a restored", "ours"},
		{"{file: {path: /srv/a}, absent: true, adopt: true, resolve: take}", "changed file:/srv/a deleted", "ok file:/srv/a", "changed file:/srv/a restored", ""},
		{"{file: {path: /srv/a, content: shipped}}", "ok file:/srv/a", "ok file:/srv/a", "ok file:/srv/a forgotten", ""},
		{"{file: {path: /srv/a, content: ours}}", "kept file:/srv/a", "kept file:/srv/a", "", ""},
		{"{file: {path: /srv/a}, absent: true}", "kept file:/srv/a", "kept file:/srv/a", "", ""},
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		m.ships = map[resource.Ref]resource.State{"file:/srv/a": fileState("shipped")}
		text := "resources: [{package: {name: web}}, " + c.file + ", {service: {name: web, restart_on: [file:/srv/a]}}]"
		for i, want := range []string{c.first, c.second, c.removal} {
			if i == 2 {
				if text = nothing; c.loaded != "" {
					wantLoaded(t, m, c.loaded)
				}
			}
			if got := summarize(apply(t, m, l, text)); want != "" && !slices.Contains(strings.Split(got, "\n"), want) {
				t.Errorf("%s, apply %d: want %q in\n%s", c.file, i+1, want, got)
			}
		}
		if !maps.Equal(m.resources["file:/srv/a"], fileState("shipped")) {
			t.Errorf("%s: the package's file ended as %v", c.file, m.resources["file:/srv/a"])
		}
	}
}

func TestChangeByEarlierPackageIsNotDrift(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	const managed = `{file: {path: /overwritten, content: ours}}, {directory: {path: /deleted}}, {file: {path: /edited, content: ours}}]`
	apply(t, m, l, "resources: ["+managed)
	m.resources["file:/edited"] = fileState("theirs")
	m.ships = map[resource.Ref]resource.State{"file:/overwritten": fileState("shipped"), "directory:/deleted": nil}
	for _, line := range apply(t, m, l, "resources: [{package: {name: web}}, "+managed).Lines {
		if line.Outcome != resource.OutcomeChanged || line.Drift != (line.Ref == "file:/edited") {
			t.Errorf("want every resource changed, and drift only in /edited: %+v", line)
		}
	}
}

func TestAbsentAfterCreated(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	const present, absent = "resources: [{file: {path: /a}}]", "resources: [{file: {path: /a}, absent: true}]"
	expect(t, apply(t, m, l, absent), "ok", "ok file:/a")
	expect(t, apply(t, m, l, present), "changed", "changed file:/a created")
	expect(t, apply(t, m, l, absent), "changed", "changed file:/a deleted")
	expect(t, apply(t, m, l, absent), "ok", "ok file:/a")
	m.resources["file:/a"] = fileState("theirs")
	expect(t, apply(t, m, l, absent), "kept", "kept file:/a")
}

func TestFoundResourceThatDisappearsIsCreated(t *testing.T) {
	m, l := machineRunningWeb()
	const text = "resources: [{file: {path: /srv/a, content: theirs}}]"
	expect(t, apply(t, m, l, text), "ok", "ok file:/srv/a")
	delete(m.resources, "file:/srv/a")
	expect(t, apply(t, m, l, text), "changed", "changed file:/srv/a created")
}

func TestCrashIsNotDrift(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	const text = "resources: [{service: {name: app}}, {file: {path: /a}, after: [service:app]}]"
	apply(t, m, l, text)
	for range 4 {
		m.resources["service:app.service"] = resource.State{"enabled": "yes", "running": "no", "failure": "signal 11"}
		r := apply(t, m, l, text)
		expect(t, r, "failed", "failed service:app.service started", "ok file:/a")
		if reason := r.Lines[0].Reason; !strings.Contains(reason, "crashed: signal 11") || m.resources["service:app.service"]["running"] != "yes" {
			t.Errorf("reason %q, state %v", reason, m.resources["service:app.service"])
		}
	}
	expect(t, apply(t, m, l, text), "ok", "ok service:app.service", "ok file:/a")
}

func TestServicesStopInReverseOrder(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, "resources: [{service: {name: b}}, {service: {name: c}}, {service: {name: a}}]")
	m.log = nil
	apply(t, m, l, nothing)
	if diff := cmp.Diff([]string{"stop service:a.service", "stop service:c.service", "stop service:b.service"}, m.log); diff != "" {
		t.Error(diff)
	}
}

func TestNoActionIsClaimedForServiceLeftStopped(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["service:a.service"] = resource.State{"enabled": "no", "running": "no"}
	expect(t, apply(t, m, l, "resources: [{service: {name: a, enabled: false, running: false}}]"), "ok", "ok service:a.service")
	expect(t, apply(t, m, l, nothing), "ok", "ok service:a.service forgotten")
}

// enablingMachine enables a service, and then fails to start it.
type enablingMachine struct{ *machine }

func (m enablingMachine) Update(r *resource.Resource, _ string, _ resource.State) error {
	m.resources[r.Ref()]["enabled"] = "yes"
	return errors.New("the start failed")
}

func TestHalfAppliedAdoptionIsRestored(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["service:b.service"] = resource.State{"enabled": "no", "running": "yes"}
	r, _ := Apply(Work{Declaration: parseDeclaration(t, "resources: [{service: {name: b}, adopt: true, resolve: take}]")}, enablingMachine{m}, l)
	expect(t, r, "failed", "failed service:b.service")
	expect(t, apply(t, m, l, nothing), "changed", "changed service:b.service restored")
}

func TestInterruptedAdoptionIsRestored(t *testing.T) {
	for effects := range 12 {
		m, l := machineRunningWeb()
		m.left = effects
		_, _ = Apply(Work{Declaration: parseDeclaration(t, configured("ours", ""))}, m, l)
		m.left = 1 << 30
		l.crash(false)
		if apply(t, m, l, nothing); !maps.Equal(m.resources["file:/srv/a"], fileState("theirs")) {
			t.Errorf("after %d effects: %v", effects, m.resources["file:/srv/a"])
		}
	}
}

func TestCrashLoopIsNotOK(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	const text = "resources: [{service: {name: app}}, {file: {path: /a}, after: [service:app]}]"
	apply(t, m, l, text)
	m.resources["service:app.service"]["failure"] = "restarted 3 times"
	expect(t, apply(t, m, l, text), "failed", "failed service:app.service", "ok file:/a")
}

func TestCrashOfUnmanagedServiceIsReported(t *testing.T) {
	m, l := machineRunningWeb()
	const text = "resources: [{service: {name: web}}]"
	apply(t, m, l, text)
	m.resources["service:web.service"] = resource.State{"enabled": "yes", "running": "no", "failure": "signal 11"}
	for _, l := range []*ledger{l, newLedger(m.powerSupply)} {
		r := apply(t, m, l, text)
		if expect(t, r, "failed", "failed service:web.service"); !strings.Contains(r.Lines[0].Reason, "crashed: signal 11") || len(m.log) > 0 {
			t.Errorf("reason %q, changes %v", r.Lines[0].Reason, m.log)
		}
	}
}

func TestServiceIsEnabledAfterItsMaskIsRemoved(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["service:a.service"] = resource.State{"enabled": "yes", "running": "no"}
	apply(t, m, l, "resources: [{service: {name: a, enabled: false, running: false}, adopt: true, resolve: take}, {symlink: {path: /etc/systemd/system/a.service, target: /dev/null}}]")
	expect(t, apply(t, m, l, nothing), "changed", "changed symlink:/etc/systemd/system/a.service removed", "changed service:a.service restored")
}
