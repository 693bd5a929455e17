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

// After a revert the network takes a moment to recover, and the retry must not wait out
// the backoff that has built up.
func TestReconnectsPromptlyAfterRevert(t *testing.T) {
	var reverted, back time.Duration
	cut := false
	l := newFakeLink(func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
		switch {
		case l.state == "1":
			cut = true
			return api.LinkResponse{}, errUnreachable
		case cut && reverted == 0:
			reverted = l.now.Up
			return api.LinkResponse{}, errUnreachable
		case cut && back == 0:
			back = l.now.Up
		}
		return serving(newDeclaration(1, "2m"))(l, call, generation)
	})
	runUntilCrash(l)
	if got := back - reverted; got != 3*time.Second {
		t.Errorf("retried after %v", got)
	}
}

// unreachableFor returns a node whose control plane sends a declaration that needs
// confirmation and is then unreachable for d.
func unreachableFor(d time.Duration) *fakeLink {
	return newFakeLink(func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
		if l.state == "1" && l.now.Up < time.Hour+d {
			return api.LinkResponse{}, errUnreachable
		}
		return serving(newDeclaration(1, "2m"))(l, call, generation)
	})
}

func TestReconnectBeforeDeadlineConfirms(t *testing.T) {
	for unreachable := time.Second; unreachable < 118*time.Second; unreachable += time.Second {
		l := unreachableFor(unreachable)
		if runUntilCrash(l); l.state != "1" || len(l.lastReport.Reverts) != 0 {
			t.Fatalf("unreachable for %v of two minutes: %q", unreachable, l.log)
		}
	}
}

func TestReportsIncludeRevertedGeneration(t *testing.T) {
	l := unreachableFor(time.Hour)
	if runUntilCrash(l); l.lastReport.Trigger != triggerTimer || len(l.lastReport.Reverts) != 1 {
		t.Errorf("%+v", l.lastReport)
	}
}

// A fullDiskLink cannot save between from and until.
type fullDiskLink struct {
	*fakeLink
	from, until time.Duration
}

func (l fullDiskLink) Save(h PersistedState) error {
	if up := l.now.Up - time.Hour; l.from <= up && up < l.until {
		return errors.New("no space left")
	}
	return l.fakeLink.Save(h)
}

func TestRevertSaveIsRetried(t *testing.T) {
	l := unreachableFor(time.Hour)
	runAgent(fullDiskLink{l, time.Minute, 10 * time.Minute})
	if l.saved.PendingConfirm != nil || declarationName(l.saved.Declaration) != "nothing" {
		t.Errorf("saved state is %+v", l.saved)
	}
}

func TestFailedRetirementIsReported(t *testing.T) {
	l := newFakeLink(func(*fakeLink, string, int64) (api.LinkResponse, error) {
		return api.LinkResponse{Commands: []api.CommandKind{api.CommandRetire}}, nil
	})
	runAgent(fullDiskLink{l, 0, 2 * time.Hour})
	if l.gone || l.lastReport == nil || !strings.Contains(l.lastReport.Lines[0].Reason, "cannot start retiring") {
		t.Errorf("gone %v, %+v", l.gone, l.lastReport)
	}
}

// A firewall that drops packets makes each call hang until it times out.
func TestHangingCallsDoNotDelayRevert(t *testing.T) {
	for hangs := time.Second; hangs <= 90*time.Second; hangs += time.Second {
		l := newFakeLink(func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if l.state == "1" {
				l.advance(hangs)
				return api.LinkResponse{}, errUnreachable
			}
			return serving(newDeclaration(1, "2m"))(l, call, generation)
		})
		if runUntilCrash(l); !slices.Contains(l.log, "2m0s apply nothing revert") {
			t.Fatalf("calls hang for %v: %q", hangs, l.log)
		}
	}
}

// A failingLink fails one resource in the applies of the named declarations.
type failingLink struct {
	*fakeLink
	line         resource.Line
	declarations []string
}

func (l failingLink) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	r, err := l.fakeLink.Apply(d, trigger)
	if slices.Contains(l.declarations, l.state) {
		r.Lines, r.Outcome = []resource.Line{l.line}, resource.OutcomeFailed
	}
	return r, err
}

