package agent

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

// declaredAs marks the workloads of a declaration as the control plane does.
func declaredAs(stopped, exclusive bool) func(*Work) {
	return func(w *Work) {
		for i := range w.Declaration.Resources {
			if r := &w.Declaration.Resources[i]; r.Ref().RunsProgram() {
				r.Stopped, r.Exclusive = stopped, exclusive
			}
		}
	}
}

var asStopped, asExclusive = declaredAs(true, false), declaredAs(false, true)

func TestStoppedWorkloadsKeepTheRest(t *testing.T) {
	const text = `{"resources":[{"file":{"path":"/srv/a","content":"1"}},{"service":{"name":"srv-b.mount"}},
 {"service":{"name":"runtime","restart_on":["file:/srv/a"]}},{"container":{"name":"web","image":"web"}}]}`
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, text)
	m.log = nil
	expect(t, apply(t, m, l, text, asStopped), "changed",
		"ok file:/srv/a", "ok service:srv-b.mount", "changed service:runtime.service stopped", "changed container:web stopped")
	if got := strings.Join(m.log, ", "); got != "pause container:web, pause service:runtime.service" {
		t.Errorf("changes: %s", got)
	}

	// Neither a trigger nor a runtime that no longer answers changes that.
	m.unreadable["container:web"] = 2
	expect(t, apply(t, m, l, strings.Replace(text, `"1"`, `"2"`, 1), asStopped), "changed",
		"changed file:/srv/a updated", "ok service:srv-b.mount", "ok service:runtime.service", "ok container:web")

	m.resources["container:web"]["running"], m.stays = "yes", map[resource.Ref]bool{"container:web": true}
	if r := apply(t, m, l, text, asStopped); r.Outcome != resource.OutcomeFailed || l.now["container:web"].Stopped {
		t.Errorf("a container that does not stop counts as stopped:\n%s", summarize(r))
	}
	m.stays = nil
	apply(t, m, l, text, asStopped)
	expect(t, apply(t, m, l, text), "changed",
		"ok file:/srv/a", "ok service:srv-b.mount", "changed service:runtime.service started", "changed container:web started")
	if l.now["container:web"].Stopped {
		t.Error("the ledger still says that the container is stopped")
	}
}

func TestExistingWorkloadsStopOrFail(t *testing.T) {
	const empty = `{"resources":[]}`
	running, disabled := resource.State{"enabled": "yes", "running": "yes"}, resource.State{"enabled": "no", "running": "yes"}
	const service, container = `"service":{"name":"job"}`, `"container":{"name":"job","image":"job","restart":"no"}`
	for name, c := range map[string]struct {
		resource string
		found    resource.State
		stops    bool
	}{
		"adopted service":   {service + `,"adopt":true`, running, true},
		"taken service":     {service + `,"adopt":true,"resolve":"take"`, disabled, true},
		"adopted container": {container + `,"adopt":true`, (&resource.Container{Image: "job", Restart: "no"}).State(true), true},
		"in conflict":       {service + `,"adopt":true`, disabled, false},
		"found":             {service, running, false},
		"unmanaged":         {service, disabled, false},
	} {
		text := `{"resources":[{` + c.resource + `}]}`
		ref := parseDeclaration(t, text).Resources[0].Ref()
		for step, next := range map[string]string{"pauses": text, "leaves": empty} {
			t.Run(name+" "+step, func(t *testing.T) {
				m := newFake()
				l := newLedger(m.powerSupply)
				m.resources[ref] = maps.Clone(c.found)
				apply(t, m, l, text, asExclusive)
				r := apply(t, m, l, next, declaredAs(true, true))
				if c.stops {
					expect(t, r, "changed", "changed "+string(ref)+" stopped")
				} else {
					expect(t, r, "failed", "failed "+string(ref))
					if _, known := l.Get(ref); !known || !maps.Equal(m.resources[ref], c.found) {
						t.Fatalf("in the ledger: %v, state: %v", known, m.resources[ref])
					}
					m.resources[ref] = resource.State{"enabled": "no", "running": "no"} // by the operator
				}
				if r = apply(t, m, l, empty); r.Outcome == resource.OutcomeFailed || len(l.All()) > 0 || isActive(m.resources[ref]) {
					t.Errorf("state %v after:\n%s", m.resources[ref], summarize(r))
				}
			})
		}
	}
}

