package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/testbed/expect"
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

// sshModule returns a module with an account that has the given keys. Agents revert its changes unless they are confirmed.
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

// All three replicas have reverted version 2. Whatever causes a retry, the minimum of 2 allows it on only one node.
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

			// Each node reports the revert, and its placement counts as restarted but not verified.
			before := map[string]api.BlueprintPlacement{} // by node
			for _, id := range []string{"n1", "n2", "n3"} {
				f.revert(id, "app", "no connection")
				placement := f.on("app", id)
				placement.Unverified = &api.Verification{StartedAt: f.now, Restarted: true}
				before[id] = *placement
			}

			f.now = f.now.Add(time.Second)
			retry(f)
			f.plan()

			var retried []string
			for id, was := range before {
				if is := f.on("app", id); is.Since != was.Since || is.Version != was.Version {
					retried = append(retried, id)
				}
			}
			expect.Len(t, "the nodes that retry", retried, 1)
		})
	}
}

// Two modules are updated together, and the canary reverts only the app. Only the app's rollout is rolled back.
func TestRevertCountsAgainstOneModule(t *testing.T) {
	f := sshFleet(t)
	f.want(sshModule(2, aliceKey))
	f.want(appModule(2, "b", eachNode))
	f.plan()
	f.deploy()
	f.revert("n1", "app", "a typo")
	f.plan()
	expect.Equal(t, "the rollout of app", f.rolloutOf("app").State, api.RolloutRolledBack)
	expect.Equal(t, "the rollout of ssh", f.rolloutOf("ssh").State, api.RolloutProgressing)
}

// Two changes reach a node that then loses its connection, so either may be the cause. Until the node has tried the app's
// change alone, its rollout neither fails nor proceeds.
func TestChangeIsNotBlamedWhileAnotherMayHaveCutItsNodeOff(t *testing.T) {
	f := sshFleet(t)
	f.want(sshModule(2, aliceKey))
	f.want(appModule(2, "b", eachNode))
	f.plan()

	// The canary of both changes loses its connection, reverts both, and returns to try them one by one.
	f.cutOff("n1")
	f.advance(4 * time.Minute)
	f.node("n1").Disconnected = false
	f.revert("n1", "app", "no connection").Retrying = true
	f.revert("n1", "ssh", "no connection").Retrying = true
	f.plan()
	f.expectVersions("211")
	f.expectRollout(api.RolloutProgressing)
	expect.Equal(t, "the app's verified placements", f.appRollout().Verified, 0)
	expect.Equal(t, "the app's started placements", f.appRollout().Started, 0)
}

// A node has reverted the changes of two modules. The planner retries the second only after the node has reported on the
// first, so that a failure has one possible cause.
func TestNodeRetriesOneRevertAtATime(t *testing.T) {
	f := sshFleet(t)
	modules := []string{"app", "ssh"}
	since := map[string]int64{} // by module; a retry changes Since
	for _, name := range modules {
		revert := f.revert("n1", name, "no connection")
		revert.Retrying, revert.Requested = true, true
		since[name] = f.on(name, "n1").Since
	}
	isRetried := func(name string) bool { return f.on(name, "n1").Since != since[name] }
	retried := func() []string {
		return slices.DeleteFunc(slices.Clone(modules), func(name string) bool { return !isRetried(name) })
	}

	f.plan()
	expect.Len(t, "the retried modules after one plan", retried(), 1)
	f.plan()
	expect.Len(t, "the retried modules after two plans", retried(), 1)

	// The node reports that the first retry has worked.
	seen := f.node("n1").Seen
	seen.Reconciled = f.targetNode("n1").Generation
	seen.Reverts = slices.DeleteFunc(seen.Reverts, func(r resource.Revert) bool { return isRetried(r.Module) })
	f.plan()
	expect.Len(t, "the retried modules after the node's report", retried(), 2)
}

// Node n1 keeps reverting the module for a reason of its own, which began before version 2 reached it. The rollout must not
// fail for that, and verifies the other two nodes.
func TestRevertedLabelDoesNotBlockNewVersions(t *testing.T) {
	f := sshFleet(t)
	f.want(sshModule(2, aliceKey))
	for range 20 {
		f.revert("n1", "ssh", "a wrong label") // whatever the version
		f.now = f.now.Add(15 * time.Second)
		f.plan()
		f.deploy()
	}

	rollout := f.rolloutOf("ssh")
	expect.Equal(t, "the version that rolls out", rollout.To.Version, 2)
	expect.Equal(t, "the verified placements", rollout.Verified, 2) // all but the one on n1
	expect.Equal(t, "all placements", rollout.Total, 3)
	if !rollout.State.Running() {
		t.Errorf("the rollout is %s (%s), want it running", rollout.State, rollout.Reason)
	}
}

// A node that joins after a rollout has completed reverts the module. No rollout is left to resume, so the plan asks for
// attention and names the command that retries on that node.
func TestRevertAfterTheRolloutNamesItsRetry(t *testing.T) {
	f := sshFleet(t)

	// Plan until the new node n4 gets the module.
	f.add("n4", 0, "")
	f.advance(time.Second)
	for f.on("ssh", "n4") == nil {
		f.advance(time.Second)
	}

	// It applies the module, and reverts it.
	f.deploy()
	f.revert("n4", "ssh", "no connection")
	f.plan()
	f.expectNeed(api.AttentionApplyFailed, "on n4 lacks version 1", "muster machine config report n4 --now")
}

