package planner_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

var (
	oldImage = api.ImageRef{Name: "old", Digest: "sha256:1"}
	newImage = api.ImageRef{Name: "new", Digest: "sha256:2"}
)

// An upgrade is a fleet with a rollout from oldImage to newImage. It stands in for the
// store, which gives and withdraws the orders, and for the agents.
type upgrade struct{ *fleet }

func newUpgrade(t *testing.T, nodes int, fields string) upgrade {
	f := appFleet(t, nodes, "one", fields)
	r := api.Rollout{ID: "upgrade", Kind: api.RolloutReboot, State: api.RolloutProgressing, Image: newImage, StartedAt: f.now, ProgressAt: f.now, Total: nodes}
	for i := range f.nodes {
		n := &f.nodes[i]
		n.Boot = planner.Boot{ID: "boot", Running: oldImage, Assigned: oldImage}
		r.Nodes = append(r.Nodes, api.RolloutNode{ID: n.ID, Title: n.ID, Step: api.RebootPending, Image: newImage})
	}
	f.target.Rollouts = append(slices.Clone(f.target.Rollouts), r)
	return upgrade{f}
}

func (u upgrade) rollout() api.Rollout { return u.target.Rollouts[len(u.target.Rollouts)-1] }

// settle plans and deploys for d, without completing any reboot.
func (u upgrade) settle(d time.Duration) {
	u.t.Helper()
	for range 12 {
		u.advance(d / 12)
		for _, entry := range u.rollout().Nodes {
			u.syncOrder(entry)
		}
	}
}

// syncOrder gives a node the order that its entry wants. The agent gets the permission as soon as it is
// drained and waits for nothing, and at once prepares a reboot, or prepares a patch again.
func (u upgrade) syncOrder(entry api.RolloutNode) {
	n, want := u.node(entry.ID), entry.Order
	o := &n.Boot.Order
	hasRebooted := want.Stage == api.OrderReboot && n.Boot.Completed > entry.Reboots
	if want.Stage == "" || hasRebooted {
		want = api.NodeOrder{}
	}
	isUnstoppable := o.Begun && o.Result == nil
	if o.ID != want.ID && !isUnstoppable {
		if want.Stage.Disrupts() {
			n.Policy = api.PolicyQuiesce
		} else if o.Stage.Disrupts() {
			n.Policy = api.PolicyInService
		}
		*o = planner.Order{ID: want.ID, Stage: want.Stage}
	}
	isDrained := n.State == api.NodeQuiesced && len(n.Claims) == 0
	isFree := o.WaitsFor == "" && o.Result == nil
	o.Begun = o.Begun || o.Stage.Disrupts() && isDrained && isFree
	awaitsAnswer := u.rollout().Patches(entry) && entry.Patch.Sources == ""
	if o.Stage == api.OrderPrepare && !awaitsAnswer && o.Result == nil {
		o.Result = &api.OrderResult{NeedsTurn: true, Sources: entry.Patch.Sources, Updates: entry.Patch.Updates}
	}
}

// skipPreparation marks all nodes as prepared, so that the next plan can begin their turns.
func (u upgrade) skipPreparation() {
	for i := range u.rollout().Nodes {
		entry := &u.rollout().Nodes[i]
		entry.Prepared, entry.Check = true, api.NodeCheck{PassedAt: u.now, BootID: u.node(entry.ID).Boot.ID}
	}
}

// boot returns a node from its reboot.
func (u upgrade) boot(id string, image api.ImageRef) {
	n := u.node(id)
	n.Policy, n.Boot = api.PolicyInService, planner.Boot{ID: n.Boot.ID + "+", Running: image, Completed: n.Boot.Completed + 1}
}

func (u upgrade) expect(state api.RolloutState, steps string) {
	u.t.Helper()
	u.settle(2 * time.Minute)
	var got []string
	for _, entry := range u.rollout().Nodes {
		got = append(got, string(entry.Step))
	}
	if r := u.rollout(); r.State != state || strings.Join(got, " ") != steps {
		u.t.Fatalf("rollout is %s (%s) with %v, want %s with [%s]:\n%s", r.State, r.Reason, got, state, steps, u.lastReport())
	}
}

func (u upgrade) raise(e api.Event) {
	id := u.rollout().ID
	u.operate(e, func(r api.Rollout) bool { return r.ID == id })
}

