package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// revert makes a node report that it has applied its latest declaration except for one module.
func (f *fleet) revert(id, name, reason string) *resource.Revert {
	s, generation := f.node(id).Seen, f.targetNode(id).Generation
	s.CurrentGeneration, s.Reconciled = generation, generation
	s.Reverts = append(s.Reverts, resource.Revert{Part: f.on(name, id).ID, Module: name, Generation: generation, Reason: reason})
	return &s.Reverts[len(s.Reverts)-1]
}

const (
	aliceKey  = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f alice"
	formerKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4e former"
)

func sshModule(version int, keys ...string) string {
	return fmt.Sprintf(`{"module":"ssh","version":%d,"place":{"each_node":true},"confirm":"2m",
		"resources":[{"user":{"name":"ops","ssh_keys":["%s"]}}]}`, version, strings.Join(keys, `","`))
}

func (f *fleet) rolloutOf(name string) api.Rollout {
	return f.target.Rollouts[slices.IndexFunc(f.target.Rollouts, func(r api.Rollout) bool { return r.Module == name })]
}

// sshFleet returns three nodes with the app, which needs no confirmation, and an account with two keys.
func sshFleet(t *testing.T) *fleet {
	f := appFleet(t, 3, "a", eachNode)
	f.want(sshModule(1, aliceKey, formerKey))
	f.converge()
	return f
}

func TestRevertedPlacementsAreRetriedWithinMinimum(t *testing.T) {
	const fields = threeReplicas + holdsData
	for name, retry := range map[string]func(*fleet){
		"resume": func(f *fleet) { f.target.Rollouts[0].ResumedAt = f.now },
		"request": func(f *fleet) {
			for _, n := range f.nodes {
				n.Seen.Reverts[0].Requested = true
			}
		},
		"version with equal resources": func(f *fleet) { f.want(appModule(3, "b", fields)) },
	} {
		t.Run(name, func(t *testing.T) {
			f := appFleet(t, 3, "a", fields)
			f.want(appModule(2, "b", fields))
			f.converge()
			nodes, before := []string{"n1", "n2", "n3"}, map[string]api.BlueprintPlacement{}
			for _, id := range nodes {
				f.revert(id, "app", "no connection")
				pl := f.on("app", id)
				pl.Unverified = &api.Verification{StartedAt: f.now, Restarted: true}
				before[id] = *pl
			}
			f.now = f.now.Add(time.Second)
			retry(f)
			f.plan()
			retried := slices.DeleteFunc(nodes, func(id string) bool {
				pl := f.on("app", id)
				return pl.Since == before[id].Since && pl.Version == before[id].Version
			})
			if len(retried) != 1 {
				t.Errorf("retried on %v, want one node\n%s", retried, f.lastReport())
			}
		})
	}
}

func TestRevertCountsAgainstOneModule(t *testing.T) {
	f := sshFleet(t)
	f.want(sshModule(2, aliceKey))
	f.want(appModule(2, "b", eachNode))
	f.plan()
	f.deploy()
	f.revert("n1", "app", "a typo")
	f.plan()
	if app, ssh := f.rolloutOf("app"), f.rolloutOf("ssh"); app.State != api.RolloutRolledBack || ssh.State != api.RolloutProgressing {
		t.Errorf("app is %s, and ssh %s", app.State, ssh.State)
	}
}

func TestChangeIsNotBlamedWhileAnotherMayHaveCutItsNodeOff(t *testing.T) {
	f := sshFleet(t)
	f.want(sshModule(2, aliceKey))
	f.want(appModule(2, "b", eachNode))
	f.plan()
	f.cutOff("n1")
	f.advance(4 * time.Minute)
	f.node("n1").Disconnected = false
	f.revert("n1", "app", "no connection").Retrying = true
	f.revert("n1", "ssh", "no connection").Retrying = true
	f.plan()
	f.expectVersions("211")
	if r := f.appRollout(); r.State != api.RolloutProgressing || r.Verified != 0 || r.Started != 0 {
		t.Errorf("%+v", r)
	}
}

