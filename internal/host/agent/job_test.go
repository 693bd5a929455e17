package agent

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
)

func operatorWith(keys ...string) resource.Resource {
	return resource.Resource{User: &resource.User{Name: "ops", SSHKeys: keys}}
}

const keptKey, revokedKey = "ssh-ed25519 AAAAkept", "ssh-ed25519 AAAArevoked"

func TestNoKindOfResourceDelaysARevocation(t *testing.T) {
	for _, kind := range resource.Kinds {
		for _, verb := range []string{"read", "change"} {
			if kind == resource.KindAction && verb == "read" {
				continue // an action has no state
			}
			t.Run(verb+" "+string(kind)+" in another part", func(t *testing.T) { testRevocation(t, samples[kind], verb, false) })
			t.Run(verb+" "+string(kind)+" in the same part", func(t *testing.T) { testRevocation(t, samples[kind], verb, true) })
		}
	}
}

func testRevocation(t *testing.T, slow resource.Resource, verb string, sharesPart bool) {
	declare := func(user resource.Resource) resource.Declaration {
		if sharesPart {
			return declarationOf(moduleOf("tool", slow, user))
		}
		return declarationOf(moduleOf("tool", slow), moduleOf("accounts", user))
	}
	m := newSlowMachine(t)
	m.apply(declarationOf(moduleOf("accounts", operatorWith(keptKey, revokedKey))))
	m.slow[verb+" "+string(slow.Ref())] = true
	m.apply(declare(operatorWith(keptKey, revokedKey)))

	revoked := operatorWith(keptKey)
	report := m.apply(declare(revoked))
	if got, want := m.resources["user:ops"], revoked.User.State(); !got.Satisfies(want) {
		t.Errorf("the user is %v, want %v", got, want)
	}
	if line := lineOf(report, slow.Ref()); !line.IsPending() || line.JobSince == nil {
		t.Errorf("the slow resource has the line %+v, want that of a job", line)
	}
	if len(m.blocked) != 1 {
		t.Errorf("%d calls are blocked, want the one that the earlier declaration began", len(m.blocked))
	}

	report = m.finish()
	if line := lineOf(report, slow.Ref()); report.InProgress() || line.Outcome != resource.OutcomeChanged {
		t.Errorf("after the job, the report is\n%s\nwant %s to be changed", summarize(report), slow.Ref())
	}
}

func TestJobHoldsOnlyItsPartAndWhatDependsOnIt(t *testing.T) {
	shared := fileWith("/shared", "1")
	dependent := moduleOf("dependent", fileWith("/dependent", "1"))
	dependent.after = []string{"tool"}
	d := declarationOf(
		moduleOf("tool", fileWith("/before", "1"), fileWith("/slow", "1"), fileWith("/after", "1"), shared),
		dependent,
		moduleOf("watcher", serviceNamed("watcher", "file:/slow")),
		moduleOf("other", shared, fileWith("/other", "1")),
	)
	m := newSlowMachine(t)
	m.slow["change file:/slow"] = true
	report := m.apply(d)
	expect(t, report, resource.OutcomeUnknown, "changed file:/before created", "unknown file:/slow", "unknown file:/after",
		"changed file:/shared created", "unknown file:/dependent", "unknown service:watcher.service", "changed file:/other created")
	if got, want := lineOf(report, "file:/dependent").Reason, "waiting for file:/slow: changing since 2026-11-30 08:00:00 UTC"; got != want {
		t.Errorf("the dependent's reason is %q, want %q", got, want)
	}

	report = m.finish()
	expect(t, report, resource.OutcomeChanged, "changed file:/before created", "changed file:/slow created", "changed file:/after created",
		"changed file:/shared created", "changed file:/dependent created", "changed service:watcher.service started",
		"changed file:/other created")
	if report.Trigger != triggerDeclaration {
		t.Errorf("the last turn has the trigger %q, want that of the first", report.Trigger)
	}
}

