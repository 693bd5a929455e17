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
