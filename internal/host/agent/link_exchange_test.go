package agent

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A skippingLink skips every report that it may skip, until the control plane lacks it.
type skippingLink struct {
	*fakeLink
	isMissing bool
}

func (l *skippingLink) Report(r resource.Report, mustSend bool) (skipped bool, err error) {
	if !mustSend && !l.isMissing {
		return true, nil
	}
	return l.fakeLink.Report(r, mustSend)
}

func TestWhichReportsAreSkipped(t *testing.T) {
	saved := newDeclaration(1, "")
	for name, c := range map[string]struct {
		commands  []api.CommandKind
		outcome   resource.Outcome
		isMissing bool
		want      string // the last report that is sent
	}{
		"unchanged": {},
		"missing":   {isMissing: true, want: "1 start"},
		"failed":    {outcome: resource.OutcomeFailed, want: "1 start"},
		"requested": {commands: []api.CommandKind{api.CommandReportNow}, want: "1 asked"},
		"retired":   {commands: []api.CommandKind{api.CommandRetire}, want: "1 retire"},
	} {
		l, serve := &skippingLink{fakeLink: newFakeLink(nil)}, serving(saved, c.commands...)
		l.plane = func(f *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if call == "next" && c.isMissing && !l.isMissing {
				l.isMissing = true
				return api.LinkResponse{Missing: []api.Document{api.ReportDocument}}, nil
			}
			return serve(f, call, generation)
		}
		l.saved, l.worst, l.ends = stateWith(saved), c.outcome, l.now.Up+time.Minute
		_ = runAgent(l)
		got := ""
		if r := l.lastReport; r != nil {
			got = fmt.Sprint(r.Generation, " ", r.Trigger)
		}
		if got != c.want {
			t.Errorf("%s: it sent the report %q, want %q", name, got, c.want)
		}
	}
}

// A repairingLink repairs a file in its first apply, and skips the report of that apply.
type repairingLink struct {
	*fakeLink
	hasRepaired bool
}

func (l *repairingLink) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	r, err := l.fakeLink.Apply(d, trigger)
	if !l.hasRepaired {
		r.Lines = []resource.Line{{Ref: "file:/a", Outcome: resource.OutcomeChanged, Action: "updated"}}
	}
	l.hasRepaired = true
	return r, err
}

func (l *repairingLink) Report(r resource.Report, mustSend bool) (skipped bool, err error) {
	if r.Trigger == triggerStart {
		return true, nil
	}
	return l.fakeLink.Report(r, mustSend)
}

func TestSkippedReportKeepsItsChangesUntilAPollConfirmsIt(t *testing.T) {
	for name, c := range map[string]struct {
		pollErr error
		want    int // the changes in the report of the next apply
	}{"confirmed": {nil, 0}, "unreachable": {errUnreachable, 1}} {
		saved := newDeclaration(1, "")
		l := &repairingLink{fakeLink: newFakeLink(func(f *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if call == "next" && c.pollErr != nil {
				return api.LinkResponse{}, c.pollErr
			}
			return serving(saved)(f, call, generation)
		})}
		l.saved, l.ends = stateWith(saved), l.now.Up+19*time.Minute
		_ = runAgent(l)
		if l.lastReport == nil || len(l.lastReport.Lines) != c.want {
			t.Errorf("%s: it sent the report %+v, want one with %d lines", name, l.lastReport, c.want)
		}
	}
}

func TestSkippedReportDoesNotStartTheRetryOfARevertedChange(t *testing.T) {
	l := &skippingLink{fakeLink: newFakeLink(func(_ *fakeLink, call string, _ int64) (api.LinkResponse, error) {
		if call == "report" || call == "next" {
			return api.LinkResponse{}, errUnreachable
		}
		return api.LinkResponse{}, nil // the other uploads are skipped
	})}
	l.saved, l.ends = stateWith(newDeclaration(1, "")), l.now.Up+time.Minute
	l.saved.Reverts = []RevertedPart{{Revert: resource.Revert{Retrying: true}}}
	_ = runAgent(l)
	if l.saved.nextRetry() != 0 {
		t.Errorf("the change was retried without the control plane: %q", l.log)
	}
}

func TestMissingDocumentsDoNotResetTheBackoff(t *testing.T) {
	polls := func(lacksHealth bool) (failed int) {
		isMissing := false
		l := newFakeLink(func(_ *fakeLink, call string, _ int64) (api.LinkResponse, error) {
			if call != "next" {
				return api.LinkResponse{}, nil
			}
			isMissing = lacksHealth && !isMissing
			if isMissing {
				return api.LinkResponse{Missing: []api.Document{api.HealthDocument}}, nil
			}
			failed++
			return api.LinkResponse{}, errUnreachable
		})
		_ = runAgent(l)
		return failed
	}
	if got, want := polls(true), polls(false); got != want {
		t.Errorf("%d polls have failed in an hour, want %d", got, want)
	}
}

// Nothing tells the agent when a busy disk is released, and the removal of its node waits for the unmount.
func TestFailedRemovalIsRetriedSoon(t *testing.T) {
	l := newFakeLink(nil)
	n := &node{Environment: environmentOf(l)}
	n.reconcileAt = l.now.Up + reconcileInterval
	n.scheduleRetry(resource.Report{Lines: []resource.Line{{Ref: "disk:/srv/db", Outcome: resource.OutcomeFailed, CanGiveUp: true}}})
	if delay := n.reconcileAt - l.now.Up; delay != 30*time.Second {
		t.Errorf("the removal is retried after %v, want 30s", delay)
	}
}
