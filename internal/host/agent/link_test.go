package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func TestRun(t *testing.T) {
	pending := stateWith(newDeclaration(5, "2m"))
	pending.PendingConfirm.Before = newDeclaration(4, "")
	pending.PendingConfirm.Since, pending.PendingConfirm.Applied = Moment{time.Date(2026, 11, 30, 7, 59, 0, 0, time.UTC), "b1", 59 * time.Minute}, true
	rebooted := pending
	of := *pending.PendingConfirm
	rebooted.PendingConfirm = &of
	rebooted.PendingConfirm.Since.Boot = "b0"
	cutShort := pending
	of2 := *pending.PendingConfirm
	of2.Applied, of2.Since.Up = false, 50*time.Minute
	cutShort.PendingConfirm = &of2
	for _, c := range []struct {
		name  string
		setUp func(*fakeLink)
		plane func(*fakeLink, string, int64) (api.LinkResponse, error)
		ends  time.Duration
		want  string
		err   error
	}{
		{name: "new, and nothing is declared", plane: serving(nil), want: ""},
		{name: "new, with a declaration", plane: serving(newDeclaration(1, "")), ends: 12 * time.Minute,
			want: "0s apply 1 declaration; 0s report 1 declaration changed; 10m0s apply 1 timer; 10m0s report 1 timer changed"},
		{name: "started again", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: serving(newDeclaration(1, "")), ends: 9 * time.Minute,
			want: "0s apply 1 start; 0s report 1 start changed"},
		{name: "control plane unreachable", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: failingWith(errUnreachable), ends: 21 * time.Minute,
			want: "0s apply 1 start; 10m0s apply 1 timer; 20m0s apply 1 timer"},
		{name: "control plane returns", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: switchAt(3*time.Minute, failingWith(errUnreachable), serving(newDeclaration(1, ""))), ends: 9 * time.Minute,
			want: "0s apply 1 start; 3m11s report 1 start changed; 3m31s apply 1 reconnect; 5m11s report 1 reconnect changed"},
		{name: "one request times out", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, ends: 9 * time.Minute,
			plane: switchAt(time.Second, failingWith(context.DeadlineExceeded), serving(newDeclaration(1, ""))),
			want:  "0s apply 1 start; 2s report 1 start changed"},
		{name: "requests keep timing out", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, ends: 9 * time.Minute,
			plane: switchAt(3*time.Minute, failingWith(context.DeadlineExceeded), serving(newDeclaration(1, ""))),
			want:  "0s apply 1 start; 3m11s report 1 start changed; 3m31s apply 1 reconnect; 5m11s report 1 reconnect changed"},
		{name: "permanently revoked", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: failingWith(errRevoked), ends: 21 * time.Minute,
			want: "0s apply 1 start; 1s certify anew=true rekey=false; 7m31s certify anew=true rekey=false; 10m0s apply 1 timer; 15m1s certify anew=true rekey=false; 20m0s apply 1 timer"},
		{name: "cut off", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: failingWith(errExpunged), ends: 11 * time.Minute,
			want: "0s apply 1 start; 0s apply nothing cut_off; 10m0s apply nothing cut_off"},
		{name: "cut off, and started again", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")); l.saved.CutOff = "expunged" }, plane: failingWith(errUnreachable), ends: time.Minute, want: "0s apply nothing cut_off"},
		{name: "cut off, and its polls are interrupted", ends: time.Minute, want: "0s apply nothing cut_off",
			setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")); l.saved.CutOff = "expunged" },
			plane: func(_ *fakeLink, call string, _ int64) (a api.LinkResponse, err error) {
				if call == "next" {
					err = ErrInterrupted
				}
				return a, err
			}},
		{name: "tombstone for another node", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: failingWith(&api.Problem{Code: api.CodeGone, Type: api.TypeExpunged}), ends: 11 * time.Minute,
			want: "0s apply 1 start; 1s certify anew=true rekey=false; 7m31s certify anew=true rekey=false; 10m0s apply 1 timer"},
		{name: "410 from a proxy, without a tombstone", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: failingWith(api.Problemf(api.CodeGone, "")), ends: 11 * time.Minute,
			want: "0s apply 1 start; 1s certify anew=true rekey=false; 7m31s certify anew=true rekey=false; 10m0s apply 1 timer"},
		{name: "the store was lost", setUp: func(l *fakeLink) { l.lost = true; l.saved = stateWith(newDeclaration(1, "")) }, plane: switchAt(12*time.Minute, failingWith(errUnreachable), serving(newDeclaration(1, ""))), ends: 16 * time.Minute,
			want: "12m29s recover; 12m29s apply 1 start; 12m29s report 1 start changed; 12m49s apply 1 reconnect; 14m29s report 1 reconnect changed"},
		{name: "report command", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: serving(newDeclaration(1, ""), api.CommandReportNow), ends: 9 * time.Minute,
			want: "0s apply 1 start; 0s report 1 start changed; 0s apply 1 asked; 1s report 1 asked changed"},
		{name: "report command with nothing declared", plane: serving(nil, api.CommandReportNow), ends: 9 * time.Minute, want: "1s report 0 asked ok"},
		{name: "rekey command", plane: serving(nil, api.CommandRekey), ends: time.Minute, want: "1s certify anew=false rekey=true"},
		{name: "repeated reboot command", plane: serving(nil, api.CommandReboot, api.CommandReboot), ends: time.Minute, want: "0s reboot"},
		{name: "resent reboot command", plane: resending(api.CommandReboot), ends: 5 * time.Minute, want: "0s reboot"},
		{name: "failing reboot command", setUp: func(l *fakeLink) { l.rebootErr = errors.New("masked") }, plane: serving(nil, api.CommandReboot), ends: time.Minute,
			want: "0s reboot; 1s its reboot command failed: masked"},
		{name: "unknown command", plane: serving(nil, "sing"), ends: time.Minute, want: ""},
		{name: "retired", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: serving(newDeclaration(1, ""), api.CommandRetire),
			want: "0s apply 1 start; 0s report 1 start changed; 0s apply nothing retire; 1s report 1 retire changed; 1s forget", err: ErrRetired},
		{name: "retired, and revoked before reporting", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")).Retired() }, plane: failingWith(errRevoked),
			want: "0s apply nothing retire; 0s forget", err: ErrRetired},
		{name: "retired, and something cannot be removed", setUp: func(l *fakeLink) {
			l.saved = stateWith(newDeclaration(1, "")).Retired()
			l.worst = resource.OutcomeFailed
		}, plane: serving(newDeclaration(1, "")), ends: 5 * time.Minute,
			want: "0s apply nothing retire; 0s report 1 retire failed"},
		{name: "updated", setUp: func(l *fakeLink) { l.updated = "2" }, plane: serving(newDeclaration(2, "")),
			want: "0s apply 2 declaration; 0s report 2 declaration changed", err: ErrUpdated},
		{name: "updated, exits without polling", setUp: func(l *fakeLink) { l.saved, l.updated = stateWith(newDeclaration(2, "")), "2" },
			plane: func(l *fakeLink, call string, _ int64) (a api.LinkResponse, _ error) {
				if call == "next" {
					l.logEvent("waits")
				}
				return a, nil
			}, want: "0s apply 2 start; 0s report 2 start changed", err: ErrUpdated},
		{name: "updated while disconnected", setUp: func(l *fakeLink) { l.saved, l.updated = stateWith(newDeclaration(2, "")), "2" }, plane: failingWith(errUnreachable),
			want: "0s apply 2 start", err: ErrUpdated},
		{name: "a disk disappeared", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) },
			plane: func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
				if call == "next" && l.now.Up == time.Hour {
					l.trigger = TriggerMonitor
				}
				return serving(newDeclaration(1, ""))(l, call, generation)
			}, ends: 5 * time.Minute,
			want: "0s apply 1 start; 0s report 1 start changed; 20s apply 1 monitor; 2m0s report 1 monitor changed"},
		{name: "updated, same declaration resent", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")); l.saved.Capability = 0 }, plane: serving(newDeclaration(1, "")), ends: 5 * time.Minute,
			want: "0s apply 1 start; 0s report 1 start changed"},
		{name: "updated, declaration has previously ignored fields", setUp: func(l *fakeLink) {
			l.saved = stateWith(newDeclaration(1, ""))
			l.saved.Capability, l.saved.Digest = 0, "of less"
		}, plane: serving(newDeclaration(1, "")), ends: 5 * time.Minute,
			want: "0s apply 1 start; 0s report 1 start changed; 0s apply 1 declaration; 0s report 1 declaration changed"},
		{name: "older declaration", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(7, "")) },
			plane: func(l *fakeLink, call string, _ int64) (api.LinkResponse, error) {
				return api.LinkResponse{Generation: 3, Declaration: newDeclaration(3, ""), NextSeconds: 100}, nil
			}, ends: 5 * time.Minute,
			want: "0s apply 7 start; 0s report 7 start changed; 1m40s report 3 declaration failed"},
		{name: "reports rejected", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) }, plane: rejecting("report", serving(newDeclaration(2, ""))), ends: 9 * time.Minute,
			want: "0s apply 1 start; 0s apply 2 declaration"},
		{name: "report rate limited", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(1, "")) },
			plane: func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
				if call == "report" && l.now.Up < time.Hour+70*time.Second {
					p := api.Problemf(api.CodeTooMany, "too much")
					p.RetryAfter = 60
					return api.LinkResponse{}, p
				}
				return serving(newDeclaration(1, ""))(l, call, generation)
			}, ends: 3 * time.Minute,
			want: "0s apply 1 start; 1m30s report 1 start changed"},
		{name: "profile and mirror rejected", plane: rejecting("mirror", rejecting("describe", rejecting("health", serving(newDeclaration(2, ""))))), ends: 9 * time.Minute,
			want: "0s apply 2 declaration; 0s report 2 declaration changed"},

		{name: "confirmed", plane: serving(newDeclaration(1, "2m")), ends: 9 * time.Minute,
			want: "0s apply 1 declaration; 0s report 1 declaration changed"},
		{name: "not confirmed", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(4, "")) }, ends: 9 * time.Minute,
			plane: func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
				if l.state == "5" {
					return api.LinkResponse{}, errUnreachable
				}
				return serving(newDeclaration(5, "2m"))(l, call, generation)
			},
			want: "0s apply 4 start; 0s report 4 start changed; 0s apply 5 declaration; 2m0s apply 4 revert; 2m0s report 5 revert changed; 2m20s apply 4 reconnect; 4m0s report 5 reconnect changed"},
		{name: "confirmed by a busy control plane", setUp: func(l *fakeLink) { l.saved = pending }, ends: 9 * time.Minute,
			plane: switchAt(3*time.Minute, failingWith(&api.Problem{Code: api.CodeUnavailable, Type: api.TypeBusy, RetryAfter: 10}), serving(pending.Declaration)),
			want:  "0s apply 5 start; 3m0s report 5 start changed"},
		{name: "the first one is not confirmed", ends: 3 * time.Minute,
			plane: func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
				if l.state == "5" {
					return api.LinkResponse{}, errUnreachable
				}
				return serving(newDeclaration(5, "2m"))(l, call, generation)
			},
			want: "0s apply 5 declaration; 2m0s apply nothing revert; 2m0s report 5 revert changed; 2m20s apply nothing reconnect"},
		{name: "restarted while unconfirmed, reachable", setUp: func(l *fakeLink) { l.saved = pending }, plane: serving(pending.Declaration), ends: 9 * time.Minute,
			want: "0s apply 5 start; 0s report 5 start changed"},
		{name: "restarted while unconfirmed, unreachable", setUp: func(l *fakeLink) { l.saved = pending }, plane: failingWith(errUnreachable), ends: 9 * time.Minute,
			want: "0s apply 5 start; 1m0s apply 4 revert"},
		{name: "rebooted while unconfirmed, unreachable", setUp: func(l *fakeLink) { l.saved = rebooted }, plane: failingWith(errUnreachable), ends: 9 * time.Minute,
			want: "0s apply 5 start; 1m0s apply 4 revert"},
		{name: "rebooted much later, reachable", setUp: func(l *fakeLink) { l.saved = rebooted; l.now.Wall = l.now.Wall.Add(time.Hour) }, plane: serving(pending.Declaration), ends: 9 * time.Minute,
			want: "0s apply 5 start; 0s report 5 start changed"},
		{name: "rebooted much later, unreachable", setUp: func(l *fakeLink) { l.saved = rebooted; l.now.Wall = l.now.Wall.Add(time.Hour) }, plane: failingWith(errUnreachable), ends: 9 * time.Minute,
			want: "0s apply 5 start; 0s apply 4 revert"},
		{name: "wall clock change is ignored", setUp: func(l *fakeLink) { l.saved = pending; l.now.Wall = l.now.Wall.Add(time.Hour) }, plane: failingWith(errUnreachable), ends: 9 * time.Minute,
			want: "0s apply 5 start; 1m0s apply 4 revert"},
		{name: "state temporarily unreadable", setUp: func(l *fakeLink) {
			l.saved = pending
			l.unread, l.readAt = errors.New("read-only"), time.Hour+150*time.Second
		},
			plane: serving(pending.Declaration), ends: 9 * time.Minute,
			want: "0s report 0 start failed; 3m0s apply 5 start; 3m0s report 5 start changed"},
		{name: "state belongs to another node", setUp: func(l *fakeLink) { l.saved = stateWith(newDeclaration(9, "")); l.saved.Node, l.nodeID = "n1", "n2" }, plane: serving(newDeclaration(1, "")), ends: 9 * time.Minute,
			want: "0s apply 9 start; 0s apply 1 declaration; 0s report 1 declaration changed"},
		{name: "apply never finished", setUp: func(l *fakeLink) { l.saved = cutShort }, plane: failingWith(errUnreachable), ends: 9 * time.Minute,
			want: "0s apply 4 revert"},
	} {
		l := newFakeLink(c.plane)
		if c.setUp != nil {
			c.setUp(l)
		}
		if c.ends > 0 {
			l.ends = time.Hour + c.ends
		}
		if c.err == nil {
			c.err = errStopped
		}
		if err := runAgent(l); !errors.Is(err, c.err) {
			t.Errorf("%s: Run returned %v", c.name, err)
		}
		if diff := cmp.Diff(strings.Split(c.want, "; "), strings.Split(strings.Join(l.log, "; "), "; ")); diff != "" {
			t.Errorf("%s: %s", c.name, diff)
		}
	}
}

