package agent

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A dyingLink is a node on which every apply succeeds, and whose monitor notices one death.
type dyingLink struct {
	*fakeLink
	dead   resource.Ref
	diesAt time.Duration // after the start of the test
	deaths map[resource.Ref]Death
}

func (l *dyingLink) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	r, err := l.fakeLink.Apply(d, trigger)
	for i := range d.Resources {
		r.Lines = append(r.Lines, resource.Line{Ref: d.Resources[i].Ref(), Outcome: resource.OutcomeOK})
	}
	return r, err
}

func (l *dyingLink) TakeTrigger() string {
	at := time.Hour + l.diesAt
	if l.deaths != nil || l.now.Up < at {
		return ""
	}
	l.deaths = map[resource.Ref]Death{l.dead: {At: at, Reason: "it failed"}}
	return TriggerMonitor
}

func (l *dyingLink) Deaths() map[resource.Ref]Death { return l.deaths }

// twoParts returns a declaration whose parts web and other have the given versions. Only web asks for confirmation.
func twoParts(t *testing.T, generation, web, other int64) *resource.Declaration {
	d := parseDeclaration(t, fmt.Sprintf(`resources:
  - file: {path: /web, content: "%d"}
  - service: {name: web}
  - container: {name: web, image: web}
  - file: {path: /other, content: "%d"}
  - service: {name: other}`, web, other))
	d.Generation, d.Confirm = generation, "5m"
	d.Parts = []resource.Part{
		{ID: "web", Module: "web", Confirm: "5m", Resources: []resource.Ref{"file:/web", "service:web.service", "container:web"}},
		{ID: "other", Module: "other", Resources: []resource.Ref{"file:/other", "service:other.service"}},
	}
	return d
}

func TestDeathInConfirmPeriodRevertsItsPart(t *testing.T) {
	for name, c := range map[string]struct {
		dead               resource.Ref
		diesAt             time.Duration
		wantWeb, wantOther string
	}{
		"a service dies":                 {"service:web.service", 10 * time.Second, "1", "3"},
		"a container dies":               {"container:web", 10 * time.Second, "1", "3"},
		"after another part has changed": {"service:web.service", 4 * time.Minute, "1", "3"},
		"after the period":               {"service:web.service", 6 * time.Minute, "2", "3"},
		"in a part without confirm":      {"service:other.service", 10 * time.Second, "2", "3"},
	} {
		plane := switchAt(time.Minute, serving(twoParts(t, 2, 2, 2)), serving(twoParts(t, 3, 2, 3)))
		l := &dyingLink{dead: c.dead, diesAt: c.diesAt}
		l.fakeLink = newFakeLink(func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			response, err := plane(l, call, generation)
			response.NextSeconds = 10
			return response, err
		})
		l.saved = stateWith(twoParts(t, 1, 1, 1))
		l.saved.PendingConfirm = nil
		runAgent(l)
		d := l.saved.Declaration
		if web, other := d.Find("file:/web").File, d.Find("file:/other").File; web.Content != c.wantWeb || other.Content != c.wantOther {
			t.Errorf("%s: got the versions %v and %v, want %s and %s", name, web.Content, other.Content, c.wantWeb, c.wantOther)
		}
		if got, want := len(l.lastReport.Reverts) == 1, c.wantWeb == "1"; got != want {
			t.Errorf("%s: got the reverts %v, want one: %v", name, l.lastReport.Reverts, want)
		}
		if len(l.saved.Trials) > 0 {
			t.Errorf("%s: got %d trials an hour later, want none", name, len(l.saved.Trials))
		}
	}
}

func TestDeathInPauseRevertsNothing(t *testing.T) {
	l := &dyingLink{dead: "service:web.service", diesAt: 2 * time.Minute}
	l.fakeLink = newFakeLink(func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
		if len(l.saved.Trials) > 0 && l.pause.For == 0 {
			l.pause = l.pause.ChangedLocally(l.now, 10*time.Minute, "by hand")
		}
		response, err := serving(twoParts(t, 2, 2, 2))(l, call, generation)
		response.NextSeconds = 10
		return response, err
	})
	l.saved = stateWith(twoParts(t, 1, 1, 1))
	l.saved.PendingConfirm = nil
	runAgent(l)
	if l.pause.For == 0 {
		t.Fatal("the change was never on trial")
	}
	if got := l.saved.Declaration.Find("file:/web").File.Content; got != "2" {
		t.Errorf("got version %s, want 2", got)
	}
}