func TestJobsGiveTheSameResultAsWaiting(t *testing.T) {
	versions := []resource.Declaration{
		declarationOf(moduleOf("app", samples[resource.KindPackage], fileWith("/srv/a", "1"), serviceNamed("app", "file:/srv/a"))),
		declarationOf(moduleOf("app", samples[resource.KindPackage], fileWith("/srv/a", "2"), serviceNamed("app", "file:/srv/a"))),
		declarationOf(),
	}
	quick, slow := newSlowMachine(t), newSlowMachine(t)
	for _, call := range []string{"package:a", "file:/srv/a", "service:app.service"} {
		slow.slow["read "+call], slow.slow["change "+call] = true, true
	}
	for i, d := range versions {
		want, got := quick.apply(d), slow.apply(d)
		for got.InProgress() {
			slow.blocked[0].release(nil)
			got = slow.again(TriggerJob)
		}
		if diff := cmp.Diff(summarize(want), summarize(got)); diff != "" {
			t.Errorf("version %d has another report (-want +got):\n%s", i+1, diff)
		}
		if diff := cmp.Diff(quick.ledger.durable, slow.ledger.durable); diff != "" {
			t.Errorf("version %d leaves another ledger (-want +got):\n%s", i+1, diff)
		}
	}
	if diff := cmp.Diff(quick.log, slow.log); diff != "" {
		t.Errorf("the machine has had other changes (-want +got):\n%s", diff)
	}
}

func TestUndeclaredJobIsCanceled(t *testing.T) {
	m := newSlowMachine(t)
	m.slow["change file:/slow"] = true
	m.apply(declarationOf(moduleOf("tool", fileWith("/slow", "1"))))
	clear(m.slow)
	expect(t, m.apply(declarationOf()), resource.OutcomeOK, "ok file:/slow forgotten")
	if len(m.blocked) > 0 || len(m.ledger.All()) > 0 {
		t.Errorf("%d calls are blocked and the ledger has %v, want neither", len(m.blocked), m.ledger.All())
	}
}

func TestStopIsNoEvidenceWhileAStartIsPending(t *testing.T) {
	endings := map[string]func(resource.Resource) Work{
		"undeclared": undeclare,
		"drained":    drain,
		"expunged": func(resource.Resource) Work {
			return Work{Declaration: &resource.Declaration{}, Trigger: TriggerCutOff}
		},
	}
	for _, kind := range []resource.Kind{resource.KindService, resource.KindContainer, resource.KindVM} {
		for name, end := range endings {
			t.Run(string(kind)+" "+name, func(t *testing.T) {
				r := samples[kind]
				r.Exclusive = true
				m := newSlowMachine(t)
				m.slow["change "+string(r.Ref())], m.ignoresCancel = true, true
				m.apply(declarationOf(moduleOf("db", r)))

				w := end(r)
				report := m.run(w)
				if line := lineOf(report, r.Ref()); !line.IsPending() || report.Outcome != resource.OutcomeUnknown {
					t.Errorf("while the start is pending, the report is\n%s\nwant an unknown outcome", summarize(report))
				}
				if o, known := m.ledger.Get(r.Ref()); !known || o.Stopped {
					t.Errorf("while the start is pending, the ledger has %+v, want a workload that may run", o)
				}

				m.unblock(nil)
				report = m.run(w)
				if isFailedOrUnknown(report.Outcome) || isRunning(m.resources[r.Ref()]) {
					t.Errorf("after the start, the workload is %v and the report is\n%s\nwant it stopped", m.resources[r.Ref()], summarize(report))
				}
			})
		}
	}
}