func TestRollbackReturnsNoKey(t *testing.T) {
	f := sshFleet(t)
	expectKeys := func(want ...string) {
		t.Helper()
		for _, n := range f.nodes {
			declaration := f.renderedFor(n.ID)
			expect.Equal(t, "the keys on "+n.ID, declaration.Find("user:ops").User.SSHKeys, want)
		}
	}
	undoneVersion := func() *api.UndoneVersion {
		t.Helper()
		undone := f.rolloutOf("ssh").Undone
		if undone == nil {
			t.Fatalf("the rollout records no undone version, want one:\n%s", f.lastReport())
		}
		return undone
	}

	// Version 2 removes a key and is rolled back. The key stays out, also on a node that joins later.
	f.want(sshModule(2, aliceKey))
	f.plan()
	f.revert("n1", "ssh", "a typo")
	f.plan()
	f.add("n4", 0, "")
	f.converge()
	expectKeys(aliceKey)
	undone := undoneVersion()
	expect.Equal(t, "the undone version", undone.Version, 2)
	expect.Equal(t, "Unaccepted after the rollback", undone.Unaccepted, true)
	expect.Contains(t, "the reason for the rollback", undone.Reason, "a typo")

	// The key returns only with a version that an operator has chosen.
	f.want(sshModule(3, aliceKey, formerKey))
	f.converge()
	expectKeys(aliceKey, formerKey)
	undone = undoneVersion()
	expect.Equal(t, "Unaccepted after version 3", undone.Unaccepted, false)
	expect.Equal(t, "the reason after version 3", undone.Reason, "")
	expect.Equal(t, "the number of revoked keys after version 3", len(undone.RevokedKeys), 1)
}

// failEverything makes a node report that none of its placements could be applied.
func (f *fleet) failEverything(id string) {
	for i := range f.node(id).Seen.Placements {
		p := &f.node(id).Seen.Placements[i]
		*p = planner.SeenPlacement{ID: p.ID, Failed: true, Reason: "read-only file system"}
	}
}

// Every placement on n1 fails, whatever its module. The first version of a new module must choose another canary, and be
// verified on the three other nodes without halting.
func TestBrokenNodeDoesNotHoldUpFirstVersion(t *testing.T) {
	for name, fields := range map[string]string{
		"each node":      `"place":{"each_node":true}`,
		"confirmed base": `"base":true,"place":{"each_node":true},"confirm":"1m"`,
		"each disk":      `"place":{"each_disk":true}`,
	} {
		t.Run(name, func(t *testing.T) {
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
				f.plan()
				if round == 0 {
					f.expectOn("second", "n2") // the broken n1 is not the canary
				}
				f.deploy()
			}
			rollout := f.rolloutOf("second")
			expect.Equal(t, "the verified placements", rollout.Verified, 3)
			if !rollout.State.Running() {
				t.Errorf("the rollout is %s (%s), want it running", rollout.State, rollout.Reason)
			}
		})
	}
}

// Everything on n1 fails after it has become the canary of a new module. The canary itself may be the cause, so the rollout
// halts. When an operator resumes it, it goes on with the other nodes.
func TestResumeLeavesBrokenCanaryBehind(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.want(`{"module":"second","version":1,"place":{"each_node":true},"resources":[{"file":{"path":"/etc/second"}}]}`)
	runWithBrokenCanary := func() {
		for range 10 {
			f.now = f.now.Add(15 * time.Second)
			f.plan()
			f.deploy()
			f.failEverything("n1")
		}
	}
	runWithBrokenCanary()
	rollout := &f.target.Rollouts[1] // of the module "second"; the first is the app's
	if rollout.State != api.RolloutHalted {
		t.Fatalf("the rollout of %s is %s, want halted:\n%s", rollout.Module, rollout.State, f.lastReport())
	}

	// The operator resumes it, and the two other nodes get the module.
	rollout.State, rollout.ResumedAt = api.RolloutProgressing, f.now
	runWithBrokenCanary()
	expect.Equal(t, "the verified placements", f.rolloutOf("second").Verified, 2)
}

func TestCanaryThatKeepsFailingItsCheckFails(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.want(appModule(2, "b", eachNode+`,"rollout":{"auto_rollback":false}`))
	for range 13 { // minutes, which is past the deadline
		f.plan()
		f.deploy()
		f.node("n1").Seen.Placements[0].Failing = true
		f.now = f.now.Add(time.Minute)
	}
	f.expectRollout(api.RolloutHalted)
	expect.Contains(t, "the reason for the halt", f.appRollout().Reason, "still failing")
}

// A node has reverted a placement that is not part of any running change. When an operator requests a retry, the placement
// must be declared anew, which Since shows.
func TestRequestRetriesRevertThatRestartedNothing(t *testing.T) {
	f := sshFleet(t)
	since := f.on("ssh", "n1").Since
	f.revert("n1", "ssh", "a wrong label").Requested = true
	f.plan()
	if f.on("ssh", "n1").Since == since {
		t.Errorf("the placement still dates from generation %d, want it applied again:\n%s", since, f.lastReport())
	}
}

// The agent cannot tell whether a removed container is gone, so the removal cannot finish. The plan asks for attention, and
// names the command that gives the container up.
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

// An agent reverts a change if a workload dies within the confirm period, which can outlast the verification. Such a late
// revert must still fail the rollout.
func TestRevertOfVerifiedPlacementFailsItsRollout(t *testing.T) {
	f := sshFleet(t)
	f.want(`{"module":"ssh","version":2,"place":{"each_node":true},"confirm":"2m","resources":[{"service":{"name":"ssh"}}]}`)
	f.plan()
	f.deliver("n1")
	f.on("ssh", "n1").Unverified = nil // it has passed its verification
	f.revert("n1", "ssh", "service:ssh.service died")
	f.plan()
	rollout := f.rolloutOf("ssh")
	expect.Contains(t, fmt.Sprintf("the reason of the %s rollout", rollout.State), rollout.Reason, "service:ssh.service died")
}
