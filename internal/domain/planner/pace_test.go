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
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/planner"
)

// A timedFleet runs second by second, and its agents confirm their health only when they are asked.
// It leaves out the checks of verify, which are too slow for 1,000 nodes.
type timedFleet struct {
	*fleet
	agents   []timedAgent // in the order of nodes
	startLag int          // placements take up to this many seconds longer than one to start
	steps    int          // plans that restarted or removed placements of app
	largest  int          // the most that one of them stopped
	probes   int
}

type timedAgent struct {
	asked             bool
	probedAt, applyAt time.Time
	started           map[string]int64 // the Since of each placement that runs
}

// newTimedFleet returns an idle fleet with the default budget that runs version 1 of appModule on
// every node. With dns, three of them serve DNS.
func newTimedFleet(t *testing.T, nodes int, fields string, dns bool) *timedFleet {
	f := &timedFleet{fleet: newFleet(t), agents: make([]timedAgent, nodes)}
	f.budget = api.DefaultBudget
	for i := range nodes {
		f.add(fmt.Sprintf("n%04d", i), 0, fmt.Sprint("dns=", i < 3)).State = api.NodeInService
	}
	if dns {
		f.want(strings.NewReplacer(`"base":true,`, "", `"each_node":true`, `"each_node":true,"where":{"dns":"true"}`).Replace(dnsModule))
	}
	f.want(appModule(1, "a", fields))
	f.rollOut()
	f.run(time.Minute, nil)
	f.made, f.steps, f.largest, f.probes = 0, 0, 0, 0
	return f
}

// rollOut runs until the app's rollout has completed, and returns how long that took.
func (f *timedFleet) rollOut() time.Duration {
	f.t.Helper()
	start := f.now
	for f.tick(true); f.appRollout().State == api.RolloutProgressing; {
		f.tick(false)
	}
	f.expectRollout(api.RolloutCompleted)
	return f.now.Sub(start)
}

// run lets time pass. each, which may be nil, is called every second.
func (f *timedFleet) run(d time.Duration, each func()) {
	f.t.Helper()
	for range d / time.Second {
		if each != nil {
			each()
		}
		f.tick(each != nil)
	}
}

// tick lets a second pass, and plans if the control plane would.
func (f *timedFleet) tick(changed bool) {
	f.t.Helper()
	f.now = f.now.Add(time.Second)
	for i := range f.nodes {
		changed = f.runAgent(i) || changed
	}
	due := !f.report.RetryAt.IsZero() && !f.now.Before(f.report.RetryAt)
	if !changed && !due && f.report.Blueprint == "" && len(f.report.Probes) == 0 {
		return
	}
	b, report := planner.Plan(f.input())
	if f.report = report; report.Blueprint != "" {
		f.checkStops(&b)
		f.target, f.made = &b, f.made+1
	}
	for _, id := range report.Probes {
		i, _ := slices.BinarySearchFunc(f.nodes, id, func(n planner.Node, id string) int { return strings.Compare(n.ID, id) })
		if a := &f.agents[i]; !a.asked && f.now.Sub(a.probedAt) >= 2*time.Second { // the control plane's limit
			a.asked, f.probes = true, f.probes+1
		}
	}
}

// runAgent answers a probe and applies a declaration, and reports whether the node has news.
func (f *timedFleet) runAgent(i int) (news bool) {
	a, s := &f.agents[i], f.nodes[i].Seen
	if a.asked && !f.hosts[f.nodes[i].ID].dead {
		a.asked, a.probedAt, news = false, f.now, true
	}
	s.Age = f.now.Sub(a.probedAt)
	if f.target != nil {
		s.ZoneVersion = f.target.Shared[resource.SharedZone].Version
	}
	if f.target == nil || f.target.Nodes[i].Generation == s.Reconciled {
		return news
	}
	if a.applyAt.IsZero() {
		a.applyAt = f.now.Add(time.Duration(i%(f.startLag+1)) * time.Second)
	}
	if f.now.Before(a.applyAt) {
		return news
	}
	share, started := &f.target.Nodes[i], map[string]int64{}
	var seen []planner.SeenPlacement
	for _, p := range share.Placements {
		if !p.Declared() {
			continue
		}
		next := planner.SeenPlacement{ID: p.ID, Healthy: true, CaughtUp: true, Since: f.now}
		if started[p.ID] = p.Since; a.started[p.ID] == p.Since {
			next = *f.seen(i, p.ID)
		}
		seen = append(seen, next)
	}
	a.applyAt, a.started = time.Time{}, started
	s.CurrentGeneration, s.Reconciled, s.Placements = share.Generation, share.Generation, seen
	f.noteHealth(i)
	return true
}