// Whatever the control plane returns, the agent polls no faster than instructed, except
// after receiving something new.
func TestRunLimitsPollRate(t *testing.T) {
	for name, plane := range map[string]func(*fakeLink, string, int64) (api.LinkResponse, error){
		"the same refused declaration": func(l *fakeLink, _ string, _ int64) (api.LinkResponse, error) {
			return api.LinkResponse{Declaration: newDeclaration(3, ""), NextSeconds: 30}, nil
		},
		"the same commands": func(l *fakeLink, _ string, _ int64) (api.LinkResponse, error) {
			return api.LinkResponse{Commands: []api.CommandKind{api.CommandReportNow, api.CommandRekey}}, nil
		},
		"nothing, at once":  func(*fakeLink, string, int64) (api.LinkResponse, error) { return api.LinkResponse{NextSeconds: 1}, nil },
		"an error, at once": failingWith(errUnreachable),
	} {
		l := newFakeLink(plane)
		l.saved = stateWith(newDeclaration(7, ""))
		l.ends = 90 * time.Minute
		runAgent(l)
		for i := 1; i < len(l.calls); i++ {
			if d := l.calls[i] - l.calls[i-1]; d < 900*time.Millisecond {
				t.Errorf("%s: polled again after %v", name, d)
				break
			}
		}
	}
}

