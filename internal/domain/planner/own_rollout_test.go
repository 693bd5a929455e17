package planner

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func TestVerdictOnOwnResources(t *testing.T) {
	start := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	service := resource.Resource{Service: &resource.Service{Name: "db.service"}}
	line := func(l resource.Line) func(*Node) {
		l.Ref = service.Ref()
		return func(n *Node) { n.OwnChange.Report.Lines = []resource.Line{l} }
	}
	unhealthy := func(n *Node) { n.OwnChange.Health[0].Healthy = false }
	force := func(n *Node) { n.OwnChange.Rollout.Forced = true }
	disconnect := func(n *Node) { n.Disconnected = true }
	for _, c := range []struct {
		name   string
		from   int // the first plan that sees the fault
		fault  func(*Node)
		want   api.RolloutState
		reason string
	}{
		{"healthy", 0, func(*Node) {}, api.RolloutCompleted, ""},
		{"kept resource", 0, line(resource.Line{Outcome: resource.OutcomeKept}), api.RolloutCompleted, ""},
		{"failed resource", 0, line(resource.Line{Outcome: resource.OutcomeFailed}), api.RolloutHalted, "service:db.service is not as declared"},
		{"endless job", 0, line(resource.Line{Outcome: resource.OutcomeUnknown, InProgress: true}), api.RolloutHalted, "not verified within"},
		{"no report", 0, func(n *Node) { n.OwnChange.Report.Generation = 1 }, api.RolloutHalted, "has not applied"},
		{"reverted", 0, func(n *Node) { n.OwnChange.Reverted = true }, api.RolloutHalted, "reverted"},
		{"never healthy", 0, unhealthy, api.RolloutHalted, "not verified within"},
		{"forced", 0, func(n *Node) { unhealthy(n); force(n) }, api.RolloutCompleted, ""},
		{"forced without a report", 0, func(n *Node) { n.OwnChange.Report.Generation = 1; force(n) }, api.RolloutHalted, "has not applied"},
		{"dies later", 1, unhealthy, api.RolloutHalted, "became unhealthy"},
		{"stale probe", 0, func(n *Node) { n.Seen.Age = 24 * time.Hour }, api.RolloutHalted, "confirm its health"},
		{"disconnected before", 0, disconnect, api.RolloutProgressing, ""},
		{"disconnected after", 1, disconnect, api.RolloutHalted, "disconnected after the change"},
		{"paused", 1, func(n *Node) { n.Paused = true }, api.RolloutProgressing, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			node := Node{
				ID: "n1", Registration: api.Approved, Policy: api.PolicyInService, State: api.NodeInService,
				Own: []resource.Resource{service}, Seen: &Seen{},
				OwnChange: &OwnChange{
					Rollout:    api.Rollout{ID: "r1", Kind: api.RolloutOwn, State: api.RolloutProgressing, Own: api.OwnChange{NodeID: "n1"}},
					Generation: 2,
					Report:     resource.Report{Generation: 2},
					Health:     []api.PlacementHealth{{ID: resource.OwnPart, Healthy: true, Generation: 2, Since: start}},
				},
			}
			in := Input{Budget: api.DefaultBudget}
			plan := func(after time.Duration) {
				in.ID, in.CreatedAt, in.Nodes = "b"+after.String(), start.Add(after), []Node{node}
				b, _ := Plan(in)
				in.Parent = &b
			}
			for i, after := range []time.Duration{0, 5 * time.Second, time.Minute, time.Hour} {
				if i == c.from {
					c.fault(&node)
				}
				plan(after)
			}
			got := in.Parent.Rollouts[0]
			if got.State != c.want || !strings.Contains(got.Reason, c.reason) {
				t.Errorf("the rollout is %s (%s), want %s (%s)", got.State, got.Reason, c.want, c.reason)
			}

			node.OwnChange = nil
			plan(2 * time.Hour)
			if left := in.Parent.Rollouts; len(left) > 0 {
				t.Errorf("without a change, the blueprint has the rollouts %v, want none", left)
			}
		})
	}
}

func TestLaterChangeDoesNotAcquitOwnResources(t *testing.T) {
	start := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	restarted := api.BlueprintPlacement{Name: "app-1", RunState: api.RunActive, Since: 3, Unverified: &api.Verification{}}
	restarted.ID, restarted.State = "p1", api.PlacementPlaced
	for _, c := range []struct {
		name       string
		healthyAt  time.Time // with the own resources
		generation int64     // of the report that the placement is down
		want       string
	}{
		{"never healthy with them", time.Time{}, 3, "app-1 is not healthy"},
		{"down before the later change arrives", time.Time{}, 1, "app-1 is not healthy"},
		{"healthy with them", start, 3, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := &node{
				planned: api.BlueprintNode{Placements: []api.BlueprintPlacement{restarted}},
				input:   &Node{OwnChange: &OwnChange{Health: []api.PlacementHealth{{ID: "p1", Generation: c.generation}}}},
			}
			change := api.OwnChange{Watched: []string{"p1"}, Progress: api.OwnProgress{Generation: 2, HealthyAt: c.healthyAt}}
			problem, failed, _ := n.judgeOwnHealth(&change)
			if problem != c.want || failed {
				t.Errorf("the problem is %q (final: %v), want %q (final: false)", problem, failed, c.want)
			}
		})
	}
}