func (f *timedFleet) seen(i int, id string) *planner.SeenPlacement {
	all := f.nodes[i].Seen.Placements
	return &all[slices.IndexFunc(all, func(s planner.SeenPlacement) bool { return s.ID == id })]
}

// noteHealth records that a node has reported a change to the health of its placements.
func (f *timedFleet) noteHealth(i int) {
	s := f.nodes[i].Seen
	s.HealthAt, s.HealthClock = f.now, f.now
	for at := range s.Placements {
		s.Placements[at].HealthyFor = f.now.Sub(s.Placements[at].Since)
	}
}

// flap turns a module's placement on node i from healthy to unhealthy, or back.
func (f *timedFleet) flap(name string, i int) {
	s := f.seen(i, f.on(name, f.nodes[i].ID).ID)
	s.Healthy, s.Since = !s.Healthy, f.now
	f.noteHealth(i)
}

// checkStops counts the app's restarts and removals in b. It fails unless a minimum of the other replicas was
// known to be healthy at each of them, and at each withdrawal from DNS.
func (f *timedFleet) checkStops(b *api.Blueprint) {
	f.t.Helper()
	if f.target == nil {
		return
	}
	withdrawn := func(b *api.Blueprint) map[string]bool {
		all := map[string]bool{}
		for i := 0; b.DNS != nil && i < len(b.DNS.Records); i++ {
			all[b.DNS.Records[i].Placement] = b.DNS.Records[i].Withdrawal != nil
		}
		return all
	}
	wasOut, isOut := withdrawn(f.target), withdrawn(b)
	restarted, left, confirmed := 0, 0, 0
	for i := range b.Nodes {
		for at, was := range f.target.Nodes[i].Placements {
			switch is := &b.Nodes[i].Placements[at]; {
			case was.Module != "app" || !was.Declared() || f.agents[i].started[was.ID] != was.Since || !f.seen(i, was.ID).Healthy:
			case is.Since != was.Since || !is.Declared():
				restarted++
			case isOut[is.ID] && !wasOut[is.ID]:
				left++
			case !isOut[is.ID] && is.Unverified == nil && f.nodes[i].Seen.Age <= planner.MaxEvidenceAge:
				confirmed++
			}
		}
	}
	if restarted > 0 {
		f.steps, f.largest = f.steps+1, max(f.largest, restarted)
	}
	if least := b.Modules[0].Minimum(); restarted+left > 0 && confirmed < least {
		f.t.Fatalf("%d replicas restart and %d leave DNS with %d confirmed, want %d", restarted, left, confirmed, least)
	}
}

func replicas(n int) string { return fmt.Sprintf(`"place":{"replicas":%d}`, n) + hasPort }

func TestRolloutCostFollowsItsReplicas(t *testing.T) {
	for _, c := range []struct {
		replicas, startLag int
		dns                bool
		steps, batch       int // at most
		probesPerReplica   int
	}{
		{replicas: 3, steps: 3, batch: 1, probesPerReplica: 4},
		{replicas: 25, steps: 13, batch: 2, probesPerReplica: 14},
		{replicas: 100, steps: 11, batch: 10, probesPerReplica: 12},
		{replicas: 1000, steps: 11, batch: 100, probesPerReplica: 12},
		// A batch needs fresh health to leave DNS, and again to stop one TTL later.
		{replicas: 3, dns: true, steps: 3, batch: 1, probesPerReplica: 7},
		{replicas: 100, dns: true, steps: 11, batch: 10, probesPerReplica: 23},
		{replicas: 1000, dns: true, steps: 11, batch: 100, probesPerReplica: 23},
		// Replicas that are verified at different times do not each cause a round of probes.
		{replicas: 100, startLag: 30, steps: 36, batch: 10, probesPerReplica: 14},
	} {
		t.Run(fmt.Sprintf("%d replicas, DNS %v, lag %d", c.replicas, c.dns, c.startLag), func(t *testing.T) {
			f := newTimedFleet(t, c.replicas, replicas(c.replicas), c.dns)
			f.startLag = c.startLag
			f.want(appModule(2, "b", replicas(c.replicas)))
			took := f.rollOut()
			t.Logf("%d steps, %d blueprints, %d probes, %v", f.steps, f.made, f.probes, took)
			if f.steps > c.steps || f.largest != c.batch || f.probes > c.probesPerReplica*c.replicas {
				t.Errorf("%d steps of up to %d replicas took %d probes, want %+v", f.steps, f.largest, f.probes, c)
			}
		})
	}
}