func TestAccept(t *testing.T) {
	h := stateWith(newDeclaration(5, ""))
	other := newDeclaration(5, "")
	other.Resources[0].File.Content = "other"
	action := newDeclaration(6, "")
	action.Resources = append(action.Resources, resource.Resource{Action: &resource.Action{Name: "x", Command: []string{"/bin/true"}}})
	source := newDeclaration(6, "")
	source.Resources = append(source.Resources, resource.Resource{File: &resource.File{Path: "/x", Source: "x"}})
	broken := newDeclaration(6, "")
	broken.Resources[0].File.Path = "relative"
	unread := new(resource.Declaration)
	if err := json.Unmarshal([]byte(`{"generation":6,"resources":[{"tenant":{"name":"x"}}]}`), unread); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		d     *resource.Declaration
		want  string // substring of the error
		saved int64
	}{
		"newer":         {newDeclaration(6, ""), "", 6},
		"doubled":       {newDeclaration(5, ""), "", 5},
		"older":         {newDeclaration(4, ""), "already has the newer generation", 5},
		"another":       {other, "different declaration with the same generation", 5},
		"none":          {newDeclaration(0, ""), "no generation", 5},
		"an action":     {action, "action:x", 5},
		"a source":      {source, "file:/x", 5},
		"not valid":     {broken, "file.path", 5},
		"of no kind":    {&resource.Declaration{Generation: 6, Resources: []resource.Resource{{}}}, "must have exactly one of", 5},
		"of a new kind": {unread, "", 6},
	} {
		got, err := h.Accept(*c.d, Moment{})
		if got.Newest != c.saved || (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: newest = %d, %v", name, got.Newest, err)
		}
	}
}

