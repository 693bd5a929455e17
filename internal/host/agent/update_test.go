package agent

import (
	"errors"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func TestCandidate(t *testing.T) {
	now := Moment{time.Date(2026, 11, 30, 8, 0, 0, 0, time.UTC), "b1", time.Hour}
	at := func(d time.Duration) Moment { return Moment{now.Wall.Add(d), now.Boot, now.Up + d} }
	other := Moment{now.Wall.Add(time.Hour), "b2", time.Second}
	two := Candidate{Digest: "two", Since: now}
	for name, k := range map[string]struct {
		c                 Candidate
		installed, proven string
		last              RolledBack
		failed            bool
		now               Moment
		want              Candidate
		verdict           Verdict
		says              string
	}{
		"nothing is proven yet":             {Candidate{}, "one", "", RolledBack{}, true, now, Candidate{}, Proven, ""},
		"the proven one":                    {two, "one", "one", RolledBack{}, true, at(time.Hour), Candidate{}, Proven, ""},
		"a new one":                         {Candidate{}, "two", "one", RolledBack{}, false, now, two, Probation, ""},
		"another new one":                   {Candidate{Digest: "three", Since: at(-time.Hour), Failures: 2}, "two", "one", RolledBack{}, false, now, two, Probation, ""},
		"started again":                     {two, "two", "one", RolledBack{}, false, at(time.Minute), two, Probation, ""},
		"failed at once":                    {Candidate{}, "two", "one", RolledBack{}, true, now, Candidate{Digest: "two", Since: now, Failures: 1}, Probation, ""},
		"failed twice":                      {Candidate{Digest: "two", Since: now, Failures: 1}, "two", "one", RolledBack{}, true, at(time.Second), Candidate{Digest: "two", Since: now, Failures: 2}, Probation, ""},
		"failed three times":                {Candidate{Digest: "two", Since: now, Failures: 2}, "two", "one", RolledBack{}, true, at(time.Second), Candidate{Digest: "two", Since: now, Failures: 3}, Rejected, "failed 3 times"},
		"failed, then rebooted":             {Candidate{Digest: "two", Since: now, Failures: 2}, "two", "one", RolledBack{}, false, other, Candidate{Digest: "two", Since: other, Failures: 2}, Probation, ""},
		"failed before and after a reboot":  {Candidate{Digest: "two", Since: now, Failures: 2}, "two", "one", RolledBack{}, true, other, Candidate{Digest: "two", Since: other, Failures: 3}, Rejected, "failed 3 times"},
		"not connected, before the timeout": {two, "two", "one", RolledBack{}, false, at(CandidateTimeout - time.Second), two, Probation, ""},
		"not connected":                     {two, "two", "one", RolledBack{}, false, at(CandidateTimeout), two, Overdue, "within 5m"},
		"switched off for a month":          {two, "two", "one", RolledBack{}, false, other, Candidate{Digest: "two", Since: other, Failures: 0}, Probation, ""},
		"rolled back before":                {Candidate{}, "two", "one", RolledBack{Digest: "two", Reason: "it crashed"}, false, now, Candidate{}, Rejected, "already rolled back: it crashed"},
		"another was rolled back":           {Candidate{}, "three", "one", RolledBack{Digest: "two"}, false, now, Candidate{Digest: "three", Since: now, Failures: 0}, Probation, ""},
	} {
		got, verdict, reason := k.c.Judge(k.installed, k.proven, k.last, k.failed, CandidateTimeout, k.now)
		if got != k.want || verdict != k.verdict || !strings.Contains(reason, k.says) || (reason == "") != (k.says == "") {
			t.Errorf("%s: %+v, %d, %q; want %+v, %d, %q", name, got, verdict, reason, k.want, k.verdict, k.says)
		}
	}
}

// A version that was rolled back is reported as failed and not reinstalled until the
// declaration names another version.
func TestRolledBackPackage(t *testing.T) {
	bad := RolledBack{Digest: "two", Package: "0.0.2", Reason: "it failed 3 times"}
	with := func(w *Work) { w.RolledBack = bad }
	for name, k := range map[string]struct {
		installed, text, want string
	}{
		"the same":                {"0.0.2", `{"name":"muster-host","version":"0.0.2"}`, "failed"},
		"any":                     {"0.0.2", `{"name":"muster-host"}`, "failed"},
		"manual":                  {"0.0.3", `{"name":"muster-host","version":"0.0.2"}`, "failed"},
		"any, installed manually": {"0.0.3", `{"name":"muster-host"}`, "ok"},
		"another":                 {"0.0.2", `{"name":"muster-host","version":"0.0.3"}`, "changed"},
		"different version":       {"0.0.1", `{"name":"muster-host","version":"0.0.1"}`, "ok"},
		"different package":       {"0.0.2", `{"name":"chrony","version":"0.0.2"}`, "ok"},
	} {
		m := newFake()
		for _, name := range []string{"muster-host", "chrony"} {
			m.resources[resource.NewRef(resource.KindPackage, name)] = resource.State{resource.FieldType: "installed", resource.FieldVersion: k.installed}
		}
		r := apply(t, m, newLedger(m.powerSupply), `{"resources":[{"adopt":true,"resolve":"take","package":`+k.text+`}]}`, with)
		if len(r.Lines) != 1 || string(r.Lines[0].Outcome) != k.want || k.want == "failed" && !strings.Contains(r.Lines[0].Reason, "it failed 3 times") {
			t.Errorf("%s: %+v", name, r.Lines)
		}
	}
}

func TestMislabeledAgentPackage(t *testing.T) {
	for name, k := range map[string]struct {
		declared, installed, running string
		runsInstalled                bool
		want                         resource.Outcome
	}{
		"the package holds an older build": {"0.1.0-12", "0.1.0-12", "0.1.0-11", true, resource.OutcomeFailed},
		"the declared build runs":          {"0.1.0-12", "0.1.0-12", "0.1.0-12", true, resource.OutcomeOK},
		"the restart is still to come":     {"0.1.0-12", "0.1.0-12", "0.1.0-11", false, resource.OutcomeOK},
		"another version is declared":      {"0.1.0-13", "0.1.0-12", "0.1.0-11", true, resource.OutcomeChanged},
		"the release of an rpm":            {"0.1.0-1", "0.1.0-1", "0.1.0", true, resource.OutcomeOK},
	} {
		m := newFake()
		m.resources[resource.AgentPackage] = resource.State{resource.FieldType: "installed", resource.FieldVersion: k.installed}
		text := `{"resources":[{"adopt":true,"resolve":"take","package":{"name":"muster-host","version":"` + k.declared + `"}}]}`
		line := apply(t, m, newLedger(m.powerSupply), text, func(w *Work) {
			w.Version = k.running
			w.RunsInstalledAgent = func() bool { return k.runsInstalled }
		}).Lines[0]
		if line.Outcome != k.want {
			t.Errorf("%s: got %+v, want %s", name, line, k.want)
		}
		if k.want == resource.OutcomeFailed && !strings.Contains(line.Reason, "its program is version 0.1.0-11") {
			t.Errorf("%s: the reason does not name the program's version: %s", name, line.Reason)
		}
	}
}

func TestRollbackEndsWithAnotherInstall(t *testing.T) {
	packaged, copied := RolledBack{Digest: "two", Package: "2", Restored: "one"}, RolledBack{Digest: "two", Restored: "one"}
	for _, c := range []struct {
		name               string
		record             RolledBack
		running, installed string
		want               bool
	}{
		{"no rollback", RolledBack{}, "", "", false},
		{"the restored version runs", packaged, "one", "2", true},
		{"a newer version runs", packaged, "three", "3", false},
		{"the old package was installed again", packaged, "one", "1", false},
		{"the failed version was not a package", copied, "one", "1", true},
	} {
		if got := c.record.InEffect(c.running, c.installed); (got != nil) != c.want {
			t.Errorf("%s: got %v", c.name, got)
		}
	}
}

type rolledBackLink struct {
	*fakeLink
	current *resource.AgentRollback
}

func (l rolledBackLink) Rollback() (*resource.AgentRollback, bool) { return l.current, true }

// Both a rollback and its end are reported, whatever the node has to apply.
func TestRollbackIsAlwaysReported(t *testing.T) {
	nothing := func(l *fakeLink, _ string, _ int64) (api.LinkResponse, error) {
		l.advance(time.Second)
		return api.LinkResponse{NextSeconds: 10}, nil
	}
	for _, current := range []*resource.AgentRollback{{Version: "2", Reason: "it crashed"}, nil} {
		unappliable := newFakeLink(serving(newDeclaration(3, "")))
		unappliable.full = errors.New("no space left on device")
		for name, l := range map[string]*fakeLink{"no declaration": newFakeLink(nothing), "a declaration": newFakeLink(serving(newDeclaration(3, ""))), "a failed apply": unappliable} {
			l.ends = l.now.Up + time.Minute
			if err := runAgent(rolledBackLink{l, current}); !errors.Is(err, errStopped) {
				t.Fatal(err)
			}
			if l.lastReport == nil || l.lastReport.AgentRollback != current {
				t.Errorf("%s: reported %+v, want the rollback %v", name, l.lastReport, current)
			}
		}
	}
}
