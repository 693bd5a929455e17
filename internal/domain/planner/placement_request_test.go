package planner_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// tryRequest records a request for the named placement.
func (f *fleet) tryRequest(name string, what api.PlacementRequest) error {
	id := ""
	for _, n := range f.target.Nodes {
		for _, p := range n.Placements {
			if p.Name == name && !p.HasEnded() && !p.IsIncoming() {
				id = p.ID
			}
		}
	}
	r, err := blueprint.RecordRequest(f.target, id, what)
	if err == nil {
		f.target = r.Blueprint
	}
	return err
}

func (f *guestFleet) request(name string, what api.PlacementRequest) {
	f.t.Helper()
	if err := f.tryRequest(name, what); err != nil {
		f.t.Fatalf("%v", err)
	}
	f.settle()
}

// wantNothingPending fails if the plan waits for anything, even after every deadline.
func (f *guestFleet) wantNothingPending() {
	f.t.Helper()
	f.now = f.now.Add(time.Hour)
	if f.settle(); len(f.report.Waits)+len(f.report.Refused) > 0 || f.target.Rollouts[0].State != api.RolloutCompleted {
		f.t.Fatalf("the rollout is %s\n%s", f.target.Rollouts[0].State, f.lastReport())
	}
}

func TestStoppedGuestStaysStopped(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	running := f.target
	f.request("vm-1", api.RequestStop)
	for _, step := range []func(){
		func() {},
		func() { f.node("n1").Policy = api.PolicyQuiesce },
		func() {
			if f.node("n1").State != api.NodeQuiesced {
				t.Errorf("the drain has not finished:\n%s", f.lastReport())
			}
			f.node("n1").Policy = api.PolicyInService
		},
		func() { f.want(guestModule(2, 1, localDisk, "4096", "2048")) },
		func() {
			b, _ := blueprint.Restore(running, f.target, "restored", f.now, "test", nil)
			f.target = &b
		},
	} {
		step()
		f.settle()
		f.wantNothingPending()
		f.wantRunning()
		h, p := planner.Health(f.input()), f.on("vm", "n1")
		if s := h.Modules["vm"]; h.Placements[p.ID].Health != api.HealthStopped || s.Desired != 0 {
			t.Fatalf("health = %+v", h)
		}
	}
	f.request("vm-1", api.RequestStart)
	f.wantRunning("n1")
	if boots, memory := f.network.Boots(f.target.Guests[0].ID), f.declaredGuest("n1").MemoryMiB; boots != 2 || memory != 2048 {
		t.Errorf("it has booted %d times, and has %d MiB", boots, memory)
	}
}

func TestStopIsRepeatedAfterDatabaseRestore(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	backup := f.target
	f.request("vm-1", api.RequestStop)
	f.target, f.cleaned = backup, map[string]bool{}
	f.node("n1").Held, f.lost = true, map[string]blueprint.LostState{"n1": {}}
	f.request("vm-1", api.RequestStop)
	if p := f.on("vm", "n1"); !p.IsSuspended() || p.StopConfirmed() {
		t.Fatalf("the stop must be declared, and not confirmed yet: %+v\n%s", p, f.lastReport())
	}
	f.node("n1").Held, f.lost = false, nil
	f.settle()
	f.wantRunning()
	if boots := f.network.Boots(f.target.Guests[0].ID); boots != 1 {
		t.Errorf("it has booted %d times", boots)
	}
}

func TestStoppedGuestLeavesTheBudgetToOthers(t *testing.T) {
	f := newGuestFleet(t, 3)
	f.want(guestModule(1, 3, localDisk))
	f.settle()
	f.request("vm-1", api.RequestStop)
	f.want(guestModule(2, 3, localDisk, "4096", "2048"))
	f.settle()
	f.wantNothingPending()
	if s := planner.Health(f.input()).Modules["vm"]; s.Desired != 2 || s.Updated != 2 || s.Minimum != 1 || f.on("vm", "n1").Version != 2 {
		t.Errorf("status = %+v", s)
	}

	f.want(guestModule(3, 3, localDisk, "4096", "2048", `"replicas":3`, `"replicas":3,"minimum":2`))
	f.settle()
	f.request("vm-2", api.RequestStop)
	f.wantReport("cannot be stopped yet: vm has 2 available and needs at least 2")
	f.request("vm-3", api.RequestRestart)
	f.wantReport("cannot be restarted yet: vm has 2 available and needs at least 2")
	f.request("vm-2", api.RequestStart)
	f.request("vm-1", api.RequestStart)
	f.wantNothingPending()
	d, _ := blueprint.NewRenderer(f.target).Declaration("n3")
	if p := f.on("vm", "n3"); p.RestartRequested || d.Workloads[0].Restart != p.Since {
		t.Errorf("%+v has the workload %+v", p, d.Workloads)
	}
}

