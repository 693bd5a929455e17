package agent

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func TestExclusiveWorkloadsWaitAfterBoot(t *testing.T) {
	const text = `resources: [{service: {name: cron}}, {container: {name: job, image: job}}, {service: {name: shared}}]`
	const cron, job, shared = "service:cron.service", "container:job", "service:shared.service"
	exclusive := func(trigger string, mayBeReplaced bool) func(*Work) {
		return func(w *Work) {
			d := w.Declaration
			d.Workloads = []resource.Workload{{ID: "one", Resources: []resource.Ref{cron, job, shared}}, {ID: "many", Resources: []resource.Ref{shared}}}
			if d.Exclusive, w.Trigger = []string{"one"}, trigger; !mayBeReplaced {
				d.MayStart = d.Exclusive
			}
		}
	}
	m := newFake()
	l := newLedger(m.powerSupply)
	running := func(ref resource.Ref) bool { return m.resources[ref][resource.FieldRunning] == resource.Yes }
	apply(t, m, l, text, exclusive(triggerDeclaration, false))
	if !running(cron) || m.resources[cron][resource.FieldEnabled] == resource.Yes || m.resources[shared][resource.FieldEnabled] != resource.Yes {
		t.Fatalf("systemd must start only the shared service: %v", m.resources)
	}
	if policy := m.resources[job][resource.FieldRestart]; policy != "no" {
		t.Fatalf("the runtime would start the container at boot: its restart policy is %s", policy)
	}
	for boot := range 4 {
		m.resources[cron][resource.FieldRunning], m.resources[job][resource.FieldRunning] = resource.No, resource.No
		trigger := triggerStart
		if partitioned := boot%2 == 0; partitioned {
			apply(t, m, l, text, exclusive(trigger, true))
			if trigger = triggerReconnect; running(cron) || running(job) || !running(shared) {
				t.Fatalf("boot %d, without an answer: %v", boot, m.resources)
			}
		}
		got := summarize(apply(t, m, l, text, exclusive(trigger, false)))
		if !running(cron) || !running(job) || strings.Contains(got, "drift") {
			t.Fatalf("boot %d, with an answer: %v\n%s", boot, m.resources, got)
		}
	}
}

// exclusiveState returns the state of an agent that may run the exclusive service cron in boot b1.
func exclusiveState(t *testing.T, service string) PersistedState {
	t.Helper()
	d, err := resource.Parse("test", []byte("resources: [{service: {name: cron}"+service+"}]"))
	if err != nil {
		t.Fatal(err)
	}
	d.Generation, d.Exclusive = 1, []string{"one"}
	d.Workloads = []resource.Workload{{ID: "one", Resources: []resource.Ref{"service:cron.service"}}}
	return PersistedState{Newest: 1, Declaration: &d, MemberBoot: "b1"}
}

func TestEveryApplyHoldsBackExclusiveWorkloads(t *testing.T) {
	h := exclusiveState(t, "")
	expunged := h
	expunged.CutOff = "expunged"
	pinned := exclusiveState(t, "")
	pinned.Declaration.Unasked = pinned.Declaration.Exclusive
	expungedPinned := pinned
	expungedPinned.CutOff = "expunged"
	local := &resource.Declaration{Resources: h.Declaration.Resources}
	for name, c := range map[string]struct {
		work   Work
		starts bool
	}{
		"the same boot":                  {Work{Declaration: h.ToApply("b1")}, true},
		"another boot":                   {Work{Declaration: h.ToApply("b2")}, false},
		"the declaration as it is saved": {Work{Declaration: h.Declaration}, false},
		"pinned, in another boot":        {Work{Declaration: pinned.ToApply("b2")}, true},
		"pinned, and expunged":           {Work{Declaration: expungedPinned.ToApply("b2")}, false},
		"an expunged machine":            {Work{Declaration: expunged.ToApply("b1")}, false},
		"a local file in the same boot":  {Work{Declaration: local, Local: true, Saved: h.ToApply("b1")}, true},
		"a local file in another boot":   {Work{Declaration: local, Local: true, Saved: h.ToApply("b2")}, false},
	} {
		m := newFake()
		if _, err := Apply(c.work, m, newLedger(m.powerSupply)); err != nil {
			t.Fatal(err)
		}
		if runs := m.resources["service:cron.service"][resource.FieldRunning] == resource.Yes; runs != c.starts {
			t.Errorf("%s: running %v, want %v", name, runs, c.starts)
		}
	}
}