func TestKillDuringAJobLosesNoRestart(t *testing.T) {
	version := func(content string) resource.Declaration {
		return declarationOf(moduleOf("app", fileWith("/srv/a", content), serviceNamed("app", "file:/srv/a")))
	}
	for _, ref := range []string{"file:/srv/a", "service:app.service"} {
		m := newSlowMachine(t)
		m.apply(version("1"))
		m.slow["change "+ref] = true
		m.apply(version("2"))
		m.jobs.Close()
		m.ledger.crash(false)
		clear(m.slow)

		m.jobs = &Jobs{Workers: m}
		m.apply(version("2"))
		if got, want := m.reads["service:app.service"], resource.Hash("2"); got != want {
			t.Errorf("killed during %s: the service has read %s, want %s", ref, got, want)
		}
	}
}

func TestChangedTriggerRepeatsAStart(t *testing.T) {
	version := func(content string) resource.Declaration {
		return declarationOf(moduleOf("app", fileWith("/srv/a", content), serviceNamed("app", "file:/srv/a")))
	}
	m := newSlowMachine(t)
	m.apply(version("1"))
	m.slow["change service:app.service"] = true
	m.apply(version("2"))
	m.unblock(nil) // the restart has read version 2, but no turn has recorded that
	m.apply(version("3"))
	if got, want := m.reads["service:app.service"], resource.Hash("3"); got != want {
		t.Errorf("the service has read %s, want %s", got, want)
	}
}

func TestLastResultStandsDuringAJob(t *testing.T) {
	d := declarationOf(moduleOf("app", fileWith("/srv/a", "1"), serviceNamed("app")))
	t.Run("a slow read", func(t *testing.T) {
		m := newSlowMachine(t)
		m.apply(d)
		m.slow["read file:/srv/a"] = true
		report := m.again(triggerTimer)
		expect(t, report, resource.OutcomeOK, "ok file:/srv/a", "ok service:app.service")
		if !report.InProgress() {
			t.Error("the report is final, want it to be in progress")
		}
	})
	t.Run("another attempt", func(t *testing.T) {
		m := newSlowMachine(t)
		m.slow["change service:app.service"] = true
		m.apply(d)
		m.unblock(errors.New("it timed out"))
		m.again(TriggerJob)
		m.slow["change service:app.service"] = true
		line := lineOf(m.again(triggerTimer), "service:app.service")
		if line.Outcome != resource.OutcomeFailed || !strings.HasPrefix(line.Reason, "it timed out; starting since") {
			t.Errorf("the line is %+v, want the failure and the job", line)
		}
		if line = lineOf(m.apply(d), "service:app.service"); !line.IsPending() {
			t.Errorf("under a new generation, the line is %+v, want no result", line)
		}
	})
}

func TestSlowStopHoldsWhatTheWorkloadUses(t *testing.T) {
	m := newSlowMachine(t)
	gone := moduleOf("gone", fileWith("/gone", "1"))
	m.apply(declarationOf(moduleOf("old", fileWith("/old", "1"), serviceNamed("old")), gone))

	m.slow["change service:old.service"] = true
	replacement := moduleOf("new", serviceNamed("new"))
	replacement.since = 2
	expect(t, m.apply(declarationOf(replacement)), resource.OutcomeUnknown,
		"unknown service:old.service", "unknown file:/old", "changed file:/gone removed", "unknown service:new.service")

	later := moduleOf("later", serviceNamed("later"))
	later.since = 3
	expect(t, m.apply(declarationOf(replacement, later)), resource.OutcomeUnknown,
		"unknown service:old.service", "unknown file:/old", "unknown service:new.service", "changed service:later.service started")

	expect(t, m.finish(), resource.OutcomeChanged, "changed service:old.service stopped", "changed file:/old removed",
		"changed service:new.service started", "changed service:later.service started")
}