func TestNodeRetriesOneRevertAtATime(t *testing.T) {
	f := sshFleet(t)
	since := map[string]int64{}
	for _, name := range []string{"app", "ssh"} {
		r := f.revert("n1", name, "no connection")
		r.Retrying, r.Requested, since[name] = true, true, f.on(name, "n1").Since
	}
	expectRetried := func(want int) {
		t.Helper()
		retried := slices.DeleteFunc([]string{"app", "ssh"}, func(name string) bool { return f.on(name, "n1").Since == since[name] })
		if len(retried) != want {
			t.Fatalf("retried %v, want %d\n%s", retried, want, f.lastReport())
		}
	}
	for range 2 {
		f.plan()
		expectRetried(1)
	}
	seen := f.node("n1").Seen
	seen.Reconciled = f.targetNode("n1").Generation
	seen.Reverts = slices.DeleteFunc(seen.Reverts, func(r resource.Revert) bool { return f.on(r.Module, "n1").Since != since[r.Module] })
	f.plan()
	expectRetried(2)
}

func TestRevertedLabelDoesNotBlockNewVersions(t *testing.T) {
	f := sshFleet(t)
	f.want(sshModule(2, aliceKey))
	for range 20 {
		f.revert("n1", "ssh", "a wrong label") // whatever the version
		f.now = f.now.Add(15 * time.Second)
		f.plan()
		f.deploy()
	}
	if r := f.rolloutOf("ssh"); r.To.Version != 2 || r.Verified != 2 || r.Total != 3 || !r.State.Running() {
		t.Errorf("%+v", r)
	}
}

func TestRevertAfterTheRolloutNamesItsRetry(t *testing.T) {
	f := sshFleet(t)
	f.add("n4", 0, "")
	for f.advance(time.Second); f.on("ssh", "n4") == nil; {
		f.advance(time.Second)
	}
	f.deploy()
	f.revert("n4", "ssh", "no connection")
	f.plan()
	f.expectNeed(api.AttentionApplyFailed, "on n4 lacks version 1", "muster machine config report n4 --now")
}

func TestRollbackReturnsNoKey(t *testing.T) {
	f := sshFleet(t)
	expectKeys := func(want int) {
		t.Helper()
		for _, n := range f.nodes {
			d, _ := blueprint.NewRenderer(f.target).Declaration(n.ID)
			if got := d.Find("user:ops").User.SSHKeys; len(got) != want || got[0] != aliceKey {
				t.Errorf("%s has %q, want %d keys", n.ID, got, want)
			}
		}
	}
	f.want(sshModule(2, aliceKey))
	f.plan()
	f.revert("n1", "ssh", "a typo")
	f.plan()
	f.add("n4", 0, "")
	f.converge()
	expectKeys(1)
	if u := f.rolloutOf("ssh").Undone; u == nil || u.Version != 2 || !u.Unaccepted || !strings.Contains(u.Reason, "a typo") {
		t.Errorf("undone: %+v", u)
	}
	f.want(sshModule(3, aliceKey, formerKey))
	f.converge()
	expectKeys(2)
	if u := f.rolloutOf("ssh").Undone; u == nil || u.Unaccepted || u.Reason != "" || len(u.RevokedKeys) != 1 {
		t.Errorf("undone, after an operator chose a version: %+v", u)
	}
}

// failEverything makes a node report that none of its placements could be applied.
func (f *fleet) failEverything(id string) {
	for i := range f.node(id).Seen.Placements {
		p := &f.node(id).Seen.Placements[i]
		*p = planner.SeenPlacement{ID: p.ID, Failed: true, Reason: "read-only file system"}
	}
}