// Its stop must not count as the budget's consent to a drain.
func TestDrainOfStoppedGuestNeedsTheBudget(t *testing.T) {
	f := startGuest(t, 3, localDisk)
	f.budget.MaxUnavailable = "1"
	f.request("vm-1", api.RequestStop)
	f.node("n2").Policy = api.PolicyQuiesce
	f.settle()
	f.node("n1").Policy = api.PolicyQuiesce
	f.settle()
	f.wantReport("node n1 is not drained yet: the disruption budget allows 1 unavailable node")
}

func TestRemovalOfStoppedGuestsNode(t *testing.T) {
	for _, disk := range []string{localDisk, cephDisk} {
		f := startGuest(t, 2, disk)
		f.request("vm-1", api.RequestStop)
		f.node("n1").Policy = api.PolicyGracefulRemove
		f.settle()
		if f.wantRunning(); disk == localDisk {
			f.wantReport("start it with muster module start vm-1")
		} else if f.wantNothingPending(); f.node("n1").State != api.NodeDecommissioned {
			t.Errorf("n1 is %s", f.node("n1").State)
		}
		f.request("vm-1", api.RequestStart)
		f.wantRunning("n2")
	}
}

func TestRequestsFollowAMigration(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.node("n1").Policy = api.PolicyQuiesce
	f.request("vm-1", api.RequestRestart)
	if f.wantRunning("n2"); f.on("vm", "n2").RestartedIn == 0 {
		t.Error("the restart was lost")
	}
	f.node("n1").Policy = api.PolicyInService
	f.settle()
	f.request("vm-1", api.RequestMove)
	f.wantRunning("n1")
	f.node("n1").Policy = api.PolicyQuiesce
	f.runUntil("it is being copied", func() bool { return f.migration().State == api.MigrationCopying })
	f.request("vm-1", api.RequestStop)
	f.wantNothingPending()
	f.wantRunning()
}

// Without a minimum, only the batch keeps a module from restarting everywhere at once.
func TestModuleRestartsInBatches(t *testing.T) {
	for _, place := range []string{`{"each_node":true}`, `{"replicas":3}`, `{"replicas":3,"minimum":0}`} {
		f := threeNodeFleet(t, `{"module":"app","version":1,"place":`+place+`,"resources":[{"service":{"name":"app"}}]}`)
		restart, err := blueprint.RecordModuleRestart(f.target, "app", false)
		if err != nil {
			t.Fatal(err)
		}
		f.target = restart.Blueprint
		restarted := func() (count int) {
			for _, n := range f.target.Nodes {
				for _, p := range n.Placements {
					if p.RestartedIn > 0 {
						count++
					}
				}
			}
			return count
		}
		for range 3 { // no agent applies anything
			f.plan()
		}
		if got := restarted(); got != 1 {
			t.Errorf("%s: %d placements restart at once, want 1\n%s", place, got, f.lastReport())
		}
		f.converge()
		if got := restarted(); got != 3 {
			t.Errorf("%s: %d placements have restarted, want 3\n%s", place, got, f.lastReport())
		}
	}
}

// A module that allows two replicas on a node finds the most room on the node that a replica leaves.
func TestRequestedMoveLeavesTheNode(t *testing.T) {
	const twoPerNode = `{"module":"app","version":1,"place":{"replicas":2},"resources":[{"service":{"name":"{{ placement.name }}"}}]}`
	f := newFleet(t)
	f.add("n1", 0, "")
	f.add("n2", 0, "")
	f.converge()
	f.want(twoPerNode)
	f.converge()
	findPlacement(f.target, f.on("app", "n1").ID).MoveRequested = true
	f.node("n2").Policy = api.PolicyNoProvision
	f.converge()
	f.wantReport("1 hosting the replica that is to move")

	f.node("n2").Policy = api.PolicyInService
	f.converge()
	if pl := f.on("app", "n1"); pl != nil {
		t.Errorf("after the move, %s is on n1:\n%s", pl.Name, f.lastReport())
	}
}
