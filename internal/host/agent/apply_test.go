package agent

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"muster.internal/api/resource"
)

func parseDeclaration(t rapid.TB, text string) *resource.Declaration {
	t.Helper()
	d, err := resource.Parse("test", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return &d
}

func apply(t rapid.TB, m *machine, l *ledger, text string, more ...func(*Work)) resource.Report {
	t.Helper()
	w := Work{Declaration: parseDeclaration(t, text), Names: map[string]string{"hostname": "db1"}, Trigger: "declaration"}
	for _, f := range more {
		f(&w)
	}
	r, err := Apply(w, m, l)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func local(w *Work)  { w.Local = true }
func dryRun(w *Work) { w.DryRun = true }

// summarize formats a report without reasons or differences.
func summarize(r resource.Report) string {
	b := new(strings.Builder)
	for _, l := range r.Lines {
		fmt.Fprintf(b, "%s %s", l.Outcome, l.Ref)
		if l.Action != "" {
			fmt.Fprintf(b, " %s", l.Action)
		}
		if l.Drift {
			b.WriteString(" drift")
		}
		if l.RecurringDrift {
			b.WriteString(" fought")
		}
		b.WriteString("\n")
	}
	return strings.TrimSuffix(b.String(), "\n")
}

func expect(t *testing.T, r resource.Report, outcome resource.Outcome, want ...string) {
	t.Helper()
	if diff := cmp.Diff(strings.Join(want, "\n"), summarize(r)); diff != "" {
		t.Error(diff)
	}
	if r.Outcome != outcome {
		t.Errorf("outcome = %s, want %s", r.Outcome, outcome)
	}
}

const base = `{"resources":[
 {"directory":{"path":"/etc/app"}},
 {"file":{"path":"/etc/app/a","content":"1"}},
 {"package":{"name":"chrony"}},
 {"service":{"name":"chrony","restart_on":["file:/etc/app/a"]}}]}`

func TestApply(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	expect(t, apply(t, m, l, base), "changed",
		"changed directory:/etc/app created", "changed file:/etc/app/a created", "changed package:chrony created",
		// The package started the service, which may not have read the file.
		"changed service:chrony.service restarted")
	m.log = nil
	expect(t, apply(t, m, l, base), "ok", "ok directory:/etc/app", "ok file:/etc/app/a", "ok package:chrony", "ok service:chrony.service")
	if len(m.log) != 0 {
		t.Errorf("want no changes, got %v", m.log)
	}
	// A changed file restarts its service, once.
	starts := m.starts["service:chrony.service"]
	expect(t, apply(t, m, l, strings.Replace(base, `"1"`, `"2"`, 1)), "changed",
		"ok directory:/etc/app", "changed file:/etc/app/a updated", "ok package:chrony", "changed service:chrony.service restarted")
	if n := m.starts["service:chrony.service"] - starts; n != 1 {
		t.Errorf("%d restarts, want 1", n)
	}
	// When nothing is declared, the removal table leaves the package installed.
	expect(t, apply(t, m, l, `{"resources":[]}`), "changed",
		"changed service:chrony.service stopped", "changed file:/etc/app/a removed", "changed directory:/etc/app removed", "ok package:chrony forgotten")
	if len(l.now) != 0 || m.resources["package:chrony"] == nil {
		t.Errorf("left: %v, %v", l.now, m.resources)
	}
}

// A service started by its package is reported as started by this apply, not by an
// interrupted one, even though its intent is still pending.
func TestServiceStartedByItsPackage(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	r := apply(t, m, l, `{"resources":[{"package":{"name":"chrony"}},{"service":{"name":"chrony"}}]}`)
	expect(t, r, "changed", "changed package:chrony created", "changed service:chrony.service started")
	if reason := r.Lines[1].Reason; reason != "" {
		t.Errorf("unexpected reason %q", reason)
	}
	if o, _ := l.Get("service:chrony.service"); o.Pending {
		t.Error("the ledger entry is still pending")
	}
}

// Existing resources are left unchanged and reported as kept.
func TestApplyKeepsUnmanagedResources(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	theirs := map[resource.Ref]resource.State{
		"directory:/etc/app":     {"type": "directory", "mode": "0700", "owner": "app", "group": "app"},
		"file:/etc/app/a":        {"type": "file", "mode": "0644", "owner": "root", "group": "root", "content": resource.Hash("theirs")},
		"package:chrony":         {"type": "installed", "version": "4.3"},
		"service:chrony.service": {"enabled": "yes", "running": "yes"},
	}
	m.resources = maps.Clone(theirs)
	for range 2 {
		expect(t, apply(t, m, l, base), "kept",
			"kept directory:/etc/app", "kept file:/etc/app/a", "ok package:chrony", "ok service:chrony.service")
	}
	apply(t, m, l, `{"resources":[]}`)
	if diff := cmp.Diff(theirs, m.resources); diff != "" || len(m.log) != 0 {
		t.Errorf("%v %s", m.log, diff)
	}
}

const adopting = `{"resources":[{"file":{"path":"/etc/a","content":"ours"},"adopt":true},{"service":{"name":"web"},"adopt":true}]}`

func machineWithExistingResources() *machine {
	m := newFake()
	m.resources["file:/etc/a"] = resource.State{"type": "file", "mode": "0600", "owner": "root", "group": "root", "content": resource.Hash("theirs")}
	m.resources["service:web.service"] = resource.State{"enabled": "yes", "running": "yes"}
	return m
}

// Adopting backs up the original and changes nothing until an operator resolves the
// conflict. Removing the declaration restores the original.
func TestAdopt(t *testing.T) {
	m := machineWithExistingResources()
	was := maps.Clone(m.resources)
	l := newLedger(m.powerSupply)
	for range 2 {
		expect(t, apply(t, m, l, adopting), "kept", "kept file:/etc/a adopted", "ok service:web.service")
	}
	if diff := cmp.Diff([]string{"keep file:/etc/a"}, m.log); diff != "" {
		t.Error(diff)
	}
	take := func(w *Work) { w.Resolve = map[resource.Ref]resource.Resolution{"file:/etc/a": resource.ResolveTake} }
	expect(t, apply(t, m, l, adopting, take), "changed", "changed file:/etc/a updated", "ok service:web.service")
	expect(t, apply(t, m, l, adopting), "ok", "ok file:/etc/a", "ok service:web.service")
	expect(t, apply(t, m, l, `{"resources":[]}`), "changed", "changed file:/etc/a restored", "ok service:web.service forgotten")
	if diff := cmp.Diff(was, m.resources); diff != "" {
		t.Error(diff)
	}
}

func TestAdoptKeep(t *testing.T) {
	m := machineWithExistingResources()
	was := maps.Clone(m.resources)
	l := newLedger(m.powerSupply)
	apply(t, m, l, adopting)
	keep := func(w *Work) { w.Resolve = map[resource.Ref]resource.Resolution{"file:/etc/a": resource.ResolveKeep} }
	expect(t, apply(t, m, l, adopting, keep), "kept", "kept file:/etc/a", "ok service:web.service")
	if o := l.now["file:/etc/a"]; o.Conflict || o.Origin != resource.OriginFound {
		t.Errorf("%+v", o)
	}
	// The decision persists.
	for range 2 {
		expect(t, apply(t, m, l, adopting), "kept", "kept file:/etc/a", "ok service:web.service")
		if o := l.now["file:/etc/a"]; o.Conflict || o.Resolved != resource.ResolveKeep {
			t.Errorf("%+v", o)
		}
	}
	apply(t, m, l, `{"resources":[]}`)
	if diff := cmp.Diff(was, m.resources); diff != "" {
		t.Error(diff)
	}
}

// A resolution in a declaration holds until a newer declaration or a local operator
// overrides it. Without one, the previous resolution holds.
func TestResolveDeclared(t *testing.T) {
	m := machineWithExistingResources()
	was := maps.Clone(m.resources)
	l := newLedger(m.powerSupply)
	at := func(generation int, resolution string) string {
		s := strings.Replace(adopting, `"adopt":true`, `"adopt":true,"resolve":"`+resolution+`"`, 1)
		if resolution == "" {
			s = adopting
		}
		return strings.Replace(s, `{"resources"`, fmt.Sprintf(`{"generation":%d,"resources"`, generation), 1)
	}
	by := func(resolution resource.Resolution) func(*Work) {
		return func(w *Work) { w.Resolve = map[resource.Ref]resource.Resolution{"file:/etc/a": resolution} }
	}
	const kept, taken, same = "kept file:/etc/a", "changed file:/etc/a updated", "ok file:/etc/a"
	for _, c := range []struct {
		text string
		how  []func(*Work)
		want string
	}{
		{at(1, ""), nil, "kept file:/etc/a adopted"},
		{at(2, "keep"), nil, kept},
		{at(2, "keep"), nil, kept},
		{at(3, ""), nil, kept},
		{at(3, ""), []func(*Work){by("take")}, taken},
		{at(3, ""), nil, same},
	} {
		if got, _, _ := strings.Cut(summarize(apply(t, m, l, c.text, c.how...)), "\n"); got != c.want {
			t.Errorf("%s: got %q, want %q", c.text, got, c.want)
		}
	}
	apply(t, m, l, `{"generation":4,"resources":[]}`)
	if diff := cmp.Diff(was, m.resources); diff != "" {
		t.Error(diff)
	}
	for _, c := range []struct {
		text string
		how  []func(*Work)
		want string
	}{
		{at(5, "take"), []func(*Work){by("keep")}, kept},
		{at(5, "take"), nil, kept}, // the local decision is the latest
		{at(6, "take"), nil, kept}, // a generation with unrelated changes is not a new decision
		{at(7, ""), nil, kept},
		{at(8, "take"), nil, taken},
		{at(9, "keep"), nil, same}, // the conflict is already resolved
	} {
		if got, _, _ := strings.Cut(summarize(apply(t, m, l, c.text, c.how...)), "\n"); got != c.want {
			t.Errorf("%s: got %q, want %q", c.text, got, c.want)
		}
	}
}

// Drift counts as recurring only within a day of the last correction.
func TestDrift(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	text := `{"resources":[{"file":{"path":"/etc/a","content":"ours"}}]}`
	apply(t, m, l, text)
	for i, step := range []struct {
		after       time.Duration
		isDifferent bool
		want        string
	}{
		{time.Hour, true, "changed file:/etc/a updated drift"},
		{time.Hour, true, "changed file:/etc/a updated drift fought"},
		{23 * time.Hour, false, "ok file:/etc/a fought"},
		{2 * time.Hour, false, "ok file:/etc/a"},
		{time.Hour, true, "changed file:/etc/a updated drift"},
	} {
		m.now = m.now.Add(step.after)
		if step.isDifferent {
			m.resources["file:/etc/a"]["content"] = resource.Hash("theirs")
		}
		if got := summarize(apply(t, m, l, text)); got != step.want {
			t.Errorf("step %d: got %s, want %s", i, got, step.want)
		}
	}
}

// Resources that are missing from a new root have not drifted, however often the root changes.
func TestNewRootIsNotDrift(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	text := `{"resources":[{"file":{"path":"/etc/a","content":"ours"}},{"file":{"path":"/etc/found","content":"image"}}]}`
	inRoot := func(id string) func(*Work) { return func(w *Work) { w.Root = id } }
	apply(t, m, newLedger(m.powerSupply), `{"resources":[{"file":{"path":"/etc/found","content":"image"}}]}`)
	apply(t, m, l, text, inRoot("first"))
	for range 2 {
		delete(m.resources, "file:/etc/a")
		apply(t, m, l, text, inRoot("first"))
	}
	for _, root := range []string{"second", "third", "fourth"} {
		clear(m.resources)
		expect(t, apply(t, m, l, text, inRoot(root)), "changed", "changed file:/etc/a created", "changed file:/etc/found created")
	}
	apply(t, m, l, text, inRoot("fifth")) // this root already has both files
	delete(m.resources, "file:/etc/a")
	expect(t, apply(t, m, l, text, inRoot("fifth")), "changed", "changed file:/etc/a created drift", "ok file:/etc/found")
}

// A failure blocks only its dependents.
func TestFailureStopsDependents(t *testing.T) {
	m := newFake()
	m.broken["directory:/etc/app"] = "the disk is full"
	r := apply(t, m, newLedger(m.powerSupply), `{"resources":[
	 {"directory":{"path":"/etc/app"}},{"file":{"path":"/etc/app/x/a","content":"1"}},
	 {"file":{"path":"/etc/b"}},{"service":{"name":"web"},"after":["file:/etc/app/x/a"]},{"service":{"name":"db"}}]}`)
	expect(t, r, "failed", "failed directory:/etc/app", "unknown file:/etc/app/x/a", "changed file:/etc/b created", "unknown service:web.service", "changed service:db.service started")
	if got := r.Lines[1].Reason; got != "skipped: dependency directory:/etc/app failed" {
		t.Error(got)
	}
}

// A locally applied resource stays until a declaration takes it over.
func TestLocal(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, base)
	expect(t, apply(t, m, l, `{"resources":[{"file":{"path":"/etc/mine","content":"1"}}]}`, local), "changed", "changed file:/etc/mine created")
	apply(t, m, l, base)
	if m.resources["file:/etc/mine"] == nil || !l.now["file:/etc/mine"].Local {
		t.Error("the locally applied file was removed")
	}
	expect(t, apply(t, m, l, `{"resources":[]}`, func(w *Work) { w.Trigger = resource.TriggerRetire; w.DryRun = true }), "kept",
		"kept file:/etc/mine", "changed service:chrony.service stopped", "changed file:/etc/app/a removed", "changed directory:/etc/app removed", "ok package:chrony forgotten")
	apply(t, m, l, `{"resources":[{"file":{"path":"/etc/mine","content":"1"}}]}`)
	if l.now["file:/etc/mine"].Local {
		t.Error("the file is still local after being declared")
	}
	apply(t, m, l, `{"resources":[]}`)
	if m.resources["file:/etc/mine"] != nil {
		t.Error("the file still exists after being undeclared")
	}
}

func TestDryRun(t *testing.T) {
	m := machineWithExistingResources()
	l := newLedger(m.powerSupply)
	expect(t, apply(t, m, l, base, dryRun), "changed",
		"changed directory:/etc/app created", "changed file:/etc/app/a created", "changed package:chrony created", "changed service:chrony.service started")
	expect(t, apply(t, m, l, adopting, dryRun), "kept", "kept file:/etc/a adopted", "ok service:web.service")
	if len(m.log) != 0 || len(l.now) != 0 {
		t.Errorf("a dry run did %v and wrote %v", m.log, l.now)
	}
}

// An action without "unless" runs once, and is not repeated if interrupted.
func TestAction(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	text := `{"resources":[{"action":{"name":"migrate","command":["x"]}}]}`
	expect(t, apply(t, m, l, text), "changed", "changed action:migrate ran")
	expect(t, apply(t, m, l, text), "ok", "ok action:migrate")
	expect(t, apply(t, m, l, strings.Replace(text, `"x"`, `"y"`, 1)), "changed", "changed action:migrate ran")
	l.now["action:migrate"] = resource.Owned{Ref: "action:migrate", Applied: resource.State{"command": "x"}, Pending: true}
	expect(t, apply(t, m, l, text), "unknown", "unknown action:migrate")
	if m.done["migrate"] != 2 {
		t.Errorf("it ran %d times", m.done["migrate"])
	}
	// An interrupted local action whose "unless" passes is taken over by the
	// declaration.
	l.now["action:migrate"] = resource.Owned{Ref: "action:migrate", Applied: resource.State{"command": "x"}, Pending: true, Local: true}
	expect(t, apply(t, m, l, strings.Replace(text, `"command"`, `"unless":["x"],"command"`, 1)), "ok", "ok action:migrate")
	if o := l.now["action:migrate"]; o.Pending || o.Local {
		t.Errorf("%+v", o)
	}
	expect(t, apply(t, m, l, `{"resources":[]}`), "ok", "ok action:migrate forgotten")
}

// Removal skips resources that are already gone, were never changed, or have changed
// type.
func TestRemoveChecksCurrentState(t *testing.T) {
	ours := resource.State{"type": "file", "mode": "0644", "owner": "root", "group": "root", "content": resource.Hash("1")}
	for _, c := range []struct {
		o       resource.Owned
		current resource.State
		want    string
	}{
		{resource.Owned{Ref: "file:/a", Origin: "created", Applied: ours}, nil, "ok file:/a forgotten"},
		{resource.Owned{Ref: "file:/a", Origin: "adopted", Applied: ours, Conflict: true}, ours, "ok file:/a forgotten"},
		{resource.Owned{Ref: "file:/a", Origin: "created", Applied: ours}, resource.State{"type": "directory"}, "kept file:/a forgotten"},
		{resource.Owned{Ref: "file:/a", Origin: "found", Applied: ours}, ours, "ok file:/a forgotten"},
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		l.now["file:/a"] = c.o
		if c.current != nil {
			m.resources["file:/a"] = c.current
		}
		if got := summarize(apply(t, m, l, `{"resources":[]}`)); got != c.want {
			t.Errorf("%+v: got %s, want %s", c.o, got, c.want)
		}
		if len(m.log) != 0 || len(l.now) != 0 {
			t.Errorf("changes %v, ledger %v; want none", m.log, l.now)
		}
	}
}

// A directory stays managed while it contains managed resources, and is removed after
// them.
func TestRemoveDirectoryAfterContents(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, `{"resources":[{"directory":{"path":"/a"}},{"directory":{"path":"/a/b"}},{"file":{"path":"/a/b/c"}}]}`)
	m.broken["file:/a/b/c"] = "input/output error"
	expect(t, apply(t, m, l, `{"resources":[]}`), "failed", "failed file:/a/b/c", "ok directory:/a/b", "ok directory:/a")
	delete(m.broken, "file:/a/b/c")
	expect(t, apply(t, m, l, `{"resources":[{"file":{"path":"/a/b/c"}}]}`), "ok", "ok directory:/a/b", "ok directory:/a", "ok file:/a/b/c")
	for _, more := range []func(*Work){dryRun, func(*Work) {}} {
		expect(t, apply(t, m, l, `{"resources":[]}`, more), "changed", "changed file:/a/b/c removed", "changed directory:/a/b removed", "changed directory:/a removed")
	}
	if len(m.resources) != 0 || len(l.now) != 0 {
		t.Errorf("left: %v, %v", m.resources, l.now)
	}
}