func TestPendingConfirmRemaining(t *testing.T) {
	wall := time.Date(2026, 11, 30, 8, 0, 0, 0, time.UTC)
	pending := &PendingConfirm{Within: 2 * time.Minute, Since: Moment{wall, "a", time.Hour}}
	for name, c := range map[string]struct {
		now  Moment
		left time.Duration
	}{
		"at once":                           {Moment{wall, "a", time.Hour}, 2 * time.Minute},
		"a minute later":                    {Moment{wall.Add(time.Minute), "a", time.Hour + time.Minute}, time.Minute},
		"the clock was set ahead":           {Moment{wall.Add(time.Hour), "a", time.Hour + time.Minute}, time.Minute},
		"the clock was set back":            {Moment{wall.Add(-time.Hour), "a", time.Hour + time.Minute}, time.Minute},
		"over":                              {Moment{wall, "a", time.Hour + 3*time.Minute}, -time.Minute},
		"another boot":                      {Moment{wall.Add(time.Minute), "b", time.Second}, time.Minute},
		"another boot, long after":          {Moment{wall.Add(time.Hour), "b", time.Second}, -58 * time.Minute},
		"another boot, clock reset to 1970": {Moment{time.Unix(0, 0), "b", time.Second}, 2 * time.Minute},
	} {
		if got := pending.Remaining(c.now); got != c.left {
			t.Errorf("%s: %v left, want %v", name, got, c.left)
		}
	}
}