func TestRebootCanaryThenBudget(t *testing.T) {
	u := newUpgrade(t, 4, eachNode)
	u.budget.MaxUnavailable = "2"
	u.expect(api.RolloutProgressing, "rebooting pending pending pending")
	u.boot("n1", newImage)
	u.advance(time.Second)
	u.advance(time.Second)
	if r := u.rollout(); r.Nodes[0].Step != api.RebootVerifying || r.Nodes[1].Step != api.RebootPending {
		t.Fatalf("the canary was not verified for the minimum time: %+v", r.Nodes)
	}
	u.expect(api.RolloutProgressing, "done rebooting rebooting pending")
	u.boot("n2", newImage)
	u.boot("n3", newImage)
	u.expect(api.RolloutProgressing, "done done done rebooting")
	u.boot("n4", newImage)
	u.expect(api.RolloutCompleted, "done done done done")
}

func TestTurnDoesNotEndWithAFailedProbe(t *testing.T) {
	for failing, want := range map[bool]api.RebootStep{false: api.RebootDone, true: api.RebootVerifying} {
		u := newUpgrade(t, 2, eachNode)
		u.expect(api.RolloutProgressing, "rebooting pending")
		u.boot("n1", newImage)
		for range 8 {
			u.now = u.now.Add(10 * time.Second)
			u.deploy()
			u.node("n1").Seen.Placements[0].Failing = failing
			u.plan()
		}
		if got := u.rollout().Nodes[0].Step; got != want {
			t.Errorf("failing=%v: the node is %s, want %s:\n%s", failing, got, want, u.lastReport())
		}
	}
}

func TestRebootKeepsModuleMinimum(t *testing.T) {
	u := newUpgrade(t, 3, `"place":{"each_node":true,"minimum":2}`)
	u.budget.MaxUnavailable = "3"
	u.expect(api.RolloutProgressing, "rebooting pending pending")
	u.boot("n1", newImage)
	u.expect(api.RolloutProgressing, "done rebooting pending")
}

func TestRebootFailureHalts(t *testing.T) {
	for want, fault := range map[string]func(upgrade){
		"did not return within 20m0s": func(upgrade) {},
		"is still connected from":     func(upgrade) {},
		"and power-cycle it":          func(u upgrade) { u.node("n1").Disconnected = true },
		"returned with image old":     func(u upgrade) { u.boot("n1", oldImage) },
		"without reporting its image": func(u upgrade) { u.boot("n1", api.ImageRef{}) },
		"it is unhealthy: it crashed": func(u upgrade) { u.boot("n1", newImage); u.breakApp("n1") },
		"--deadline sets that limit":  func(u upgrade) { u.boot("n1", newImage); u.breakApp("n1") },
		"could not be applied":        func(u upgrade) { u.boot("n1", newImage); u.node("n1").Boot.ApplyFailed = true },
	} {
		t.Run(want, func(t *testing.T) {
			u := newUpgrade(t, 2, eachNode)
			u.expect(api.RolloutProgressing, "rebooting pending")
			fault(u)
			u.settle(30 * time.Minute)
			u.expect(api.RolloutHalted, "failed pending")
			u.expectReport(want)
			u.expectReport("its next boot uses old again")
		})
	}
}

// Whoever starts a reboot can make it fail, for example with a short deadline.
func TestFailedRebootRestoresTheImageOnlyIfItMay(t *testing.T) {
	for _, keeps := range []bool{false, true} {
		u := newUpgrade(t, 3, eachNode)
		r := &u.target.Rollouts[len(u.target.Rollouts)-1]
		r.Image, r.KeepsImages, r.DeadlineSeconds = api.ImageRef{}, keeps, 1
		for i := range r.Nodes {
			r.Nodes[i].Image, u.node(r.Nodes[i].ID).Boot.Assigned = api.ImageRef{}, newImage
		}
		u.expect(api.RolloutHalted, "failed pending pending")
		if n := u.rollout().Nodes[0]; n.ChangedImage() == keeps || (n.Image == api.ImageRef{}) != keeps {
			t.Errorf("with KeepsImages %v: %+v", keeps, n)
		}
	}
}