// A failed removal stays in the ledger and is retried.
func TestRemoveIsRetried(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, `{"resources":[{"file":{"path":"/a"}}]}`)
	m.broken["file:/a"] = "read-only file system"
	expect(t, apply(t, m, l, `{"resources":[]}`), "failed", "failed file:/a")
	delete(m.broken, "file:/a")
	m.stays = map[resource.Ref]bool{"file:/a": true}
	expect(t, apply(t, m, l, `{"resources":[]}`), "failed", "failed file:/a")
	m.stays = nil
	expect(t, apply(t, m, l, `{"resources":[]}`), "changed", "changed file:/a removed")
}

// A container cannot be read until its runtime, installed by the same declaration, is
// running. It is then found missing and created.
func TestContainerUnreadableUntilRuntimeInstalled(t *testing.T) {
	const text = `{"resources":[{"package":{"name":"podman"}},{"container":{"name":"web","image":"i"}}]}`
	m := newFake()
	l := newLedger(m.powerSupply)
	m.unreadable["container:web"] = 1
	expect(t, apply(t, m, l, text), resource.OutcomeChanged, "changed package:podman created", "changed container:web created")
	if o, known := l.durable["container:web"]; !known || o.Pending || o.Origin != resource.OriginCreated {
		t.Errorf("%+v", o)
	}
	m.resources["container:other"] = resource.State{"image": "theirs:1"}
	m.unreadable["container:other"] = 1
	expect(t, apply(t, m, l, `{"resources":[{"container":{"name":"other","image":"i"}}]}`, local), resource.OutcomeKept, "kept container:other")
}

