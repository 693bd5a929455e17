package agent

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"muster.internal/api/resource"
)

// everyEdge has each kind of dependency. needs lists what must be on the machine first.
var everyEdge = []struct {
	text  string
	needs []resource.Ref
}{
	{"disk: {id: 00112233-4455-4677-8899-aabbccddeeff, identity: wwn 1, path: /srv/d, filesystem: xfs}", nil},
	{"group: {name: staff}", nil},
	{"user: {name: app, group: staff}", []resource.Ref{"group:staff"}},
	{"directory: {path: /srv/d/app, owner: app}", []resource.Ref{"disk:/srv/d", "user:app"}},
	{"file: {path: /srv/d/app/conf, content: v1, group: staff}", []resource.Ref{"directory:/srv/d/app", "group:staff"}},
	{"file: {path: /etc/motd, content: v1}", nil},
	{"file: {path: /etc/seed, content: v1}", nil},
	{"file: {path: /etc/systemd/system/app.service, content: v1}", nil},
	{"file: {path: /etc/systemd/system/app.service.d/x.conf, content: v1}", nil},
	{"container: {name: db, image: i, mounts: [{source: /srv/d/app/conf, target: /conf}]}", []resource.Ref{"file:/srv/d/app/conf"}},
	{"service: {name: app}, after: [container:db]", []resource.Ref{
		"container:db", "disk:/srv/d", "file:/etc/systemd/system/app.service", "file:/etc/systemd/system/app.service.d/x.conf",
	}},
	{"service: {name: proxy, reload_on: [file:/etc/motd]}, after: [service:app]", []resource.Ref{"service:app.service", "file:/etc/motd"}},
	{"container: {name: web, image: i, mounts: [{source: /etc/seed, target: /s}]}, after: [service:proxy]", []resource.Ref{"service:proxy.service"}},
}

// However its resources are shuffled, a declaration gives the same machine in one apply, restarts the same
// workloads, and is stopped and removed in the reverse order of its dependencies.
func TestShuffledResourcesGiveTheSameMachine(t *testing.T) {
	var lines []string
	for _, r := range everyEdge {
		lines = append(lines, "- {"+r.text+"}")
	}
	reference := newFake()
	declared := parseDeclaration(t, "resources:\n"+strings.Join(lines, "\n")).Resources
	apply(t, reference, newLedger(reference.powerSupply), "resources:\n"+strings.Join(lines, "\n"))

	rapid.Check(t, func(t *rapid.T) {
		m := newFake()
		l := newLedger(m.powerSupply)
		// checkOrder checks the first change of each resource since its last call.
		checkOrder := func(step string, isReverse bool) {
			at := func(ref resource.Ref) int {
				return slices.IndexFunc(m.log, func(did string) bool { return strings.HasSuffix(did, " "+string(ref)) })
			}
			for i, r := range everyEdge {
				for _, needed := range r.needs {
					ref := declared[i].Ref()
					if min(at(ref), at(needed)) >= 0 && (at(ref) < at(needed)) != isReverse {
						t.Fatalf("%s: %s and %s are in the wrong order: %q", step, ref, needed, m.log)
					}
				}
			}
			m.log = nil
		}
		text := "resources:\n" + strings.Join(rapid.Permutation(lines).Draw(t, "order"), "\n")
		apply(t, m, l, text)
		checkOrder("apply", false)
		if diff := cmp.Diff(reference.resources, m.resources); diff != "" {
			t.Fatalf("the machine differs (-want +got):\n%s", diff)
		}

		next := strings.ReplaceAll(text, "v1", "v2")
		predicted := resource.Restarts(parseDeclaration(t, text), parseDeclaration(t, next), func(resource.Ref) bool { return true })
		apply(t, m, l, next)
		checkOrder("update", false)
		want := map[resource.Ref]int{"container:db": 2, "service:app.service": 2, "service:proxy.service": 1, "container:web": 2}
		if !maps.Equal(m.starts, want) {
			t.Fatalf("the workloads started %v times, want %v", m.starts, want)
		}
		if got, want := fmt.Sprint(predicted), "[container:db service:app.service container:web]"; got != want {
			t.Fatalf("the predicted restarts are %s, want %s", got, want)
		}

		switch end := rapid.SampledFrom([]string{"drain", "expunge", "removal"}).Draw(t, "end"); end {
		case "drain":
			apply(t, m, l, next, asStopped)
		case "expunge":
			apply(t, m, l, nothing, func(w *Work) { w.Trigger = TriggerCutOff })
		default:
			apply(t, m, l, nothing)
		}
		checkOrder("end", true)
	})
}

// The ledger of version 0.1.0 has no edges, and no unit files among the triggers.
func forgetEdges(l *ledger) {
	for ref, o := range l.now {
		o.Needs, o.RestartOn, o.RestartDigest = nil, nil, ""
		l.now[ref] = o
	}
}

func TestLedgerWithoutEdges(t *testing.T) {
	const text = `resources: [{file: {path: /etc/systemd/system/app.service, content: v1}},
 {container: {name: db, image: i}}, {service: {name: docker}}, {service: {name: app}, after: [container:db]}]`
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, text)
	forgetEdges(l)
	m.log = nil
	if apply(t, m, l, text); len(m.log) > 0 {
		t.Errorf("the first apply of the new agent did %q, want nothing", m.log)
	}
	forgetEdges(l)
	apply(t, m, l, nothing)
	want := []string{"stop service:app.service", "remove container:db", "stop service:docker.service", "remove file:/etc/systemd/system/app.service"}
	if diff := cmp.Diff(want, m.log); diff != "" {
		t.Errorf("the removal differs (-want +got):\n%s", diff)
	}
}

