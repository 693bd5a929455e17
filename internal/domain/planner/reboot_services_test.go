package planner_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

func servicesBefore() api.Services {
	return api.Services{
		Running:   []api.RunningService{{Name: "api.service"}, {Name: "app.service", For: "app.service"}, {Name: "db@1.service"}},
		Starting:  []string{"endless.service"},
		Failed:    []string{"broken.service"},
		Installed: []string{"api.service", "app.service", "db@.service"},
		Declared:  []string{"app.service"},
	}
}

func stopService(s *api.Services, name string) {
	s.Running = slices.DeleteFunc(s.Running, func(r api.RunningService) bool { return r.Name == name })
}

func failAPI(s *api.Services) {
	stopService(s, "api.service")
	s.Failed = []string{"api.service"}
}

// reportServices gives n1 its services from before the turn, and those that it has after change.
func (u upgrade) reportServices(change func(*api.Services)) {
	boot := &u.node("n1").Boot
	now := servicesBefore()
	now.BootID = boot.ID
	change(&now)
	boot.Services = planner.Services{Reported: true, Before: new(servicesBefore()), Now: &now}
}

// newReturnedCanary returns an upgrade whose first node has just returned from its reboot.
func newReturnedCanary(t *testing.T, change func(*api.Services)) upgrade {
	u := newUpgrade(t, 2, eachNode)
	u.expect(api.RolloutProgressing, "rebooting pending")
	u.boot("n1", newImage)
	u.reportServices(change)
	return u
}

func (u upgrade) acceptDifference() {
	u.raise(lifecycle.ResumeRollout)
	r := &u.target.Rollouts[len(u.target.Rollouts)-1]
	r.Nodes = slices.Clone(r.Nodes)
	r.Nodes[0] = r.Nodes[0].AcceptingDifference()
}

func TestTurnHaltsIfServicesDiffer(t *testing.T) {
	for want, change := range map[string]func(*api.Services){
		"api.service has failed":            failAPI,
		"srv.mount has failed":              func(s *api.Services) { s.Failed = append(s.Failed, "srv.mount") },
		"app.service is no longer running":  func(s *api.Services) { stopService(s, "app.service") },
		"db@1.service is no longer running": func(s *api.Services) { stopService(s, "db@1.service") },
	} {
		t.Run(want, func(t *testing.T) {
			u := newReturnedCanary(t, change)
			u.expect(api.RolloutHalted, "failed pending")
			r := u.rollout()
			command := "muster rollout resume upgrade --confirm " + r.Nodes[0].DifferenceCode()
			if !strings.Contains(r.Reason, want) || !strings.Contains(r.Reason, command) {
				t.Errorf("reason = %q", r.Reason)
			}
			u.raise(lifecycle.ResumeRollout)
			u.expect(api.RolloutHalted, "failed pending")
			u.acceptDifference()
			u.expect(api.RolloutProgressing, "done rebooting")
		})
	}
}

func TestTurnExcusesServices(t *testing.T) {
	for name, change := range map[string]func(*api.Services){
		"failed before": func(*api.Services) {},
		"removed":       func(s *api.Services) { stopService(s, "api.service"); s.Installed = s.Installed[1:] },
		"moved": func(s *api.Services) {
			stopService(s, "app.service")
			s.Declared, s.Failed = nil, []string{"app.service"}
		},
	} {
		t.Run(name, func(t *testing.T) { newReturnedCanary(t, change).expect(api.RolloutProgressing, "done rebooting") })
	}
}

func TestTurnWaitsForServicesUntilItsDeadline(t *testing.T) {
	for want, change := range map[string]func(*api.Services){
		"api.service is still starting": func(s *api.Services) { stopService(s, "api.service"); s.Starting = []string{"api.service"} },
		"job.service is still starting": func(s *api.Services) { s.Starting = append(s.Starting, "job.service") },
		"has not reported its services": func(s *api.Services) { s.BootID = "boot" },
		"services are unknown: timeout": func(s *api.Services) { *s = api.Services{BootID: s.BootID, Unchecked: "timeout"} },
	} {
		t.Run(want, func(t *testing.T) {
			u := newReturnedCanary(t, change)
			u.expect(api.RolloutProgressing, "verifying pending")
			u.settle(30 * time.Minute)
			u.expect(api.RolloutHalted, "failed pending")
			u.expectReport(want)
		})
	}
}

// Every probe finds the service running.
func TestTurnFailsIfAServiceKeepsRestarting(t *testing.T) {
	u := newReturnedCanary(t, func(*api.Services) {})
	for start := range int64(150) {
		u.reportServices(func(s *api.Services) { s.Running[0].StartedAt = start })
		u.advance(9 * time.Second)
	}
	if r := u.rollout(); r.State != api.RolloutHalted || !strings.Contains(r.Reason, "api.service has restarted") {
		t.Errorf("rollout is %s: %s", r.State, r.Reason)
	}
}