func TestAdoptedExclusiveServiceDoesNotStartAtBoot(t *testing.T) {
	const cron = "service:cron.service"
	m := newFake()
	apply(t, m, newLedger(m.powerSupply), "resources: [{service: {name: cron}}]") // by someone else
	w := Work{Declaration: exclusiveState(t, ", adopt: true").ToApply("b1")}
	if _, err := Apply(w, m, newLedger(m.powerSupply)); err != nil {
		t.Fatal(err)
	}
	if s := m.resources[cron]; s[resource.FieldRunning] != resource.Yes || s[resource.FieldEnabled] == resource.Yes {
		t.Errorf("got %v, want it running and disabled", s)
	}
}

// An askingLink can reach its control plane from answersAt on.
type askingLink struct {
	*fakeLink
	answersAt time.Duration
	failure   error
	waited    []bool // for each apply
}

func (l *askingLink) CheckCredential() error {
	if l.now.Up < l.answersAt {
		return l.failure
	}
	return nil
}

func (l *askingLink) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	l.waited = append(l.waited, len(d.MayStart) == 0)
	return l.fakeLink.Apply(d, trigger)
}

func TestExclusivePlacementsNeedAnAnswerInEachBoot(t *testing.T) {
	const never = 100 * time.Hour
	unreachable := errors.New("no route to host")
	saved := PersistedState{Declaration: newDeclaration(1, "")}
	saved.Declaration.Exclusive = []string{"one"}
	for _, step := range []struct {
		name, boot string
		answersAt  time.Duration
		failure    error
		want       []bool
	}{
		{"first boot", "b1", 0, nil, []bool{false}},
		{"the agent restarts in an outage", "b1", never, unreachable, []bool{false}},
		{"boot in a partition", "b2", never, unreachable, []bool{true}},
		{"the credential is revoked", "b2", never, errRevoked, []bool{true}},
		{"the partition ends", "b2", 65 * time.Minute, unreachable, []bool{true, false}},
	} {
		l := &askingLink{answersAt: step.answersAt, failure: step.failure}
		l.fakeLink = newFakeLink(func(*fakeLink, string, int64) (api.LinkResponse, error) {
			l.advance(time.Second)
			return api.LinkResponse{}, l.CheckCredential()
		})
		l.saved, l.now.Boot = saved, step.boot
		_ = runAgent(l)
		if saved = l.saved; !slices.Equal(slices.Compact(l.waited), step.want) {
			t.Errorf("%s: waited %v, want %v", step.name, l.waited, step.want)
		}
	}
}

func TestCrashedExclusiveContainerIsRestarted(t *testing.T) {
	const text, job = `resources: [{container: {name: job, image: job}}]`, "container:job"
	exclusive := func(w *Work) {
		d := w.Declaration
		d.Workloads = []resource.Workload{{ID: "one", Resources: []resource.Ref{job}}}
		d.Exclusive, d.MayStart, w.Trigger = []string{"one"}, []string{"one"}, TriggerMonitor
	}
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, text, exclusive)
	for crash := range 4 {
		m.resources[job][resource.FieldRunning], m.resources[job][resource.FieldFailure] = resource.No, "it ran out of memory"
		r := apply(t, m, l, text, exclusive)
		if s := m.resources[job]; s[resource.FieldRunning] != resource.Yes || s[resource.FieldRestart] != neverRestart || !r.Lines[0].Crashed {
			t.Fatalf("crash %d: %v\n%s", crash, s, summarize(r))
		}
	}
}
