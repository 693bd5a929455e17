package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/testbed/expect"
)

// A runScenario runs the agent in virtual time, and compares what it does.
type runScenario struct {
	name    string
	saved   PersistedState // the state with which the agent starts
	setUp   func(*fakeLink)
	plane   fakePlane
	runFor  time.Duration // an hour by default
	want    []string      // see fakeLink.log
	wantErr error         // by default, the agent runs until it is stopped
}

func runScenarios(t *testing.T, scenarios []runScenario) {
	for _, tc := range scenarios {
		t.Run(tc.name, func(t *testing.T) {
			link := newFakeLink(tc.plane)
			link.saved = tc.saved
			if tc.setUp != nil {
				tc.setUp(link)
			}
			if tc.runFor > 0 {
				link.stopAfter(tc.runFor)
			}
			if tc.wantErr == nil {
				tc.wantErr = errStopped
			}
			expect.ErrorIs(t, "Run", runAgent(link), tc.wantErr)
			expect.Equal(t, "the events", link.log, tc.want)
		})
	}
}

// savedGeneration returns the state of an agent that has accepted a declaration that needs no confirmation.
func savedGeneration(generation int64) PersistedState {
	return stateWith(newDeclaration(generation, ""))
}

// servingGeneration returns a control plane that serves such a declaration.
func servingGeneration(generation int64) fakePlane { return serving(newDeclaration(generation, "")) }

// The agent applies its declaration at its start, on receipt, every ten minutes and when the monitor asks, and reports the result.
// Each event is the time, "apply" or "report", the generation and the trigger; a report adds the outcome.
func TestRunAppliesAndReports(t *testing.T) {
	runScenarios(t, []runScenario{
		{name: "new, and nothing is declared", plane: serving(nil), want: nil},
		{
			name: "new, with a declaration", plane: servingGeneration(1), runFor: 12 * time.Minute,
			want: []string{"0s apply 1 declaration", "0s report 1 declaration changed", "10m0s apply 1 timer", "10m0s report 1 timer changed"},
		},
		{
			name: "started again", saved: savedGeneration(1), plane: servingGeneration(1), runFor: 9 * time.Minute,
			want: []string{"0s apply 1 start", "0s report 1 start changed"},
		},
		{
			name: "a disk disappeared", saved: savedGeneration(1), runFor: 5 * time.Minute,
			plane: func(link *fakeLink, call string, generation int64) (api.LinkResponse, error) {
				if call == "next" && link.elapsed() == 0 {
					link.trigger = TriggerMonitor
				}
				return servingGeneration(1)(link, call, generation)
			},
			want: []string{"0s apply 1 start", "0s report 1 start changed", "20s apply 1 monitor", "2m0s report 1 monitor changed"},
		},
		{
			name: "older declaration", saved: savedGeneration(7), runFor: 5 * time.Minute,
			plane: func(*fakeLink, string, int64) (api.LinkResponse, error) {
				return api.LinkResponse{Generation: 3, Declaration: newDeclaration(3, ""), NextSeconds: 100}, nil
			},
			want: []string{"0s apply 7 start", "0s report 7 start changed", "1m40s report 3 declaration failed"},
		},
		{
			name: "state belongs to another node", saved: savedGeneration(9), plane: servingGeneration(1), runFor: 9 * time.Minute,
			setUp: func(link *fakeLink) { link.saved.Node, link.nodeID = "n1", "n2" },
			want:  []string{"0s apply 9 start", "0s apply 1 declaration", "0s report 1 declaration changed"},
		},
	})
}