func TestRebootResumeAndUndo(t *testing.T) {
	u := newUpgrade(t, 4, eachNode)
	u.budget.MaxUnavailable = "2"
	u.node("n3").Claims = []string{"kubernetes"}
	u.expect(api.RolloutProgressing, "rebooting pending pending pending")
	u.boot("n1", newImage)
	u.expect(api.RolloutProgressing, "done rebooting draining pending")
	u.boot("n2", oldImage)
	u.expect(api.RolloutHalted, "done failed pending pending") // n3's drain is withdrawn
	u.raise(lifecycle.ResumeRollout)
	u.expect(api.RolloutProgressing, "done rebooting draining pending")
	u.raise(lifecycle.PauseRollout)
	u.boot("n2", newImage)
	u.expect(api.RolloutPaused, "done done pending pending")

	u.raise(lifecycle.UndoRollout)
	u.expect(api.RolloutProgressing, "rebooting pending unchanged")
	u.boot("n1", oldImage)
	u.expect(api.RolloutProgressing, "done rebooting unchanged")
	u.boot("n2", oldImage)
	u.expect(api.RolloutCompleted, "done done unchanged")
}

func TestResumeDoesNotRepeatALateReboot(t *testing.T) {
	for _, newRollout := range []func(*testing.T, int, string) upgrade{newReboot, newUpgrade} {
		for _, resumesFirst := range []bool{false, true} {
			u := newRollout(t, 1, eachNode)
			u.expect(api.RolloutProgressing, "rebooting")
			u.settle(30 * time.Minute)
			u.expect(api.RolloutHalted, "failed")
			if resumesFirst {
				u.raise(lifecycle.ResumeRollout)
				u.expect(api.RolloutProgressing, "rebooting")
				u.boot("n1", newImage)
			} else {
				u.boot("n1", newImage)
				u.raise(lifecycle.ResumeRollout)
			}
			u.expect(api.RolloutCompleted, "done")
		}
	}
}

func TestWaitingRebootEndsWithItsDeadline(t *testing.T) {
	u := newUpgrade(t, 1, eachNode)
	u.node("n1").Claims = []string{"kubernetes"}
	u.settle(15 * time.Minute) // the drain does not count
	u.node("n1").Claims, u.node("n1").Boot.Order.WaitsFor = nil, "fwupd"
	u.settle(15 * time.Minute)
	u.expect(api.RolloutProgressing, "draining")
	u.expectReport("node n1 cannot go on with rebooting: it waits for fwupd")

	u.settle(5 * time.Minute)
	u.expect(api.RolloutHalted, "failed")
	u.expectReport("because it waited for fwupd; its order is withdrawn")
	if n := u.node("n1"); n.Boot.Order.ID != "" || n.Policy != api.PolicyInService {
		t.Errorf("the node has the order %+v and the policy %s, want none and in_service", n.Boot.Order, n.Policy)
	}
}

func TestFailedRebootCommandHaltsAtOnce(t *testing.T) {
	u := newReboot(t, 1, eachNode)
	u.expect(api.RolloutProgressing, "rebooting")
	u.node("n1").Boot.Order.Result = &api.OrderResult{Error: "its reboot command failed: masked"}
	u.expect(api.RolloutHalted, "failed")
	u.expectReport("node n1 failed: its reboot command failed: masked")
	u.raise(lifecycle.ResumeRollout)
	u.expect(api.RolloutProgressing, "rebooting")
}

func TestRolloutOfAnEarlierVersionAdoptsItsReboot(t *testing.T) {
	u := newUpgrade(t, 1, eachNode)
	u.expect(api.RolloutProgressing, "rebooting")
	entry := &u.target.Rollouts[len(u.target.Rollouts)-1].Nodes[0]
	entry.Order, entry.Prepared, u.node("n1").Boot.Order.ID = api.NodeOrder{}, false, "reboot_drained"
	u.expect(api.RolloutProgressing, "rebooting")
	if got := u.rollout().Nodes[0].Order.ID; got != "reboot_drained" {
		t.Errorf("the node's order is %q, want the stored one", got)
	}
	u.boot("n1", newImage)
	u.expect(api.RolloutCompleted, "done")
}

func TestRebootDefersDisconnectedNode(t *testing.T) {
	u := newUpgrade(t, 3, eachNode)
	u.node("n1").Disconnected = true
	u.hosts["n2"].dead, u.node("n2").Seen.Age = true, time.Minute // still counts as connected
	u.breakApp("n3")                                              // not the reboot's fault
	u.expect(api.RolloutProgressing, "pending pending rebooting")
	u.node("n2").Disconnected = true
	u.boot("n3", newImage)
	u.expect(api.RolloutCompleted, "pending pending done")
	if got := u.rollout().Deferred; !slices.Equal(got, []string{"n1", "n2"}) {
		t.Errorf("deferred = %v", got)
	}
}