// With repeated power losses and an intermittent control plane, the machine ends up
// with the newest declaration that does not disconnect it, and never reverts a
// confirmed one.
func TestRunSurvivesCrashes(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		bad := map[string]bool{} // declarations that disconnect the machine
		for g := range 4 {
			bad[fmt.Sprint(g+1)] = rapid.Bool().Draw(t, fmt.Sprintf("%d cuts off", g+1))
		}
		newest, unreachable := int64(1), false
		l := newFakeLink(nil)
		l.state = "nothing"
		l.plane = func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if unreachable || bad[l.state] {
				return api.LinkResponse{}, errUnreachable
			}
			return serving(newDeclaration(newest, "2m"))(l, call, generation)
		}
		for i := range rapid.IntRange(1, 12).Draw(t, "lives") {
			switch rapid.IntRange(0, 3).Draw(t, "what happens") {
			case 0:
				newest = min(newest+1, 4)
			case 1:
				unreachable = !unreachable
			}
			l.left = rapid.IntRange(0, 12).Draw(t, "effects")
			l.ends = l.now.Up + 5*time.Minute
			if rapid.Bool().Draw(t, "reboot") {
				l.now.Boot, l.now.Up, l.ends = fmt.Sprint("reboot", i), 0, 5*time.Minute
			}
			runUntilCrash(l)
		}
		var want []string
		if last := fmt.Sprint(newest); newest > l.saved.Newest && !bad[last] {
			want = []string{last}
		} else {
			if on := declarationName(l.saved.Declaration); !bad[on] {
				want = append(want, on)
			}
			if l.saved.PendingConfirm != nil { // its confirmation, if any, was not saved
				want = append(want, declarationName(l.saved.PendingConfirm.Before))
			}
		}
		unreachable, l.left, l.ends = false, 1<<30, l.now.Up+time.Hour
		runUntilCrash(l)
		if !slices.Contains(want, l.state) || l.saved.PendingConfirm != nil {
			t.Fatalf("applied %s, want one of %v; disconnecting declarations %v; %s", l.state, want, bad, strings.Join(l.log, "; "))
		}
	})
}

// runUntilCrash calls Run until it returns or power is lost.
func runUntilCrash(l *fakeLink) {
	defer func() {
		if v := recover(); v != nil && v != errPowerLost {
			panic(v)
		}
	}()
	runAgent(l)
}