// The agent keeps applying while the control plane is unreachable or rejects its uploads, and reports once it can. Only an agent
// that has lost its ledger waits, because it needs the control plane's copy. fakeLink.log describes the events.
func TestRunSurvivesAFailingControlPlane(t *testing.T) {
	afterOutage := []string{"0s apply 1 start", "3m11s report 1 start changed", "3m31s apply 1 reconnect", "5m11s report 1 reconnect changed"}
	runScenarios(t, []runScenario{
		{
			name: "control plane unreachable", saved: savedGeneration(1), plane: failingWith(errUnreachable), runFor: 21 * time.Minute,
			want: []string{"0s apply 1 start", "10m0s apply 1 timer", "20m0s apply 1 timer"},
		},
		{
			name: "control plane returns", saved: savedGeneration(1), runFor: 9 * time.Minute,
			plane: switchAt(3*time.Minute, failingWith(errUnreachable), servingGeneration(1)),
			want:  afterOutage,
		},
		{
			name: "one request times out", saved: savedGeneration(1), runFor: 9 * time.Minute,
			plane: switchAt(time.Second, failingWith(context.DeadlineExceeded), servingGeneration(1)),
			want:  []string{"0s apply 1 start", "2s report 1 start changed"},
		},
		{
			name: "requests keep timing out", saved: savedGeneration(1), runFor: 9 * time.Minute,
			plane: switchAt(3*time.Minute, failingWith(context.DeadlineExceeded), servingGeneration(1)),
			want:  afterOutage,
		},
		{
			name: "the ledger was lost", saved: savedGeneration(1), runFor: 16 * time.Minute,
			setUp: func(link *fakeLink) { link.ledgerLost = true },
			plane: switchAt(12*time.Minute, failingWith(errUnreachable), servingGeneration(1)),
			want: []string{
				"12m29s recover", "12m29s apply 1 start", "12m29s report 1 start changed",
				"12m49s apply 1 reconnect", "14m29s report 1 reconnect changed",
			},
		},
		{
			name: "reports rejected", saved: savedGeneration(1), plane: rejecting("report", servingGeneration(2)), runFor: 9 * time.Minute,
			want: []string{"0s apply 1 start", "0s apply 2 declaration"},
		},
		{
			name: "report rate limited", saved: savedGeneration(1), runFor: 3 * time.Minute,
			plane: func(link *fakeLink, call string, generation int64) (api.LinkResponse, error) {
				if call == "report" && link.elapsed() < 70*time.Second {
					tooMany := api.Problemf(api.CodeTooMany, "too much")
					tooMany.RetryAfter = 60
					return api.LinkResponse{}, tooMany
				}
				return servingGeneration(1)(link, call, generation)
			},
			want: []string{"0s apply 1 start", "1m30s report 1 start changed"},
		},
		{
			name: "profile and mirror rejected", runFor: 9 * time.Minute,
			plane: rejecting("mirror", rejecting("describe", rejecting("health", servingGeneration(2)))),
			want:  []string{"0s apply 2 declaration", "0s report 2 declaration changed"},
		},
	})
}

// A rejected credential makes the agent ask for a new certificate. Only its own tombstone stops its workloads.
func TestRunStopsWorkOnlyWhenExpunged(t *testing.T) {
	const renews = " certify anew=true rekey=false"
	keepsWorking := []string{"0s apply 1 start", "1s" + renews, "7m31s" + renews, "10m0s apply 1 timer"}
	cutOff := savedGeneration(1)
	cutOff.CutOff = "expunged"
	runScenarios(t, []runScenario{
		{
			name: "permanently revoked", saved: savedGeneration(1), plane: failingWith(errRevoked), runFor: 21 * time.Minute,
			want: slices.Concat(keepsWorking, []string{"15m1s" + renews, "20m0s apply 1 timer"}),
		},
		{
			name: "cut off", saved: savedGeneration(1), plane: failingWith(errExpunged), runFor: 11 * time.Minute,
			want: []string{"0s apply 1 start", "0s apply nothing cut_off", "10m0s apply nothing cut_off"},
		},
		{
			name: "cut off, and started again", saved: cutOff, plane: failingWith(errUnreachable), runFor: time.Minute,
			want: []string{"0s apply nothing cut_off"},
		},
		{
			name: "cut off, and its polls are interrupted", saved: cutOff, runFor: time.Minute,
			plane: func(_ *fakeLink, call string, _ int64) (api.LinkResponse, error) {
				if call == "next" {
					return api.LinkResponse{}, ErrInterrupted
				}
				return api.LinkResponse{}, nil
			},
			want: []string{"0s apply nothing cut_off"},
		},
		{
			name: "tombstone for another node", saved: savedGeneration(1), runFor: 11 * time.Minute,
			plane: failingWith(&api.Problem{Code: api.CodeGone, Type: api.TypeExpunged}),
			want:  keepsWorking,
		},
		{
			name: "410 from a proxy, without a tombstone", saved: savedGeneration(1), runFor: 11 * time.Minute,
			plane: failingWith(api.Problemf(api.CodeGone, "")),
			want:  keepsWorking,
		},
	})
}