func TestRebootWaitsForBooters(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	both := []string{oldImage.Digest, newImage.Digest}
	u.booters = []planner.Booter{{Name: "b1", Running: true, Staged: both}, {Name: "b2", Running: true, Staged: both[:1]}, {Name: "stopped"}}
	u.expect(api.RolloutProgressing, "pending pending")
	u.expectReport("booter b2 has not staged image new yet")
	u.booters[0].Offline = true
	u.expect(api.RolloutProgressing, "pending pending")
	u.expectReport("booter b1 is offline")
	u.booters[0].Offline = false
	u.booters[1].StagingErrors = map[string]string{"sha256:2": "cannot stage image new (sha256:2): disk full"}
	u.settle(30 * time.Minute)
	u.expect(api.RolloutStalled, "pending pending")
	u.expectReport("booter b2: cannot stage image new (sha256:2): disk full")
	u.booters[1].Staged = both
	u.expect(api.RolloutProgressing, "rebooting pending")

	u.booters[0].Running, u.booters[1].Running = false, false
	u.boot("n1", newImage)
	u.expect(api.RolloutProgressing, "done pending")
	u.expectReport("no booter is running")
	u.booters[0].Running = true
	u.expect(api.RolloutProgressing, "done rebooting")
}

func TestRebootNeedsNoBooterForTheImageOnDisk(t *testing.T) {
	u := newUpgrade(t, 1, eachNode)
	u.booters = []planner.Booter{{Name: "b1"}}
	u.node("n1").Boot.OnDisk = oldImage
	u.expect(api.RolloutProgressing, "pending")
	u.expectReport("no booter is running")
	u.node("n1").Boot.OnDisk = newImage
	u.expect(api.RolloutProgressing, "rebooting")
}

func TestBlockedRebootStalls(t *testing.T) {
	u := newUpgrade(t, 2, `"place":{"each_node":true,"minimum":2}`)
	u.settle(30 * time.Minute)
	u.expect(api.RolloutStalled, "pending pending")
	if want := "node n1 cannot reboot yet: app has 2 available and needs at least 2"; !strings.Contains(u.rollout().Reason, want) {
		t.Errorf("reason = %q, want %q", u.rollout().Reason, want)
	}
	want := []api.Impact{{Module: "app", Total: 2, Effect: &api.Effect{Stops: []string{"n2"}, Interrupted: 1, Available: 1, Minimum: 2}}}
	if got := planner.RebootImpacts(u.input(), []string{"n2"}); !reflect.DeepEqual(got, want) {
		t.Errorf("impacts of rebooting one node = %v, want %v", got, want)
	}
	want[0].Effect = &api.Effect{Stops: []string{"n1", "n2"}, Interrupted: 2, Minimum: 2}
	if got := planner.ForcedRolloutImpacts(u.input(), u.rollout()); !reflect.DeepEqual(got, want) {
		t.Errorf("impacts of forcing the rollout = %v, want %v", got, want)
	}
}

func TestForcedRebootIgnoresBudgetAndFailures(t *testing.T) {
	u := newUpgrade(t, 4, `"place":{"each_node":true,"minimum":3}`)
	u.expect(api.RolloutProgressing, "rebooting pending pending pending")
	u.boot("n1", oldImage)
	u.expect(api.RolloutHalted, "failed pending pending pending")
	u.raise(lifecycle.ResumeRollout)
	u.target.Rollouts[len(u.target.Rollouts)-1].Forced = true
	u.expect(api.RolloutProgressing, "failed rebooting rebooting rebooting")
	u.boot("n2", oldImage)
	u.boot("n3", newImage)
	u.expect(api.RolloutProgressing, "failed failed done rebooting")
	u.boot("n4", newImage)
	u.expect(api.RolloutCompleted, "failed failed done done")
}

