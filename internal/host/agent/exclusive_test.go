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
			d.Exclusive, d.MayBeReplaced, w.Trigger = []string{"one"}, mayBeReplaced, trigger
		}
	}
	m := newFake()
	l := newLedger(m.powerSupply)
	running := func(ref resource.Ref) bool { return m.resources[ref][resource.FieldRunning] == resource.Yes }
	apply(t, m, l, text, exclusive(triggerDeclaration, false))
	if !running(cron) || m.resources[cron][resource.FieldEnabled] == resource.Yes || m.resources[shared][resource.FieldEnabled] != resource.Yes {
		t.Fatalf("systemd must start only the shared service: %v", m.resources)
	}
	for boot := range 2 * (maxDriftReverts + 1) {
		m.resources[cron][resource.FieldRunning] = resource.No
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
	l.waited = append(l.waited, d.MayBeReplaced)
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
		_ = Run(l)
		if saved = l.saved; !slices.Equal(slices.Compact(l.waited), step.want) {
			t.Errorf("%s: waited %v, want %v", step.name, l.waited, step.want)
		}
	}
}