func TestChangedUnitFile(t *testing.T) {
	for name, c := range map[string]struct {
		service    string
		wasRunning bool
		want       string
	}{
		"started by the agent": {"{service: {name: web}}", false, "changed service:web.service restarted"},
		"adopted":              {"{service: {name: web}, adopt: true}", true, "changed service:web.service restarted"},
		"found":                {"{service: {name: web}}", true, "kept service:web.service"},
		"opted out":            {"{service: {name: web, restart_on: []}}", false, "ok service:web.service"},
		"reloads":              {"{service: {name: web, reload_on: [file:/etc/systemd/system/web.service]}}", false, "changed service:web.service reloaded"},
	} {
		// The agent is killed after each number of effects in turn, and must not lose the restart.
		for effects := range 8 {
			m := newFake()
			l := newLedger(m.powerSupply)
			if c.wasRunning {
				m.resources["service:web.service"] = resource.State{"enabled": "yes", "running": "yes"}
			}
			text := "resources: [" + c.service + ", {file: {path: /etc/systemd/system/web.service, content: v1}}]"
			apply(t, m, l, text)
			next := strings.Replace(text, "v1", "v2", 1)
			m.left, m.log = effects, nil
			_, _ = Apply(Work{Declaration: parseDeclaration(t, next)}, m, l)
			hasReacted := slices.ContainsFunc(m.log, func(did string) bool { return strings.HasSuffix(did, " service:web.service") })
			m.left = 1 << 30
			l.crash(false)
			if got := summarize(apply(t, m, l, next)); !hasReacted && !strings.HasSuffix(got, c.want) {
				t.Errorf("%s, killed after %d effects: got\n%s\nwant %s", name, effects, got, c.want)
			}
		}
	}
}

func TestNewVersionDecidesWhetherItsUnitFileRestarts(t *testing.T) {
	const restarts, optsOut = "{service: {name: web}}", "{service: {name: web, restart_on: []}}"
	version := func(service, content string) string {
		return "resources: [" + service + ", {file: {path: /etc/systemd/system/web.service, content: " + content + "}}]"
	}
	for _, c := range []struct{ before, after, want string }{
		{restarts, optsOut, "ok service:web.service"},
		{optsOut, restarts, "changed service:web.service restarted"},
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		apply(t, m, l, version(c.before, "v1"))
		expect(t, apply(t, m, l, version(c.after, "v2")), resource.OutcomeChanged, "changed file:/etc/systemd/system/web.service updated", c.want)
	}
}

func TestFailedOwnerDoesNotBlockItsFiles(t *testing.T) {
	m := newFake()
	m.broken["user:ops"] = "usermod failed"
	r := apply(t, m, newLedger(m.powerSupply), "resources: [{file: {path: /etc/ssh/keys, content: k, owner: ops}}, {user: {name: ops}}]")
	expect(t, r, "failed", "failed user:ops", "changed file:/etc/ssh/keys created")
}

// orderingMachine records the order for boot and shutdown.
type orderingMachine struct {
	*machine
	units map[string]*BootOrder
}

func (m *orderingMachine) OrderBoot(units map[string]*BootOrder) map[string]error {
	m.units = units
	return nil
}

func TestBootOrder(t *testing.T) {
	m := &orderingMachine{machine: newFake()}
	m.resources["service:found.service"] = resource.State{"enabled": "yes", "running": "yes"}
	d := parseDeclaration(t, `resources:
- disk: {id: 00112233-4455-4677-8899-aabbccddeeff, identity: wwn 1, path: /srv/d, filesystem: xfs}
- service: {name: db}
- {file: {path: /etc/app}, after: [service:db]}
- container: {name: cache, image: i}
- {service: {name: app}, after: [file:/etc/app, container:cache]}
- service: {name: found}
`)
	if _, err := Apply(Work{Declaration: d}, m, newLedger(m.powerSupply)); err != nil {
		t.Fatal(err)
	}
	want := map[string]*BootOrder{
		"db.service":    {Mounts: []string{"/srv/d"}},
		"app.service":   {After: []string{"db.service", "docker.service", "podman-restart.service"}, Mounts: []string{"/srv/d"}},
		"found.service": {}, // the agent would not start it once the disk is mounted
	}
	if diff := cmp.Diff(want, m.units); diff != "" {
		t.Errorf("the order differs (-want +got):\n%s", diff)
	}
}

func TestStartAndRevertBeginWithTheNetwork(t *testing.T) {
	for _, c := range []struct {
		trigger, after string
		want           resource.Ref
	}{
		{triggerDeclaration, "", "package:p"},
		{triggerStart, "", resource.NetworkRef},
		{triggerStart, "package:p", "package:p"},
		{resource.TriggerRevert, "package:p", resource.NetworkRef},
	} {
		m := newFake()
		text := "resources: [{package: {name: p}}, {network: {version: 2, ethernets: {eth0: {dhcp4: true}}}, after: [" + c.after + "]}]"
		r := apply(t, m, newLedger(m.powerSupply), text, func(w *Work) { w.Trigger = c.trigger })
		if got := r.Lines[0].Ref; got != c.want {
			t.Errorf("trigger %s, after %q: the apply began with %s, want %s", c.trigger, c.after, got, c.want)
		}
	}
}