func TestConfirm(t *testing.T) {
	file := resource.NewRef(resource.KindFile, "/a")
	applied := resource.State{"type": "file", "content": "sha256:1"}
	found := resource.State{"type": "file", "content": "sha256:0"}
	service := resource.Owned{Ref: "service:a", Origin: resource.OriginCreated, Stopped: true, Applied: resource.State{"running": "yes", "enabled": "yes"}}
	container := resource.Owned{Ref: "container:a", Origin: resource.OriginCreated, Stopped: true, Applied: resource.State{"running": "yes", "image": "a", "restart": "always"}}
	for name, c := range map[string]struct {
		o       resource.Owned
		current resource.State
		kept    bool
		want    string // substring of the error
		then    resource.Origin
		pending bool
	}{
		"as it was left":               {o: resource.Owned{Ref: file, Origin: resource.OriginCreated, Applied: applied}, current: applied, then: resource.OriginCreated},
		"created but still pending":    {o: resource.Owned{Ref: file, Origin: resource.OriginCreated, Applied: applied, Pending: true}, current: applied, then: resource.OriginCreated},
		"gone":                         {o: resource.Owned{Ref: file, Origin: resource.OriginCreated, Applied: applied}, want: "it no longer exists"},
		"changed since":                {o: resource.Owned{Ref: file, Origin: resource.OriginCreated, Applied: applied}, current: found, then: resource.OriginCreated, pending: true},
		"adopted, changed since":       {o: resource.Owned{Ref: file, Origin: resource.OriginAdopted, Applied: applied}, current: found, want: "content is sha256:0 and should be sha256:1"},
		"adopted":                      {o: resource.Owned{Ref: file, Origin: resource.OriginAdopted, Applied: applied, Found: found, Original: "o/1"}, current: applied, kept: true, then: resource.OriginAdopted},
		"adopted, backup missing":      {o: resource.Owned{Ref: file, Origin: resource.OriginAdopted, Applied: applied, Found: found, Original: "o/1"}, current: applied, then: resource.OriginAdopted},
		"in conflict":                  {o: resource.Owned{Ref: file, Origin: resource.OriginAdopted, Applied: applied, Found: found, Original: "o/1", Conflict: true}, current: found, kept: true, then: resource.OriginAdopted},
		"a paused service":             {o: service, current: resource.State{"running": "no", "enabled": resource.Blocked}, then: resource.OriginCreated},
		"a paused container":           {o: container, current: resource.State{"running": "no", "image": "a", "restart": "no"}, then: resource.OriginCreated},
		"paused, then replaced":        {o: container, current: resource.State{"running": "no", "image": "b"}, then: resource.OriginCreated, pending: true},
		"mirror without applied state": {o: resource.Owned{Ref: file, Origin: resource.OriginCreated}, current: applied, want: "does not record"},
		"an action":                    {o: resource.Owned{Ref: "action:x", Applied: resource.State{"command": "x"}}, current: applied, want: "action"},
	} {
		got, err := Confirm(c.o, c.current, c.kept)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", name, err)
		}
		if err == nil && (got.Origin != c.then || got.Pending != c.pending || !c.kept && got.Original != "") {
			t.Errorf("%s: restored as %+v", name, got)
		}
	}
}

// The ledger takes precedence over the mirror, and unreadable resources are not
// restored.
func TestRecover(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	state := resource.State{"type": "file"}
	mirror := []resource.Owned{}
	for _, p := range []string{"/known", "/taken", "/gone", "/blind"} {
		ref := resource.NewRef(resource.KindFile, p)
		mirror = append(mirror, resource.Owned{Ref: ref, Origin: resource.OriginCreated, Applied: state})
		if p != "/gone" {
			m.resources[ref] = state
		}
	}
	l.Write(resource.Owned{Ref: "file:/known", Origin: resource.OriginFound})
	m.unreadable["file:/blind"] = 1
	taken, left, err := Recover(mirror, m, l, func(string) bool { return false })
	if err != nil || taken != 1 || len(left) != 2 || l.durable["file:/taken"].Origin != resource.OriginCreated || l.now["file:/known"].Origin != resource.OriginFound {
		t.Errorf("restored %d, skipped %v, %v: %v", taken, left, err, l.now)
	}
	l = newLedger(&powerSupply{0})
	if _, _, err := Recover(mirror[1:2], m, l, nil); !errors.Is(err, errPowerLost) {
		t.Errorf("with an unwritable ledger: %v", err)
	}
}

// When nothing can be applied, the reason is reported to the control plane.
func TestApplyThatCannotBeRecorded(t *testing.T) {
	l := newFakeLink(serving(newDeclaration(3, "")))
	l.ends, l.full = l.now.Up+time.Minute, errors.New("no space left on device")
	if err := runAgent(l); !errors.Is(err, errStopped) {
		t.Fatal(err)
	}
	at := l.lastReport.Finished
	want := &resource.Report{Generation: 3, Trigger: triggerDeclaration, Started: at, Finished: at, Version: api.Build, Outcome: resource.OutcomeFailed,
		Lines: []resource.Line{{Ref: "declaration", Outcome: resource.OutcomeFailed, Reason: "no space left on device"}}}
	if diff := cmp.Diff(want, l.lastReport); diff != "" || at.IsZero() {
		t.Error(diff)
	}
}
