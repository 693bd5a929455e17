package agent

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func TestRunFollowsPause(t *testing.T) {
	pauseHere := func(l *fakeLink) { l.pause = l.pause.ChangedLocally(l.now, 5*time.Minute, "by hand") }
	sendingPause := func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
		a, err := serving(newDeclaration(2, ""))(l, call, generation)
		if call == "next" && l.polledPause.Revision == 0 {
			a.Pause = &api.LinkPause{PauseVersion: api.PauseVersion{Revision: 1}, Seconds: 300}
		}
		return a, err
	}
	for _, tc := range []struct {
		name  string
		setUp func(*fakeLink)
		plane func(*fakeLink, string, int64) (api.LinkResponse, error)
		want  string
	}{
		{"without a control plane", pauseHere, failingWith(errUnreachable),
			"0s keep 1, after boot: false; 5m0s apply 1 pause"},
		{"after a reboot", func(l *fakeLink) {
			l.pause = Pause{Version: api.PauseVersion{Local: 1}, Since: Moment{l.now.Wall.Add(-time.Minute), "b0", 0}, For: 6 * time.Minute}
		}, failingWith(errUnreachable),
			"0s keep 1, after boot: true; 5m0s apply 1 pause"},
		{"after a reboot with a clock that is behind", func(l *fakeLink) {
			l.pause = Pause{Version: api.PauseVersion{Local: 1}, Since: Moment{l.now.Wall.AddDate(1, 0, 0), "b0", 0}, For: 65 * time.Minute}
		}, failingWith(errUnreachable),
			"0s keep 1, after boot: true; 5m0s apply 1 pause"},
		{"sent together with a declaration", func(*fakeLink) {}, sendingPause,
			"0s apply 1 start; 0s keep 1, after boot: false; 5m0s apply 2 pause"},
		{"a change is confirmed only once it is applied", pauseHere,
			switchAt(4*time.Minute, serving(newDeclaration(2, "1m")), failingWith(errUnreachable)),
			"0s keep 1, after boot: false; 0s keep 1, after boot: false; 5m0s apply 2 pause; 6m0s apply 1 revert"},
		{"expunged", pauseHere, failingWith(errExpunged),
			"0s keep 1, after boot: false; 0s apply nothing cut_off; 5m0s apply nothing cut_off"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			l := newFakeLink(tc.plane)
			l.saved, l.state, l.ends = stateWith(newDeclaration(1, "")), "1", time.Hour+9*time.Minute
			tc.setUp(l)
			if err := runAgent(l); !errors.Is(err, errStopped) {
				t.Fatalf("Run returned %v", err)
			}
			got := slices.DeleteFunc(l.log, func(event string) bool { return strings.Contains(event, " report ") })
			if diff := cmp.Diff(strings.Split(tc.want, "; "), got); diff != "" {
				t.Errorf("other applies (-want +got):\n%s", diff)
			}
		})
	}
}

func TestOnlyResourcesOfLeavingPlacementsDepart(t *testing.T) {
	before := parseDeclaration(t, "resources: [{file: {path: /left}}, {file: {path: /dropped}}, {file: {path: /shared}}, {file: {path: /own}}]")
	before.Parts = []resource.Part{
		{ID: "leaves", Resources: []resource.Ref{"file:/left", "file:/shared"}},
		{ID: "stays", Resources: []resource.Ref{"file:/dropped", "file:/shared"}},
	}
	after := parseDeclaration(t, "resources: [{file: {path: /shared}}]")
	after.Parts = []resource.Part{{ID: "stays", Resources: []resource.Ref{"file:/shared"}}}
	got := PersistedState{Declaration: before}.departedAfter(after)
	if diff := cmp.Diff([]resource.Ref{"file:/left"}, got); diff != "" {
		t.Errorf("other resources have departed (-want +got):\n%s", diff)
	}
}