// A container that exits at its first start is still the agent's to repair or remove.
func TestContainerThatNeverRanStaysManaged(t *testing.T) {
	const text = `{"resources":[{"container":{"name":"web","image":"i:1"}}]}`
	for next, want := range map[string]string{
		text:                                   "changed container:web created",
		strings.Replace(text, "i:1", "i:2", 1): "changed container:web created",
		`{"resources":[]}`:                     "changed container:web removed",
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		m.broken["container:web"] = "exited right after starting"
		expect(t, apply(t, m, l, text), resource.OutcomeFailed, "failed container:web")
		m.resources["container:web"] = parseDeclaration(t, text).Resources[0].Container.State(false)
		delete(m.broken, "container:web")
		expect(t, apply(t, m, l, next), resource.OutcomeChanged, want)
	}
}

// The agent never stops or restarts its own service, whatever the declaration or the
// ledger contains.
func TestAgentServiceIsNeverManaged(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	for _, more := range [][]func(*Work){nil, {local}, {dryRun}} {
		r := apply(t, m, l, `{"resources":[{"file":{"path":"/etc/f","content":"x"}},{"service":{"name":"muster-host","running":false,"restart_on":["file:/etc/f"]},"adopt":true}]}`, more...)
		if line := r.Lines[1]; line.Outcome != resource.OutcomeFailed || !strings.Contains(line.Reason, "cannot manage its own service") {
			t.Errorf("%+v", line)
		}
	}
	if o, known := l.Get(agentService); known {
		t.Errorf("the agent's service is in the ledger: %+v", o)
	}
	m.resources[agentService] = resource.State{resource.FieldEnabled: "yes", resource.FieldRunning: "yes"}
	line := Remove(resource.Owned{Ref: agentService, Origin: resource.OriginCreated, Applied: resource.State{resource.FieldRunning: "yes"}}, m, false)
	if line.Outcome != resource.OutcomeOK || line.Action != "forgotten" {
		t.Errorf("%+v", line)
	}
}