// The agent carries out each command once, even if it is sent again, and ignores an unknown one. A retirement deletes its identity
// ("forget") only after everything has been removed. fakeLink.log describes the events.
func TestRunCarriesOutCommands(t *testing.T) {
	runScenarios(t, []runScenario{
		{
			name: "report", saved: savedGeneration(1), plane: serving(newDeclaration(1, ""), api.CommandReportNow), runFor: 9 * time.Minute,
			want: []string{"0s apply 1 start", "0s report 1 start changed", "0s apply 1 asked", "1s report 1 asked changed"},
		},
		{
			name: "report with nothing declared", plane: serving(nil, api.CommandReportNow), runFor: 9 * time.Minute,
			want: []string{"1s report 0 asked ok"},
		},
		{name: "rekey", plane: serving(nil, api.CommandRekey), runFor: time.Minute, want: []string{"1s certify anew=false rekey=true"}},
		{name: "repeated reboot", plane: serving(nil, api.CommandReboot, api.CommandReboot), runFor: time.Minute, want: []string{"0s reboot"}},
		{name: "resent reboot", plane: resending(api.CommandReboot), runFor: 5 * time.Minute, want: []string{"0s reboot"}},
		{
			name: "failing reboot", plane: serving(nil, api.CommandReboot), runFor: time.Minute,
			setUp: func(link *fakeLink) { link.rebootErr = errors.New("masked") },
			want:  []string{"0s reboot", "1s its reboot command failed: masked"},
		},
		{name: "unknown command", plane: serving(nil, "sing"), runFor: time.Minute, want: nil},
		{
			name: "retire", saved: savedGeneration(1), plane: serving(newDeclaration(1, ""), api.CommandRetire),
			want:    []string{"0s apply 1 start", "0s report 1 start changed", "0s apply nothing retire", "1s report 1 retire changed", "1s forget"},
			wantErr: ErrRetired,
		},
		{
			name: "retired, and revoked before reporting", saved: savedGeneration(1).Retired(), plane: failingWith(errRevoked),
			want:    []string{"0s apply nothing retire", "0s forget"},
			wantErr: ErrRetired,
		},
		{
			name: "retired, and something cannot be removed", saved: savedGeneration(1).Retired(),
			setUp: func(link *fakeLink) { link.outcome = resource.OutcomeFailed },
			plane: servingGeneration(1), runFor: 5 * time.Minute,
			want: []string{"0s apply nothing retire", "0s report 1 retire failed"},
		},
	})
}

// After declaration 2 has installed another agent, the running one tries to report, and exits with ErrUpdated. The new agent
// applies a resent declaration only if it differs from what the old one, with a lower Capability, had saved.
func TestRunAcrossAnAgentUpdate(t *testing.T) {
	secondUpdatesAgent := func(link *fakeLink) { link.updated = "2" }
	runScenarios(t, []runScenario{
		{
			name: "exits after its report", setUp: secondUpdatesAgent, plane: servingGeneration(2),
			want:    []string{"0s apply 2 declaration", "0s report 2 declaration changed"},
			wantErr: ErrUpdated,
		},
		{
			name: "exits without polling", saved: savedGeneration(2), setUp: secondUpdatesAgent,
			plane: func(link *fakeLink, call string, _ int64) (api.LinkResponse, error) {
				if call == "next" {
					link.logEvent("waits")
				}
				return api.LinkResponse{}, nil
			},
			want:    []string{"0s apply 2 start", "0s report 2 start changed"},
			wantErr: ErrUpdated,
		},
		{
			name: "exits while disconnected", saved: savedGeneration(2), setUp: secondUpdatesAgent, plane: failingWith(errUnreachable),
			want:    []string{"0s apply 2 start"},
			wantErr: ErrUpdated,
		},
		{
			name: "the same declaration is resent", saved: savedGeneration(1), plane: servingGeneration(1), runFor: 5 * time.Minute,
			setUp: func(link *fakeLink) { link.saved.Capability = 0 },
			want:  []string{"0s apply 1 start", "0s report 1 start changed"},
		},
		{
			name: "the old agent ignored some fields", saved: savedGeneration(1), plane: servingGeneration(1), runFor: 5 * time.Minute,
			setUp: func(link *fakeLink) { link.saved.Capability, link.saved.Digest = 0, "of less" },
			want:  []string{"0s apply 1 start", "0s report 1 start changed", "0s apply 1 declaration", "0s report 1 declaration changed"},
		},
	})
}