func TestRebootKeepsSpread(t *testing.T) {
	u := newUpgrade(t, 5, `"place":{"replicas":3,"spread":"rack"}`) // n5 is alone in its rack
	u.expectVersions("1-1-1")
	for _, id := range []string{"n1", "n2", "n3", "n4", "n5"} {
		if u.settle(2 * time.Minute); id == "n5" {
			u.expectVersions("1-1--")
			u.expectReport("during its reboot: a move would weaken its spread over rack")
		}
		u.settle(2 * time.Minute)
		u.boot(id, newImage)
	}
	u.expect(api.RolloutCompleted, "done done done done done")
	u.expectVersions("1-1-1")
}

func (u upgrade) openWindow() {
	u.window = api.WindowStatus{OpenedAt: u.now, OpensAt: u.now.Add(24 * time.Hour)}
}

func TestWindowGatesOnlyTheStartOfATurn(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.window = api.WindowStatus{Closed: true, OpenedAt: u.now.Add(-14 * time.Hour), OpensAt: u.now.Add(10 * time.Hour)}
	u.settle(9 * time.Hour)
	u.expect(api.RolloutProgressing, "pending pending")
	if _, report := planner.Plan(u.input()); !report.RetryAt.Equal(u.window.OpensAt) {
		t.Errorf("the next plan is at %v, want it when the window opens", report.RetryAt)
	}
	if reason := u.rollout().Reason; !strings.Contains(reason, "window is closed until") {
		t.Errorf("the waiting rollout has the reason %q", reason)
	}
	u.expectReport("muster rollout resume upgrade --ignore-windows")
	u.openWindow()
	u.expect(api.RolloutProgressing, "rebooting pending")
	if reason := u.rollout().Reason; reason != "" {
		t.Errorf("the running rollout has the reason %q", reason)
	}
	u.window.Closed = true
	u.boot("n1", newImage)
	u.settle(9 * time.Hour)
	u.expect(api.RolloutProgressing, "done pending")

	u.raise(lifecycle.UndoRollout)
	u.expect(api.RolloutProgressing, "rebooting")
}

func TestWaitingDrainIsWithdrawnWhenTheWindowCloses(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.openWindow()
	u.window.ClosesAt = u.now.Add(time.Minute)
	u.node("n1").Claims = []string{"kubernetes"}
	u.expect(api.RolloutProgressing, "draining pending")
	if _, report := planner.Plan(u.input()); report.RetryAt.IsZero() || report.RetryAt.After(u.window.ClosesAt) {
		t.Errorf("the next plan is at %v, want it when the window closes", report.RetryAt)
	}
	u.window.Closed = true
	u.expect(api.RolloutStalled, "pending pending")
	u.node("n1").Claims = nil
	u.expect(api.RolloutStalled, "pending pending")
	u.openWindow()
	u.expect(api.RolloutProgressing, "rebooting pending")
}

func TestForcedDrainDoesNotOpenTheWindow(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.window = api.WindowStatus{Closed: true, OpenedAt: u.now.Add(-14 * time.Hour), OpensAt: u.now.Add(10 * time.Hour)}
	n := u.node("n1")
	n.Policy, n.Forced = api.PolicyQuiesce, true
	u.expect(api.RolloutProgressing, "pending pending")
	u.openWindow()
	u.expect(api.RolloutProgressing, "rebooting pending")
}

func TestRepairNeedsNoWindow(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.openWindow()
	u.expect(api.RolloutProgressing, "rebooting pending")
	u.window.Closed = true
	u.boot("n1", oldImage)
	u.expect(api.RolloutHalted, "failed pending")
	u.raise(lifecycle.ResumeRollout)
	u.expect(api.RolloutProgressing, "rebooting pending")
	u.boot("n1", newImage)
	u.expect(api.RolloutProgressing, "done pending")
}

func TestPausedTurnWaitsForNextWindow(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.openWindow()
	u.node("n1").Claims = []string{"kubernetes"}
	u.expect(api.RolloutProgressing, "draining pending")
	u.raise(lifecycle.PauseRollout)
	u.expect(api.RolloutPaused, "pending pending")
	u.window.Closed = true
	u.raise(lifecycle.ResumeRollout)
	u.expect(api.RolloutProgressing, "pending pending")
}

func TestRolloutStallsWhenAWindowPassesUnused(t *testing.T) {
	u := newUpgrade(t, 2, `"place":{"each_node":true,"minimum":2}`)
	u.window = api.WindowStatus{Closed: true, OpenedAt: u.now.Add(-time.Hour), OpensAt: u.now.Add(10 * time.Hour)}
	u.settle(9 * time.Hour)
	u.openWindow()
	u.expect(api.RolloutProgressing, "pending pending")
	u.window.Closed = true
	u.expect(api.RolloutStalled, "pending pending")
}