func TestStoppedServiceThatIsNotExclusiveIsHandedBack(t *testing.T) {
	const text = `{"resources":[{"service":{"name":"job"},"adopt":true}]}`
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["service:job.service"] = resource.State{"enabled": "yes", "running": "yes"}
	apply(t, m, l, text, asExclusive)
	apply(t, m, l, text, asStopped)
	expect(t, apply(t, m, l, `{"resources":[]}`), "changed", "changed service:job.service restored")
}

func TestCutOffCoversExclusiveWorkloads(t *testing.T) {
	const text = `{"resources":[{"service":{"name":"adopted"},"adopt":true},{"service":{"name":"found"}}]}`
	m := newFake()
	l := newLedger(m.powerSupply)
	for _, ref := range []resource.Ref{"service:adopted.service", "service:found.service"} {
		m.resources[ref] = resource.State{"enabled": "yes", "running": "yes"}
	}
	apply(t, m, l, text, asExclusive)
	r, _ := Apply(cutOffWork, m, l) // its declaration lists no workloads, as during a drain
	expect(t, r, "failed", "changed service:adopted.service stopped", "failed service:found.service")
}

func TestLeftoverProcessesAreNotStopped(t *testing.T) {
	const unit, job = "file:/etc/systemd/system/job.timer", "service:job.timer"
	const text = `{"resources":[{"file":{"path":"/etc/systemd/system/job.timer","content":"1"}},{"service":{"name":"job.timer"}}]}`
	for name, next := range map[string]func(*machine, *ledger) resource.Report{
		"paused":   func(m *machine, l *ledger) resource.Report { return apply(t, m, l, text, asStopped) },
		"removed":  func(m *machine, l *ledger) resource.Report { return apply(t, m, l, `{"resources":[]}`) },
		"expunged": func(m *machine, l *ledger) resource.Report { r, _ := Apply(cutOffWork, m, l); return r },
	} {
		m := newFake()
		l := newLedger(m.powerSupply)
		apply(t, m, l, text, asExclusive)
		m.leftover = map[resource.Ref]string{job: "process 7 is still running"}
		for range 2 {
			r := next(m, l)
			explained := slices.ContainsFunc(r.Lines, func(l resource.Line) bool { return strings.Contains(l.Reason, "process 7") })
			if o, known := l.Get(job); r.Outcome != resource.OutcomeFailed || !explained || !known || o.Stopped || m.resources[unit] == nil {
				t.Errorf("%s: ledger entry %+v after:\n%s", name, o, summarize(r))
			}
		}
		m.leftover = nil
		if r := next(m, l); r.Outcome == resource.OutcomeFailed || name == "removed" && len(l.All()) > 0 {
			t.Errorf("%s, after the process has ended:\n%s", name, summarize(r))
		}
	}
}

func TestContainerThatReturnsAtBootIsNotHandedBack(t *testing.T) {
	for _, adopt := range []string{"true", "false"} {
		m := newFake() // like Podman 4, it cannot change a restart policy
		l := newLedger(m.powerSupply)
		m.resources["container:job"] = (&resource.Container{Image: "job"}).State(true)
		apply(t, m, l, `{"resources":[{"container":{"name":"job","image":"job"},"adopt":`+adopt+`}]}`, asExclusive)
		m.resources["container:job"]["running"] = "no"
		expect(t, apply(t, m, l, `{"resources":[]}`), "failed", "failed container:job")
		m.resources["container:job"]["restart"] = "no"
		expect(t, apply(t, m, l, `{"resources":[]}`), "ok", "ok container:job forgotten")
	}
}