// Declaration 5 makes the control plane unreachable. After its two minutes for a confirmation, the agent must return to the
// previous declaration, or to none, and report the revert. fakeLink.log describes the events.
func TestRunRevertsAChangeThatDisconnectsIt(t *testing.T) {
	disconnecting := unreachableUnder("5", serving(newDeclaration(5, "2m")))
	runScenarios(t, []runScenario{
		{
			name: "confirmed", plane: serving(newDeclaration(1, "2m")), runFor: 9 * time.Minute,
			want: []string{"0s apply 1 declaration", "0s report 1 declaration changed"},
		},
		{
			name: "not confirmed", saved: savedGeneration(4), plane: disconnecting, runFor: 9 * time.Minute,
			want: []string{
				"0s apply 4 start", "0s report 4 start changed",
				"0s apply 5 declaration",
				"2m0s apply 4 revert", "2m0s report 5 revert changed",
				"2m20s apply 4 reconnect", "4m0s report 5 reconnect changed",
			},
		},
		{
			name: "the first one is not confirmed", plane: disconnecting, runFor: 3 * time.Minute,
			want: []string{"0s apply 5 declaration", "2m0s apply nothing revert", "2m0s report 5 revert changed", "2m20s apply nothing reconnect"},
		},
	})
}

// The agent starts one minute into the two in which generation 5 must be confirmed. Otherwise it reverts to generation 4.
func TestRunResumesAPendingConfirmation(t *testing.T) {
	pending := func() PersistedState {
		state := stateWith(newDeclaration(5, "2m"))
		state.PendingConfirm.Before = newDeclaration(4, "")
		state.PendingConfirm.Since = Moment{Wall: time.Date(2026, 11, 30, 7, 59, 0, 0, time.UTC), Boot: "b1", Up: startUptime - time.Minute}
		state.PendingConfirm.Applied = true
		return state
	}
	rebooted := func(link *fakeLink) { link.saved.PendingConfirm.Since.Boot = "b0" }
	clockAhead := func(link *fakeLink) { link.now.Wall = link.now.Wall.Add(time.Hour) }
	rebootedLater := func(link *fakeLink) {
		rebooted(link)
		clockAhead(link)
	}
	reachable, unreachable := serving(pending().Declaration), failingWith(errUnreachable)
	busy := failingWith(&api.Problem{Code: api.CodeUnavailable, Type: api.TypeBusy, RetryAfter: 10})
	confirms := []string{"0s apply 5 start", "0s report 5 start changed"}
	revertsAtDeadline := []string{"0s apply 5 start", "1m0s apply 4 revert"}

	scenarios := []runScenario{
		{name: "restarted, reachable", plane: reachable, want: confirms},
		{name: "restarted, unreachable", plane: unreachable, want: revertsAtDeadline},
		{name: "rebooted, unreachable", setUp: rebooted, plane: unreachable, want: revertsAtDeadline},
		{name: "rebooted much later, reachable", setUp: rebootedLater, plane: reachable, want: confirms},
		{name: "rebooted much later, unreachable", setUp: rebootedLater, plane: unreachable, want: []string{"0s apply 5 start", "0s apply 4 revert"}},
		{name: "wall clock change is ignored", setUp: clockAhead, plane: unreachable, want: revertsAtDeadline},
		{
			name: "confirmed by a busy control plane", plane: switchAt(3*time.Minute, busy, reachable),
			want: []string{"0s apply 5 start", "3m0s report 5 start changed"},
		},
		{
			name: "state temporarily unreadable", plane: reachable,
			setUp: func(link *fakeLink) { link.unread, link.readAt = errors.New("read-only"), startUptime+150*time.Second },
			want:  []string{"0s report 0 start failed", "3m0s apply 5 start", "3m0s report 5 start changed"},
		},
		{
			name: "apply never finished", plane: unreachable,
			setUp: func(link *fakeLink) {
				link.saved.PendingConfirm.Applied = false
				link.saved.PendingConfirm.Since.Up = startUptime - 10*time.Minute
			},
			want: []string{"0s apply 4 revert"},
		},
	}
	for i := range scenarios {
		scenarios[i].saved, scenarios[i].runFor = pending(), 9*time.Minute
	}
	runScenarios(t, scenarios)
}