func TestPackageJobsShareOneQueue(t *testing.T) {
	packageNamed := func(name string) resource.Resource { return resource.Resource{Package: &resource.Package{Name: name}} }
	web := func(content string) module { return moduleOf("web", packageNamed("web"), fileWith("/web", content)) }
	m := newSlowMachine(t)
	m.apply(declarationOf(web("1")))
	m.slow["change package:big"] = true
	big := moduleOf("big", packageNamed("big"), fileWith("/big", "1"))
	m.apply(declarationOf(big, web("1")))

	expect(t, m.apply(declarationOf(big, web("2"), moduleOf("new", packageNamed("new")))), resource.OutcomeUnknown,
		"unknown package:big", "unknown file:/big", "ok package:web", "changed file:/web updated", "unknown package:new")
	if report := m.finish(); report.Outcome != resource.OutcomeChanged {
		t.Errorf("after the job, the report is\n%s\nwant everything applied", summarize(report))
	}
}

func TestPatchHoldsAllButStopsAndRevocations(t *testing.T) {
	m := newSlowMachine(t)
	m.apply(declarationOf(moduleOf("app", fileWith("/a", "1"), serviceNamed("app"), operatorWith(keptKey, revokedKey))))
	stopped := serviceNamed("app")
	stopped.Stopped = true
	d := declarationOf(moduleOf("app", fileWith("/a", "2"), stopped, operatorWith(keptKey)))
	d.IsPatching = true
	m.log = nil
	m.apply(d)
	if want := []string{"pause service:app.service", "update user:ops"}; !slices.Equal(m.log, want) {
		t.Errorf("the machine has had the changes %q, want %q", m.log, want)
	}
}

func TestUnfinishedChangeStaysRevertible(t *testing.T) {
	protected := moduleOf("firewall", fileWith("/rules", "1"))
	first := declarationOf(protected)
	first.Generation, first.Confirm, first.Parts[0].Confirm = 1, "1m", "1m"
	h := stateWith(&first)
	waiting := resource.Report{Lines: []resource.Line{{Ref: "file:/rules", InProgress: true}}}
	if !h.isStillApplying(waiting) {
		t.Error("the period begins while the protected part is being applied, want it to wait")
	}

	second := declarationOf(protected, moduleOf("tool", fileWith("/slow", "1")))
	second.Generation, second.Confirm, second.Parts[0].Confirm = 2, "1m", "1m"
	h, err := h.Accept(second, Moment{})
	if err != nil {
		t.Fatal(err)
	}
	if got := h.unconfirmed(); len(got) != 2 {
		t.Errorf("%d changes await confirmation, want the new one and the unfinished one", len(got))
	}
	if h.isStillApplying(resource.Report{Lines: []resource.Line{{Ref: "file:/slow", InProgress: true}}}) {
		t.Error("the period waits for a job of another part, want it to begin")
	}
}

func TestHeldUserLosesRevokedGroups(t *testing.T) {
	memberOf := func(groups ...string) resource.Resource {
		return resource.Resource{User: &resource.User{Name: "ops", Groups: groups}}
	}
	m := newSlowMachine(t)
	m.apply(declarationOf(moduleOf("tool", memberOf("adm", "sudo"))))
	m.slow["change file:/slow"] = true
	held := memberOf("adm")
	held.After = []resource.Ref{"file:/broken"}
	m.broken["file:/broken"] = "no space left on device"
	m.apply(declarationOf(moduleOf("tool", fileWith("/broken", "1"), fileWith("/slow", "1"), held)))
	if got, want := m.resources["user:ops"][resource.FieldGroups], "adm"; got != want {
		t.Errorf("the user is in the groups %q, want %q", got, want)
	}
}

func TestPauseCancelsAJob(t *testing.T) {
	m := newSlowMachine(t)
	m.slow["change file:/slow"] = true
	d := declarationOf(moduleOf("tool", fileWith("/slow", "1"), fileWith("/later", "1")))
	m.apply(d)

	d.Pause = &resource.Pause{}
	report := m.run(Work{Declaration: &d, Trigger: TriggerJob})
	expect(t, report, resource.OutcomeKept, "kept file:/slow", "kept file:/later")
	if len(m.blocked) > 0 {
		t.Errorf("%d calls are blocked, want none", len(m.blocked))
	}
}