func TestBrokenNodeDoesNotHoldUpFirstVersion(t *testing.T) {
	for _, fields := range []string{`"place":{"each_node":true}`, `"base":true,"place":{"each_node":true},"confirm":"1m"`, `"place":{"each_disk":true}`} {
		f := newFleet(t)
		f.budget = api.DefaultBudget
		for _, id := range []string{"n1", "n2", "n3", "n4"} {
			f.add(id, 1, "")
		}
		f.want(appModule(1, "a", eachNode))
		f.converge()
		f.want(`{"module":"second","version":1,` + fields + `,"resources":[{"file":{"path":"/etc/{{ placement.name }}"}}]}`)
		for round := range 20 {
			f.failEverything("n1")
			f.now = f.now.Add(15 * time.Second)
			if f.plan(); round == 0 && !slices.Equal(f.where("second"), []string{"n2"}) {
				t.Errorf("%s: the canary is %v", fields, f.where("second"))
			}
			f.deploy()
		}
		if r := f.rolloutOf("second"); r.Verified != 3 || !r.State.Running() {
			t.Errorf("%s: %+v", fields, r)
		}
	}
}

// The canary itself may have broken its node, so it takes a person to go on.
func TestResumeLeavesBrokenCanaryBehind(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.want(`{"module":"second","version":1,"place":{"each_node":true},"resources":[{"file":{"path":"/etc/second"}}]}`)
	run := func() {
		for range 10 {
			f.now = f.now.Add(15 * time.Second)
			f.plan()
			f.deploy()
			f.failEverything("n1")
		}
	}
	run()
	r := &f.target.Rollouts[1]
	if r.State != api.RolloutHalted {
		t.Fatalf("%+v", r)
	}
	r.State, r.ResumedAt = api.RolloutProgressing, f.now
	if run(); f.rolloutOf("second").Verified != 2 {
		t.Errorf("%+v", f.rolloutOf("second"))
	}
}

func TestCanaryThatKeepsFailingItsCheckFails(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.want(appModule(2, "b", eachNode+`,"rollout":{"auto_rollback":false}`))
	for range 13 {
		f.plan()
		f.deploy()
		f.node("n1").Seen.Placements[0].Failing = true
		f.now = f.now.Add(time.Minute)
	}
	if r := f.appRollout(); r.State != api.RolloutHalted || !strings.Contains(r.Reason, "still failing") {
		t.Errorf("%+v", r)
	}
}

func TestRequestRetriesRevertThatRestartedNothing(t *testing.T) {
	f := sshFleet(t)
	since := f.on("ssh", "n1").Since
	f.revert("n1", "ssh", "a wrong label").Requested = true
	f.plan()
	if f.on("ssh", "n1").Since == since {
		t.Errorf("it was not applied again\n%s", f.lastReport())
	}
}

func TestRemovalInUnknownStateNamesItsExit(t *testing.T) {
	f := appFleet(t, 1, "a", eachNode)
	id := f.on("app", "n1").ID
	f.unwant("app")
	f.plan()
	f.deploy()
	f.node("n1").Seen.Placements = []planner.SeenPlacement{{ID: id, Reason: "container:app: its state is unknown", CanGiveUp: "container:app"}}
	f.plan()
	f.expectNeed(api.AttentionApplyFailed, "its state is unknown", "muster machine config resolve n1 container:app forget")
}

// An agent reverts a change if a workload dies within the confirm period, which can outlast the verification.
func TestRevertOfVerifiedPlacementFailsItsRollout(t *testing.T) {
	f := sshFleet(t)
	f.want(`{"module":"ssh","version":2,"place":{"each_node":true},"confirm":"2m","resources":[{"service":{"name":"ssh"}}]}`)
	f.plan()
	f.deliver("n1")
	f.on("ssh", "n1").Unverified = nil
	f.revert("n1", "ssh", "service:ssh.service died")
	f.plan()
	if r := f.rolloutOf("ssh"); !strings.Contains(r.Reason, "service:ssh.service died") {
		t.Errorf("the rollout is %s for the reason %q, want it to fail for the revert", r.State, r.Reason)
	}
}
