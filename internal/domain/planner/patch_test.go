package planner_test

import (
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// A patching is a fleet with a patch rollout.
type patching struct{ upgrade }

func newPatching(t *testing.T, nodes int, fields string) patching {
	u := newUpgrade(t, nodes, fields)
	r := &u.target.Rollouts[len(u.target.Rollouts)-1]
	r.Image, r.Patch = api.ImageRef{}, &api.Patch{}
	for i := range r.Nodes {
		r.Nodes[i].Image = api.ImageRef{}
	}
	return patching{u}
}

// answer gives the result to the orders of some nodes.
func (p patching) answer(stage api.OrderStage, result api.OrderResult, nodes ...string) {
	p.t.Helper()
	if result.Sources == "" {
		result.Sources = "debian"
	}
	for _, entry := range p.rollout().Nodes {
		if slices.Contains(nodes, entry.ID) {
			if o := p.node(entry.ID).Boot.Order; o.Stage != stage || o.Begun != stage.Disrupts() {
				p.t.Fatalf("%s is not carrying out the order to %s: %+v", entry.ID, stage, entry)
			}
			p.node(entry.ID).Boot.Order.Result = &result
		}
	}
}

var hasUpdates = api.OrderResult{NeedsTurn: true, Updates: 1}

func TestPatchCanaryBudgetAndReboot(t *testing.T) {
	p := newPatching(t, 5, eachNode)
	p.budget.MaxUnavailable = "2"
	p.expect(api.RolloutProgressing, "preparing preparing preparing preparing preparing")
	p.answer(api.OrderPrepare, hasUpdates, "n1", "n2", "n3", "n4")
	p.expect(api.RolloutProgressing, "pending pending pending pending preparing")
	p.answer(api.OrderPrepare, api.OrderResult{}, "n5")
	p.expect(api.RolloutProgressing, "installing pending pending pending unchanged")
	p.answer(api.OrderInstall, api.OrderResult{Reboot: "new kernel"}, "n1")
	p.expect(api.RolloutProgressing, "rebooting pending pending pending unchanged")
	p.boot("n1", oldImage)
	p.expect(api.RolloutProgressing, "verifying pending pending pending unchanged")
	p.answer(api.OrderVerify, api.OrderResult{}, "n1")
	p.expect(api.RolloutProgressing, "done installing installing pending unchanged")
	p.answer(api.OrderInstall, api.OrderResult{}, "n2", "n3")
	p.expect(api.RolloutProgressing, "done done done installing unchanged")
	p.answer(api.OrderInstall, api.OrderResult{}, "n4")
	p.expect(api.RolloutCompleted, "done done done done unchanged")
}

func TestPatchDeclinesReboot(t *testing.T) {
	p := newPatching(t, 2, eachNode)
	p.target.Rollouts[len(p.target.Rollouts)-1].Patch = &api.Patch{NoReboot: true}
	p.settle(time.Minute)
	p.answer(api.OrderPrepare, hasUpdates, "n1", "n2")
	p.settle(time.Minute)
	p.answer(api.OrderInstall, api.OrderResult{Reboot: "new kernel"}, "n1")
	p.expect(api.RolloutProgressing, "done installing")
	if got := p.rollout().Nodes[0].Patch; got.Reboot != "" || got.DeclinedReboot != "new kernel" {
		t.Errorf("%+v", got)
	}
}

func TestPatchHasACanaryForEachSource(t *testing.T) {
	p := newPatching(t, 4, eachNode)
	p.budget.MaxUnavailable = "3"
	p.settle(time.Minute)
	p.answer(api.OrderPrepare, hasUpdates, "n1", "n4")
	p.answer(api.OrderPrepare, api.OrderResult{NeedsTurn: true, Sources: "rocky"}, "n2", "n3")
	p.settle(time.Minute)
	p.answer(api.OrderInstall, api.OrderResult{}, "n1")
	p.expect(api.RolloutProgressing, "done installing pending installing")
}

func TestPatchFailuresHaltAndResume(t *testing.T) {
	p := newPatching(t, 2, eachNode)
	p.settle(time.Minute)
	p.answer(api.OrderPrepare, hasUpdates, "n1")
	p.answer(api.OrderPrepare, api.OrderResult{Error: "a hold"}, "n2")
	p.expect(api.RolloutHalted, "pending failed")
	p.expectReport("node n2 failed: a hold")
	if p.rollout().Nodes[1].Repair {
		t.Error("an undisturbed node would take its turn outside the maintenance windows")
	}
	p.raise(lifecycle.ResumeRollout)
	p.expect(api.RolloutProgressing, "pending preparing")
	p.answer(api.OrderPrepare, hasUpdates, "n2")
	p.expect(api.RolloutProgressing, "installing pending")

	for want, fault := range map[string]func(){
		"a disk is full":                      func() { p.answer(api.OrderInstall, api.OrderResult{Error: "a disk is full"}, "n1") },
		"may still be installing its updates": func() { p.settle(30 * time.Minute) },
	} {
		fault()
		p.expect(api.RolloutHalted, "failed pending")
		if p.expectReport(want); p.node("n1").State != api.NodeQuiesced {
			t.Fatal("a node with a failed installation returned to service")
		}
		p.raise(lifecycle.ResumeRollout)
		p.expect(api.RolloutProgressing, "installing pending")
	}

	// A node that its updates broke has nothing left to install, and must not pass for that.
	p.answer(api.OrderInstall, api.OrderResult{}, "n1")
	p.breakApp("n1")
	p.settle(30 * time.Minute)
	p.expect(api.RolloutHalted, "failed pending")
	p.raise(lifecycle.ResumeRollout)
	p.expect(api.RolloutProgressing, "installing pending")
}

func TestPatchUpdatesNodesThatAlreadyRunItsImage(t *testing.T) {
	p := patching{newUpgrade(t, 2, eachNode)}
	p.target.Rollouts[len(p.target.Rollouts)-1].Patch = &api.Patch{}
	p.node("n1").Boot.Running, p.node("n1").Boot.Assigned = newImage, newImage
	p.expect(api.RolloutProgressing, "preparing pending")
}

func TestPatchLeavesOutWhatItCannotPatch(t *testing.T) {
	p := newPatching(t, 4, eachNode)
	p.node("n1").Boot.Assigned = newImage
	p.node("n4").Disconnected = true
	p.expect(api.RolloutProgressing, "skipped preparing preparing pending")
	p.answer(api.OrderPrepare, api.OrderResult{Error: "no apt", Unsupported: true}, "n2")
	p.answer(api.OrderPrepare, hasUpdates, "n3")
	p.expect(api.RolloutProgressing, "skipped skipped installing pending")
	p.node("n4").Disconnected = false
	p.expect(api.RolloutProgressing, "skipped skipped installing preparing")
}