func TestFailedApplyIsReverted(t *testing.T) {
	failed := resource.Line{Ref: "file:/a", Outcome: resource.OutcomeFailed, Reason: "syntax error"}
	crashed := resource.Line{Ref: "file:/a", Outcome: resource.OutcomeFailed, Action: "started", Crashed: true}
	for _, c := range []struct {
		name, confirm string
		line          resource.Line
		failsIn       []string
		want          string
	}{
		{"new failure", "2m", failed, []string{"2"}, "1"},
		{"failed before", "2m", failed, []string{"1", "2"}, "2"},
		{"earlier crash", "2m", crashed, []string{"2"}, "2"},
		{"no confirm", "", failed, []string{"2"}, "2"},
	} {
		next := newDeclaration(2, c.confirm)
		l := newFakeLink(serving(next))
		l.saved = stateWith(newDeclaration(1, ""))
		runAgent(failingLink{l, c.line, c.failsIn})
		if l.state != c.want {
			t.Errorf("%s: declaration %s is in effect, want %s", c.name, l.state, c.want)
		}
		if r := l.lastReport; c.want == "1" && (len(r.Reverts) != 1 || r.Reverts[0].Reason != "file:/a failed: syntax error") {
			t.Errorf("%s: %+v", c.name, r)
		}
	}
}

func TestFailedServiceIsRetriedWithBackoff(t *testing.T) {
	l := newFakeLink(func(*fakeLink, string, int64) (api.LinkResponse, error) { return api.LinkResponse{}, errUnreachable })
	l.saved, l.ends = stateWith(newDeclaration(1, "")), time.Hour+30*time.Minute
	runAgent(failingLink{l, resource.Line{Ref: "service:a.service", Outcome: resource.OutcomeFailed}, []string{"1"}})
	var times []string
	for _, event := range l.log {
		if at, _, is := strings.Cut(event, " apply "); is {
			times = append(times, at)
		}
	}
	if want := []string{"0s", "30s", "1m30s", "3m30s", "7m30s", "15m30s", "25m30s"}; !slices.Equal(times, want) {
		t.Errorf("applied at %v, want %v", times, want)
	}
}

// declareRules returns a declaration with one placement, which has a file and a service.
func declareRules(rules string, stopped bool) *resource.Declaration {
	d := &resource.Declaration{Confirm: "2m", Resources: []resource.Resource{
		{File: &resource.File{Path: "/etc/rules", Content: rules}},
		{Service: &resource.Service{Name: "app.service"}, Stopped: stopped},
	}}
	d.Parts = []resource.Part{{ID: "p1", Module: "app", Confirm: "2m", Resources: []resource.Ref{d.Resources[0].Ref(), d.Resources[1].Ref()}}}
	return d
}

func TestDrainKeepsRevert(t *testing.T) {
	before := declareRules("old", false)
	h := PersistedState{Declaration: declareRules("faulty", false), PendingConfirm: &PendingConfirm{Before: before}}
	h = h.reverting([]resource.Revert{{Part: "p1"}})

	paused := declareRules("faulty", true)
	h.Reverts = h.standingReverts(paused)
	if got := h.withDeclaration(paused, h.Declaration).Declaration.Resources; got[0].File.Content != "old" || !got[1].Stopped {
		t.Errorf("after the drain the file is %q, and stopped is %v", got[0].File.Content, got[1].Stopped)
	}
	if before.Resources[1].Stopped || !paused.Resources[1].Stopped {
		t.Error("an input was modified")
	}
}

func TestUpdateOfPausedPlacementCanBeReverted(t *testing.T) {
	if got := revertibleChanges(declareRules("old", false), declareRules("new", true)); len(got) != 0 {
		t.Error("a stop can be reverted")
	}
	before, after := declareRules("old", true), declareRules("new", true)
	if got := revertibleChanges(before, after); len(got) != 1 {
		t.Fatalf("%d changes can be reverted, want 1", len(got))
	}
	if got := after.Reverting(before, []string{"p1"}).Resources; got[0].File.Content != "old" || !got[1].Stopped {
		t.Errorf("after the revert: %+v", got)
	}
}