// Whatever the control plane returns, the agent polls no faster than instructed, except
// after receiving something new.
func TestRunLimitsPollRate(t *testing.T) {
	const minInterval = 900 * time.Millisecond // a second, less its jitter
	answering := func(response api.LinkResponse) fakePlane {
		return func(*fakeLink, string, int64) (api.LinkResponse, error) { return response, nil }
	}
	for name, plane := range map[string]fakePlane{
		"the same refused declaration": answering(api.LinkResponse{Declaration: newDeclaration(3, ""), NextSeconds: 30}),
		"the same commands":            answering(api.LinkResponse{Commands: []api.CommandKind{api.CommandReportNow, api.CommandRekey}}),
		"nothing, at once":             answering(api.LinkResponse{NextSeconds: 1}),
		"an error, at once":            failingWith(errUnreachable),
	} {
		t.Run(name, func(t *testing.T) {
			link := newFakeLink(plane)
			link.saved = savedGeneration(7)
			link.stopAfter(30 * time.Minute)
			runAgent(link)
			for i := 1; i < len(link.calls); i++ {
				if interval := link.calls[i] - link.calls[i-1]; interval < minInterval {
					t.Fatalf("the agent polled again after %v, want at least %v", interval, minInterval)
				}
			}
		})
	}
}

func TestAcceptTakesOnlyNewerValidDeclarations(t *testing.T) {
	state := savedGeneration(5)
	newerWith := func(r resource.Resource) *resource.Declaration {
		newer := newDeclaration(6, "")
		newer.Resources = append(newer.Resources, r)
		return newer
	}
	action := newerWith(resource.Resource{Action: &resource.Action{Name: "x", Command: []string{"/bin/true"}}})
	source := newerWith(resource.Resource{File: &resource.File{Path: "/x", Source: "x"}})
	different := newDeclaration(5, "")
	different.Resources[0].File.Content = "other"
	invalid := newDeclaration(6, "")
	invalid.Resources[0].File.Path = "relative"
	withoutKind := &resource.Declaration{Generation: 6, Resources: []resource.Resource{{}}}
	newKind := new(resource.Declaration)
	expect.NoError(t, "Unmarshal", json.Unmarshal([]byte(`{"generation":6,"resources":[{"tenant":{"name":"x"}}]}`), newKind))

	for name, tc := range map[string]struct {
		offered    *resource.Declaration
		wantErr    string // a part of the error
		wantNewest int64
	}{
		"newer":         {offered: newDeclaration(6, ""), wantNewest: 6},
		"repeated":      {offered: newDeclaration(5, ""), wantNewest: 5},
		"of a new kind": {offered: newKind, wantNewest: 6},
		"older":         {offered: newDeclaration(4, ""), wantErr: "already has the newer generation", wantNewest: 5},
		"different":     {offered: different, wantErr: "different declaration with the same generation", wantNewest: 5},
		"no generation": {offered: newDeclaration(0, ""), wantErr: "no generation", wantNewest: 5},
		"an action":     {offered: action, wantErr: "action:x", wantNewest: 5},
		"a source":      {offered: source, wantErr: "file:/x", wantNewest: 5},
		"not valid":     {offered: invalid, wantErr: "file.path", wantNewest: 5},
		"of no kind":    {offered: withoutKind, wantErr: "must have exactly one of", wantNewest: 5},
	} {
		t.Run(name, func(t *testing.T) {
			got, err := state.Accept(*tc.offered, Moment{})
			expectErrorText(t, "Accept", err, tc.wantErr)
			expect.Equal(t, "the newest generation", got.Newest, tc.wantNewest)
		})
	}
}