// An unknown resource from a newer control plane fails on its own. Its dependents are
// skipped, and resources that it might replace are kept.
func TestApplyUnknownResource(t *testing.T) {
	for _, c := range []struct {
		text string
		want []string
	}{
		{`{"resources":[{"file":{"path":"/a","acl":1}},{"service":{"name":"s"},"after":["file:/a"]},{"package":{"name":"p"}}]}`,
			[]string{"changed file:/b removed", "failed file:/a", "unknown service:s.service", "changed package:p created"}},
		{`{"resources":[{"directory":{"path":"/d","acl":1}},{"file":{"path":"/d/x"}},{"file":{"path":"/a"}}]}`,
			[]string{"changed file:/b removed", "failed directory:/d", "unknown file:/d/x", "ok file:/a"}},
		{`{"resources":[{"link":{"path":"/b"}},{"file":{"path":"/c"}},{"file":{"path":"/e"},"after":["link:/b"]}]}`,
			[]string{"kept file:/b", "kept file:/a", "failed link:/b", "changed file:/c created", "unknown file:/e"}},
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		apply(t, m, l, `{"resources":[{"file":{"path":"/a"}},{"file":{"path":"/b"}}]}`)
		var d resource.Declaration
		if err := errors.Join(json.Unmarshal([]byte(c.text), &d), d.Validate()); err != nil {
			t.Fatal(err)
		}
		r := apply(t, m, l, `{"resources":[]}`, func(w *Work) { w.Declaration = &d })
		expect(t, r, resource.OutcomeFailed, c.want...)
		for _, line := range r.Lines {
			if line.Outcome == resource.OutcomeFailed && !strings.Contains(line.Reason, "this version of muster-host does not support") {
				t.Errorf("%+v", line)
			}
		}
		if m.resources["file:/a"] == nil || l.now["file:/a"].Origin != resource.OriginCreated {
			t.Errorf("after %s the machine has %v", c.text, m.resources)
		}
	}
}
