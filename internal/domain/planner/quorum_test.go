package planner_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/quorum"
)

// formQuorum makes every node an unlocked member, and lifts the fleet's own limit.
func (f *fleet) formQuorum() *membership.Quorum {
	c := &quorum.Certificate{}
	c.Epoch, c.Threshold = 1, quorum.Threshold(len(f.nodes), false)
	q := &membership.Quorum{Record: membership.Record{Group: quorum.Group{Quorum: "q", LastEpoch: 1, Committed: c}}}
	for i := range f.nodes {
		id := quorum.NewMemberID(f.nodes[i].ID, nil)
		c.Members, f.nodes[i].Quorum = append(c.Members, id), q
		q.Nodes = append(q.Nodes, membership.Node{Node: api.Node{ID: id.Node(), Link: &api.NodeLink{Linked: true, Capability: api.Capability}}, Standing: membership.Member,
			Report: &membership.Report{Member: id, Quorum: "q", State: quorum.Report{Committed: 1, HasShare: true, Unlocked: 1}}})
	}
	f.budget.MaxUnavailable = "100%"
	return q
}

func (f *fleet) setConnected(id string, connected bool) {
	n := f.node(id)
	n.Disconnected, n.Quorum.Node(id).Link.Linked = !connected, connected
}

func emptyQuorum(t *testing.T, nodes int) *fleet {
	f := newFleet(t)
	for i := range nodes {
		f.add(fmt.Sprint("n", i+1), 0, "")
	}
	f.converge()
	f.formQuorum()
	return f
}

func (f *fleet) expectStates(want, reason string) {
	f.t.Helper()
	f.converge()
	var got []string
	for _, n := range f.nodes {
		got = append(got, string(n.State))
	}
	if strings.Join(got, " ") != want || !strings.Contains(f.lastReport(), reason) {
		f.t.Fatalf("nodes are %v, want [%s] because %q:\n%s", got, want, reason, f.lastReport())
	}
}

func TestDrainsLeaveTheThreshold(t *testing.T) {
	f := emptyQuorum(t, 5)
	for _, id := range []string{"n1", "n2", "n3"} {
		f.node(id).Policy = api.PolicyQuiesce
	}
	f.expectStates("quiesced quiesced in_service in_service in_service", "quorum q would have 2/5 members available, and needs 3")
	f.node("n3").Forced = true
	f.expectStates("quiesced quiesced quiesced in_service in_service", "")
}

func TestFirstDrainNeedsLivingMembers(t *testing.T) {
	f := emptyQuorum(t, 3)
	f.node("n1").Policy = api.PolicyQuiesce
	f.setConnected("n3", false)
	f.expectStates("in_service in_service in_service", "would have 1/3 members")
	f.setConnected("n3", true)
	f.hosts["n3"].dead, f.node("n3").Seen.Age = true, time.Minute
	f.expectStates("in_service in_service in_service", "to confirm that they are alive")
	if !strings.Contains(fmt.Sprint(f.report.Probes), "n3") {
		t.Errorf("probes: %v", f.report.Probes)
	}
	f.hosts["n3"].dead = false
	f.expectStates("quiesced in_service in_service", "")
}

func TestRebootsLeaveTheThreshold(t *testing.T) {
	u := newUpgrade(t, 3, eachNode)
	u.formQuorum()
	u.setConnected("n3", false)
	u.expect(api.RolloutProgressing, "pending pending pending")
	u.setConnected("n3", true)
	u.expect(api.RolloutProgressing, "rebooting pending pending")
	u.boot("n1", newImage)
	u.expect(api.RolloutProgressing, "done rebooting pending")
}

func TestAgentUpgradesLeaveTheThreshold(t *testing.T) {
	f := emptyQuorum(t, 5)
	f.budget.MinHealthySeconds = 15
	for version := 1; version <= 2; version++ {
		f.want(fmt.Sprintf(`{"module":"agent","version":%d,"place":{"each_node":true},"rollout":{"batch":"100%%"},"resources":[{"package":{"name":"muster-host","version":"%[1]d.0"}}]}`, version))
		most := 0
		for range 30 {
			f.advance(10 * time.Second)
			restarting := 0
			for _, n := range f.target.Nodes {
				if len(n.Placements) > 0 && n.Placements[0].Unverified != nil {
					restarting++
				}
			}
			most = max(most, restarting)
		}
		if r := f.target.Rollouts[0]; most != 2 || r.State != api.RolloutCompleted {
			t.Fatalf("version %d restarted %d agents at once, want 2; its rollout is %s:\n%s", version, most, r.State, f.lastReport())
		}
	}
}

func TestNodesWaitForTheirQuorum(t *testing.T) {
	f := emptyQuorum(t, 3)
	f.budget.MaxUnavailable = "1"
	f.add("n4", 0, "").QuorumWait = "it has not joined"
	f.node("n1").Policy = api.PolicyQuiesce
	f.expectStates("quiesced in_service in_service initializing", "not in service yet: it has not joined")

	// The node that waits to leave does not keep the budget.
	f.node("n1").Policy, f.node("n1").QuorumWait, f.node("n4").QuorumWait = api.PolicyGracefulRemove, "it has not left", ""
	f.expectStates("quiesced in_service in_service in_service", "cannot be removed yet: it has not left")
	if used := planner.DescribeBudget(f.input()).Unavailable; len(used) > 0 {
		t.Errorf("the budget is in use by %v", used)
	}
	f.node("n1").QuorumWait = ""
	f.expectStates("decommissioned in_service in_service in_service", "")
}

func TestForcedDrainDoesNotExemptAReboot(t *testing.T) {
	t.Run("from the quorum", func(t *testing.T) {
		u := newUpgrade(t, 3, eachNode)
		u.formQuorum()
		u.setConnected("n3", false)
		u.node("n1").Policy, u.node("n1").Forced = api.PolicyQuiesce, true
		u.expect(api.RolloutProgressing, "pending pending pending")
		u.setConnected("n3", true)
		u.expect(api.RolloutProgressing, "rebooting pending pending")
	})
	t.Run("from a module's minimum", func(t *testing.T) {
		u := newUpgrade(t, 3, `"place":{"each_node":true,"minimum":2}`)
		u.node("n3").Disconnected = true
		u.node("n1").Policy, u.node("n1").Forced = api.PolicyQuiesce, true
		u.expect(api.RolloutProgressing, "pending pending pending")
		u.node("n3").Disconnected = false
		u.expect(api.RolloutProgressing, "rebooting pending pending")
	})
}