// Within one boot, the period is measured by the uptime. Across boots, only the wall clock can tell.
func TestPendingConfirmRemaining(t *testing.T) {
	wall := time.Date(2026, 11, 30, 8, 0, 0, 0, time.UTC)
	pending := &PendingConfirm{Within: 2 * time.Minute, Since: Moment{wall, "a", time.Hour}}
	for name, tc := range map[string]struct {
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
		if got := pending.Remaining(tc.now); got != tc.left {
			t.Errorf("%s: Remaining returned %v, want %v", name, got, tc.left)
		}
	}
}

// With repeated power losses and an intermittent control plane, the machine ends up
// with the newest declaration that does not disconnect it, and never reverts a
// confirmed one.
func TestRunSurvivesCrashes(t *testing.T) {
	const generations = 4
	rapid.Check(t, func(t *rapid.T) {
		disconnects := map[string]bool{} // by the name of the declaration
		for i := range generations {
			disconnects[fmt.Sprint(i+1)] = rapid.Bool().Draw(t, fmt.Sprintf("%d cuts off", i+1))
		}
		newest, unreachable := int64(1), false
		link := newFakeLink(func(link *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if unreachable || disconnects[link.inEffect] {
				return api.LinkResponse{}, errUnreachable
			}
			return serving(newDeclaration(newest, "2m"))(link, call, generation)
		})
		link.inEffect = "nothing"

		// The agent runs several times, each time for five minutes or until the power fails.
		for i := range rapid.IntRange(1, 12).Draw(t, "runs") {
			switch rapid.SampledFrom([]string{"new generation", "link flips", "nothing", "nothing"}).Draw(t, "event") {
			case "new generation":
				newest = min(newest+1, generations)
			case "link flips":
				unreachable = !unreachable
			}
			link.effectsLeft = rapid.IntRange(0, 12).Draw(t, "effects")
			if rapid.Bool().Draw(t, "reboot") {
				link.now.Boot, link.now.Up = fmt.Sprint("reboot", i), 0
			}
			link.stopAfter(5 * time.Minute)
			runUntilCrash(link)
		}

		// A last run, without faults, must settle the machine.
		want := acceptableEnds(link.saved, newest, disconnects)
		unreachable, link.effectsLeft = false, unlimited
		link.stopAfter(time.Hour)
		runUntilCrash(link)
		if !slices.Contains(want, link.inEffect) {
			t.Fatalf("declaration %s is in effect, want one of %v; disconnects: %v; events: %q", link.inEffect, want, disconnects, link.log)
		}
		if link.saved.PendingConfirm != nil {
			t.Fatalf("a change still awaits confirmation, want none; disconnects: %v; events: %q", disconnects, link.log)
		}
	})
}

// acceptableEnds returns the names of the declarations on which an agent with the saved state may settle.
func acceptableEnds(saved PersistedState, newest int64, disconnects map[string]bool) []string {
	if name := fmt.Sprint(newest); newest > saved.Newest && !disconnects[name] {
		return []string{name}
	}
	var names []string
	if name := declarationName(saved.Declaration); !disconnects[name] {
		names = append(names, name)
	}
	if saved.PendingConfirm != nil { // its confirmation, if any, was not saved
		names = append(names, declarationName(saved.PendingConfirm.Before))
	}
	return names
}

// runUntilCrash calls Run until it returns or power is lost.
func runUntilCrash(link *fakeLink) {
	defer func() {
		if v := recover(); v != nil && v != errPowerLost {
			panic(v)
		}
	}()
	runAgent(link)
}

// When nothing can be applied, the reason is reported to the control plane.
func TestApplyThatCannotBeRecorded(t *testing.T) {
	link := newFakeLink(servingGeneration(3))
	link.applyErr = errors.New("no space left on device")
	link.stopAfter(time.Minute)
	runUntilStopped(t, link)

	finished := link.sentReport(t).Finished
	if finished.IsZero() {
		t.Error("the report's Finished is zero, want the time of the apply")
	}
	expect.Equal(t, "the report", link.lastReport, &resource.Report{
		Generation: 3, Trigger: triggerDeclaration, Started: finished, Finished: finished, Version: api.Build, Outcome: resource.OutcomeFailed,
		Lines: []resource.Line{{Ref: "declaration", Outcome: resource.OutcomeFailed, Reason: "no space left on device"}},
	})
}