// newReboot returns a fleet with a rollout that changes no image.
func newReboot(t *testing.T, nodes int, fields string) upgrade {
	u := newUpgrade(t, nodes, fields)
	r := &u.target.Rollouts[len(u.target.Rollouts)-1]
	r.Image = api.ImageRef{}
	for i := range r.Nodes {
		r.Nodes[i].Image = api.ImageRef{}
	}
	return u
}

func TestRestartTakesThePlaceOfAnAwaitedReboot(t *testing.T) {
	u := newReboot(t, 3, eachNode)
	u.node("n3").Boot.RestartedAt = u.now.Add(-time.Second) // before the request
	u.expect(api.RolloutProgressing, "rebooting pending pending")
	u.node("n1").Boot.RestartedAt = u.now // its reboot was stuck
	u.node("n2").Boot.RestartedAt = u.now
	u.boot("n1", oldImage)
	u.expect(api.RolloutProgressing, "done skipped rebooting")
}

func TestNodeRestartedDuringItsDrainKeepsTheBudget(t *testing.T) {
	for _, returns := range []bool{true, false} {
		u := newReboot(t, 2, eachNode)
		u.node("n1").Claims = []string{"kubernetes"}
		u.expect(api.RolloutProgressing, "draining pending")
		u.node("n1").Boot.RestartedAt = u.now
		u.expect(api.RolloutProgressing, "rebooting pending")
		if returns {
			u.node("n1").Boot.ID = "another"
			u.expect(api.RolloutProgressing, "skipped rebooting")
			continue
		}
		u.settle(30 * time.Minute)
		u.expect(api.RolloutHalted, "failed pending")
	}
}

// A node is down for its reboot even if the blueprint does not have it as drained, and whatever its
// policy has become since.
func TestRebootingNodeKeepsTheBudgetWhenItsRemovalIsRequested(t *testing.T) {
	u := newReboot(t, 2, eachNode)
	u.budget.MaxUnavailable = "1"
	n1 := u.node("n1")
	n1.Claims = []string{"kubernetes"}
	u.expect(api.RolloutProgressing, "draining pending")
	n1.Boot.RestartedAt = u.now // an operator restarts it before it is drained
	u.expect(api.RolloutProgressing, "rebooting pending")

	n1.Policy, n1.Boot.Order = api.PolicyGracefulRemove, planner.Order{ID: "begun", Stage: api.OrderReboot, Begun: true}
	u.node("n2").Policy = api.PolicyQuiesce
	u.plan()
	u.wantReport("node n2 is not drained yet: the disruption budget allows 1 unavailable node, and is in use by n1")
}

func TestWithdrawnTurnExcusesNothingLater(t *testing.T) {
	u := newUpgrade(t, 2, eachNode)
	u.node("n1").Claims, u.node("n1").Boot.ApplyFailed = []string{"kubernetes"}, true
	u.expect(api.RolloutProgressing, "draining pending")
	u.raise(lifecycle.PauseRollout)
	u.expect(api.RolloutPaused, "pending pending")
	u.node("n1").Claims, u.node("n1").Boot.ApplyFailed = nil, false
	u.raise(lifecycle.ResumeRollout)
	u.expect(api.RolloutProgressing, "rebooting pending")
	u.boot("n1", newImage)
	u.node("n1").Boot.ApplyFailed = true
	u.settle(30 * time.Minute)
	u.expect(api.RolloutHalted, "failed pending")
}

func TestDeferredRebootDoesNotHappenLongAfterwards(t *testing.T) {
	u := newReboot(t, 1, eachNode)
	u.node("n1").Disconnected = true
	u.expect(api.RolloutProgressing, "pending")
	u.settle(30 * time.Minute)
	u.node("n1").Disconnected = false
	u.expect(api.RolloutCompleted, "pending")
}

func TestTurnWaitsForOtherWork(t *testing.T) {
	u := newReboot(t, 1, eachNode)
	u.node("n1").Boot.OtherWork = "disk X1 is being erased"
	u.expect(api.RolloutProgressing, "pending")
	u.expectReport("cannot reboot yet: disk X1 is being erased")
	u.node("n1").Boot.OtherWork = ""
	u.expect(api.RolloutProgressing, "rebooting")
}