func TestSurgeProbesOncePerBatch(t *testing.T) {
	for dns, probesPerReplica := range map[bool]int{false: 16, true: 36} {
		fields := replicas(100) + `,"moves":"surge"`
		f := newTimedFleet(t, 120, fields, dns)
		f.startLag = 30
		f.want(appModule(2, "b", fields))
		took := f.rollOut()
		t.Logf("DNS %v: %d steps, %d probes, %v", dns, f.steps, f.probes, took)
		if f.steps == 0 || f.probes > 100*probesPerReplica {
			t.Errorf("DNS %v: %d steps took %d probes, want at most %d per replica", dns, f.steps, f.probes, probesPerReplica)
		}
	}
}

func TestProbesFollowTheMinimum(t *testing.T) {
	const size = 60
	for minimum, perStep := range map[int]int{2: 14, 10: 30, size - 1: size + 1} {
		fields := fmt.Sprintf(`"place":{"replicas":%d,"minimum":%d}`, size, minimum) + holdsData
		f := newTimedFleet(t, size, fields, false)
		f.want(appModule(2, "b", fields))
		took := f.rollOut()
		t.Logf("minimum %d: %d steps, %d probes, %v", minimum, f.steps, f.probes, took)
		if f.steps != size || f.probes > size*perStep {
			t.Errorf("minimum %d: %d steps took %d probes, want at most %d each", minimum, f.steps, f.probes, perStep)
		}
	}
}

func TestProbesFindTheNodesThatAnswer(t *testing.T) {
	fields := `"place":{"replicas":60,"minimum":2}` + holdsData
	f := newTimedFleet(t, 60, fields, false)
	for i, n := range f.nodes {
		f.hosts[n.ID].dead = i != 0 && i != 25 && i != 50
	}
	f.want(appModule(2, "b", fields))
	f.tick(true)
	if f.run(40*time.Second, nil); f.steps == 0 {
		t.Errorf("three nodes answer, but none was updated:\n%s", f.lastReport())
	}
}

func TestSilentNodesShrinkTheBatch(t *testing.T) {
	f := newTimedFleet(t, 40, replicas(40), true)
	for _, id := range []string{"n0037", "n0038", "n0039"} {
		f.hosts[id].dead = true
	}
	f.want(appModule(2, "b", replicas(40)))
	f.tick(true)
	if f.run(3*time.Minute, nil); f.steps < 2 || f.largest != 1 {
		t.Errorf("%d steps restarted up to %d replicas, want one at a time", f.steps, f.largest)
	}
}

func TestBlockedRolloutProbesNobody(t *testing.T) {
	fields := `"place":{"replicas":100}` + holdsData
	f := newTimedFleet(t, 100, fields, false)
	f.flap("app", 50)
	f.want(appModule(2, "b", fields))
	f.run(5*time.Second, func() {})
	if f.on("app", "n0050").Version != 2 || f.probes != 1 {
		t.Fatalf("after %d probes, the replica that is down is not the canary:\n%s", f.probes, f.lastReport())
	}
	f.node("n0099").Disconnected = true
	f.run(20*time.Second, nil)
	f.probes = 0
	f.run(time.Minute, func() {})
	if f.expectReport("needs at least 99"); f.probes > 0 {
		t.Errorf("the rollout cannot go on, but asked for %d probes", f.probes)
	}
}

func TestEstimateMatchesRollout(t *testing.T) {
	for name, c := range map[string]struct {
		nodes  int
		fields string
		dns    bool
		want   string
	}{
		"small":     {3, replicas(3), false, "about 1 min for app (one at a time)"},
		"DNS":       {50, replicas(50), true, "about 8 min for app (11 batches of up to 5)"},
		"data":      {30, `"place":{"replicas":30}` + holdsData, false, "about 10 min for app (one at a time because it holds data)"},
		"minimum":   {50, `"place":{"replicas":50,"minimum":47}`, false, "about 6 min for app (18 batches of up to 3)"},
		"each node": {50, eachNode + `,"rollout":{"batch":"50%","min_healthy":"2m"}`, true, "about 6 min for app (3 batches of up to 25)"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newTimedFleet(t, c.nodes, c.fields, c.dns)
			before := f.input()
			f.want(appModule(2, "b", c.fields))
			d, err := planner.PreviewChange(before, planner.WhatIf{AddModules: f.versions[len(f.versions)-1:]})
			if err != nil {
				t.Fatal(err)
			}
			if notes := strings.Join(explain.DescribeImpact(d.Impact).Notes, "\n"); !strings.Contains(notes, c.want) {
				t.Errorf("the preview lacks %q:\n%s", c.want, notes)
			}
			e, took := d.Impact.Modules[0].Effect.Estimate, f.rollOut()
			estimate := time.Duration(e.Seconds) * time.Second
			if e.Batches != f.steps || e.BatchSize != f.largest || (estimate-took).Abs() > took/5 {
				t.Errorf("the estimate is %+v, but %d steps of up to %d took %v", *e, f.steps, f.largest, took)
			}
		})
	}
}