func TestResumeChecksServicesWithoutAnotherReboot(t *testing.T) {
	u := newReturnedCanary(t, failAPI)
	u.expect(api.RolloutHalted, "failed pending")
	u.reportServices(func(*api.Services) {})
	u.raise(lifecycle.ResumeRollout)
	u.expect(api.RolloutProgressing, "done rebooting")
}

func TestAcceptingADifferenceCoversNothingElse(t *testing.T) {
	u := newReturnedCanary(t, failAPI)
	boot := &u.node("n1").Boot
	boot.ApplyFailed, boot.FailedResources = true, []resource.Ref{"service:api.service"}
	u.expect(api.RolloutHalted, "failed pending")
	u.acceptDifference()
	u.reportServices(func(s *api.Services) { failAPI(s); stopService(s, "db@1.service") })
	u.expect(api.RolloutHalted, "failed pending")
	if got := u.rollout().Nodes[0].Difference; !slices.Equal(got, []string{"db@1.service"}) {
		t.Errorf("the difference is %v", got)
	}
	u.acceptDifference()
	u.expect(api.RolloutProgressing, "done rebooting")
}

func TestTurnStopsOnlyWhatWasGivenUp(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.target.Rollouts[len(u.target.Rollouts)-1].Nodes[0].GivenUp = []string{"shown.service"}
	u.node("n1").Boot.Services.Losses = []string{"container:late", "shown.service"}
	u.expect(api.RolloutHalted, "pending pending")
	u.expectReport("a reboot would stop container:late for good")
	u.acceptDifference()
	u.expect(api.RolloutProgressing, "rebooting pending")
}

func TestRecurringPatchLeavesANodeAloneUnlessItDeclinesTheReboot(t *testing.T) {
	for noReboot, want := range map[bool]string{false: "skipped installing", true: "installing pending"} {
		p := newPatching(t, 2, eachNode)
		r := &p.target.Rollouts[len(p.target.Rollouts)-1]
		r.Recurring, r.Patch = true, &api.Patch{NoReboot: noReboot}
		p.expect(api.RolloutProgressing, "preparing preparing")
		p.node("n1").Boot.Services.Losses = []string{"manual.service"}
		p.answer(api.OrderPrepare, hasUpdates, "n1", "n2")
		p.expect(api.RolloutProgressing, want)
		isAdvice := func(l api.PlanLine) bool {
			return l.Attention != "" && strings.Contains(l.Text, "stop manual.service for good")
		}
		if slices.ContainsFunc(p.report.Notes, isAdvice) == noReboot {
			t.Errorf("with NoReboot %v, the notes are %v", noReboot, p.report.Notes)
		}
	}
}

func TestForcedTurnStopsOnlyWhatWasGivenUp(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.target.Rollouts[len(u.target.Rollouts)-1].Forced = true
	u.node("n1").Boot.Services.Losses = []string{"vm:foreign"}
	u.expect(api.RolloutHalted, "pending pending")
	u.expectReport("a reboot would stop vm:foreign for good")
}

func TestHaltForLossesWithdrawsTheTurnsOfTheSamePlan(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.target.Rollouts[len(u.target.Rollouts)-1].Forced = true // there is no canary
	u.node("n2").Boot.Services.Losses = []string{"vm:foreign"}
	u.skipPreparation()
	u.plan()
	if r := u.rollout(); r.State != api.RolloutHalted || r.Nodes[0].Step != api.RebootPending {
		t.Errorf("rollout is %s with %+v", r.State, r.Nodes)
	}
}

func TestTurnWithoutAReportOfServicesSaysSo(t *testing.T) {
	u := newUpgrade(t, 1, eachNode)
	u.expect(api.RolloutProgressing, "rebooting")
	u.boot("n1", newImage)
	u.expect(api.RolloutCompleted, "done")
	if reason := u.rollout().Nodes[0].Reason; !strings.Contains(reason, "its services are unchecked") {
		t.Errorf("reason = %q", reason)
	}
}

func TestHaltNamesTheFailedRequirement(t *testing.T) {
	u := newReturnedCanary(t, func(s *api.Services) {
		stopService(s, "app.service")
		s.Blocked = map[string]string{"app.service": "license.service"}
	})
	u.expect(api.RolloutHalted, "failed pending")
	r := u.rollout()
	if want := "app.service is no longer running because license.service has failed"; !strings.Contains(r.Reason, want) {
		t.Errorf("got the reason %q, want one with %q", r.Reason, want)
	}
	if got, want := r.Nodes[0].FailedUnits, []string{"license.service"}; !slices.Equal(got, want) {
		t.Errorf("got the failed units %v, want %v", got, want)
	}
}