// otherModule runs beside the app on ten nodes, and gives each replica the addresses of the others.
const otherModule = `{"module":"other","version":1,"place":{"replicas":10},"health":{"port":81},
	"resources":[{"file":{"path":"/etc/other","template":"{{ peers.addresses }}"}}]}`

func TestFlappingReplicaDelaysNoOtherRollout(t *testing.T) {
	rollOut := func(flaps bool) (took time.Duration, f *timedFleet) {
		f = newTimedFleet(t, 10, replicas(10), true)
		f.want(otherModule)
		f.run(time.Minute, func() {})
		f.want(appModule(2, "b", replicas(10)))
		f.made, f.probes = 0, 0
		for f.tick(true); f.appRollout().State == api.RolloutProgressing; took += time.Second {
			if flaps && took%(3*time.Second) == 0 {
				f.flap("other", 4)
			}
			f.tick(true)
		}
		f.expectRollout(api.RolloutCompleted)
		return took, f
	}
	calmTime, calm := rollOut(false)
	took, f := rollOut(true)
	if took > calmTime || f.probes > calm.probes || f.made > calm.made+20 {
		t.Errorf("the rollout took %v, %d probes and %d blueprints, but only %v, %d and %d without the flapping",
			took, f.probes, f.made, calmTime, calm.probes, calm.made)
	}
}

func TestFlappingReplicaDoesNotKeepTheFleetBusy(t *testing.T) {
	f := newTimedFleet(t, 10, replicas(10), true)
	f.run(20*time.Minute, func() {
		if f.now.Unix()%5 == 0 {
			f.flap("app", 4)
		}
	})
	if f.made > 30 || f.probes > 0 {
		t.Errorf("20 minutes of flapping caused %d blueprints and %d probes", f.made, f.probes)
	}
}

func TestOnlyMembershipRedeclaresPeers(t *testing.T) {
	f := newTimedFleet(t, 11, replicas(11), false)
	f.want(otherModule)
	f.run(time.Minute, func() {})
	generation := f.targetNode("n0000").Generation
	f.run(time.Minute, func() { f.flap("other", 4) })
	f.node("n0005").Disconnected = true
	if f.run(time.Minute, func() {}); f.targetNode("n0000").Generation != generation {
		t.Error("the health of its peers gave a node a new declaration")
	}
	f.want(strings.NewReplacer(`"version":1`, `"version":2`, `"replicas":10`, `"replicas":11`).Replace(otherModule))
	if f.run(time.Minute, func() {}); f.targetNode("n0000").Generation == generation {
		t.Error("a new peer gave a node no new declaration")
	}
}

func TestUnrelatedChangeKeepsVerificationTime(t *testing.T) {
	rollOut := func(changes bool) (took time.Duration) {
		f := newTimedFleet(t, 3, replicas(3), false)
		f.want(appModule(2, "b", replicas(3)))
		for f.tick(true); f.appRollout().State == api.RolloutProgressing; took += time.Second {
			if version := 1 + int(took/time.Second); changes && version%4 == 1 {
				f.want(fmt.Sprintf(`{"module":"motd","version":%d,"place":{"each_node":true},"rollout":{"canary":0,"batch":"100%%","min_healthy":"0s"},
					"resources":[{"file":{"path":"/etc/motd","content":"%[1]d"}}]}`, version))
			}
			f.tick(true)
		}
		if f.expectRollout(api.RolloutCompleted); changes && f.targetNode("n0000").Generation < 10 {
			t.Fatalf("the other module hardly changed:\n%s", f.lastReport())
		}
		return took
	}
	if calm, took := rollOut(false), rollOut(true); took > calm {
		t.Errorf("the rollout took %v, but only %v without the changes to another module", took, calm)
	}
}

// The place of one late replica joins the next batch, although the batch before it has made the evidence fresh.
func TestLateReplicaStartsNoBatchOfItsOwn(t *testing.T) {
	f := newTimedFleet(t, 200, replicas(200), true)
	f.want(appModule(2, "b", replicas(200)))
	for f.tick(true); f.steps < 2; {
		f.tick(false)
	}
	late := slices.IndexFunc(f.nodes, func(n planner.Node) bool { return blueprint.FindNode(f.target, n.ID).Generation > n.Seen.Reconciled })
	f.agents[late].applyAt = f.now.Add(15 * time.Second)
	if f.rollOut(); f.steps > 11 {
		t.Errorf("%d steps for a canary and 10 batches", f.steps)
	}
}
