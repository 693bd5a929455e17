package planner_test

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/testbed"
)

// TestRandomHistories runs fleets through random event sequences and verifies every
// plan. Once all faults are cleared, the fleet must converge.
func TestRandomHistories(t *testing.T) {
	if f := flag.Lookup("rapid.checks"); f.Value.String() == f.DefValue && !testbed.Soak("soak-planner") {
		f.Value.Set("40") // the soak test runs more
		defer f.Value.Set(f.DefValue)
	}
	rapid.Check(t, runRandomHistory)
}

// TestRandomHistoriesWithBudget adds time, the default budget and a module that restarts
// when its peers change.
func TestRandomHistoriesWithBudget(t *testing.T) {
	if f := flag.Lookup("rapid.checks"); f.Value.String() == f.DefValue && !testbed.Soak("soak-planner") {
		f.Value.Set("15")
		defer f.Value.Set(f.DefValue)
	}
	rapid.Check(t, runRandomBudgetHistory)
}

func runRandomBudgetHistory(rt *rapid.T) {
	w := newRandomFleet(rt)
	w.f.budget = api.DefaultBudget
	w.want("quorum")
	w.f.converge()
	for range rapid.IntRange(5, 60).Draw(rt, "steps") {
		w.f.now = w.f.now.Add(rapid.SampledFrom([]time.Duration{0, 20 * time.Second, 11 * time.Minute}).Draw(rt, "wait"))
		w.step()
	}
	w.clearFaults()
	for w.f.converge(); w.fixAddresses() || w.f.resumeHalted() || w.f.waitOutAddresses(); {
		w.f.converge()
	}
	w.checkConverged()
}

// TestRegressionSeeds replays seeds that once failed. Changing the random draws changes
// what they test.
func TestRegressionSeeds(t *testing.T) {
	for _, name := range []string{"rapid.checks", "rapid.seed"} {
		defer flag.Set(name, flag.Lookup(name).Value.String())
	}
	flag.Set("rapid.checks", "1")
	for _, seed := range []string{"16529048482726621598", "10190978318019513870", "10171003426457686070", "13482226737846647654", "3976820875794214436", "9210843236995305778"} {
		flag.Set("rapid.seed", seed)
		rapid.Check(t, runRandomHistory)
	}
	for _, seed := range []string{"11566532070996208626", "12058738180166760056", "2837741299904213601", "2362759018674757058", "148376", "7007260", "20008911", "40000253"} {
		flag.Set("rapid.seed", seed)
		rapid.Check(t, runRandomDNSHistory)
	}
	for _, seed := range []string{"4964786062557755160", "7234955"} {
		flag.Set("rapid.seed", seed)
		rapid.Check(t, runRandomBudgetHistory)
	}
}

func runRandomHistory(rt *rapid.T) {
	w := newRandomFleet(rt)
	for range rapid.IntRange(5, 60).Draw(rt, "steps") {
		w.step()
	}
	w.clearFaults()
	for w.f.converge(); w.fixAddresses() || w.f.resumeHalted(); {
		w.f.converge()
	}
	w.checkConverged()
}

// A randomFleet is a fleet subject to random events.
type randomFleet struct {
	*rapid.T
	f       *fleet
	version int64
	names   int
	old     []planner.Seen // earlier inventories, by node, for stale plans
}

// templates has one module of every kind, with VERSION and COUNT placeholders.
var templates = map[string]string{
	"time":   `{"module":"time","version":VERSION,"base":true,"place":{"each_node":true},"resources":[{"package":{"name":"chrony"}}]}`,
	"volume": `{"module":"volume","version":VERSION,"place":{"each_disk":true},"after":["time"],"ports":{"from":20000,"to":20003},"health":{},"resources":[{"file":{"path":"/etc/volumes/{{ disk.id }}","template":"vVERSION at {{ placement.port }}"}}]}`,
	"agent":  `{"module":"agent","version":VERSION,"place":{"each_node":true},"resources":[{"file":{"path":"/etc/agent","template":"{{ fleet.hosts }}"}}]}`,
	"web":    `{"module":"web","version":VERSION,"place":{"replicas":COUNT},"moves":"surge","asks":{"memory_mib":20000,"transient_mib":1000},"ports":{"from":20001,"to":20009},"resources":[{"container":{"name":"{{ placement.name }}","image":"web:VERSION"}}]}`,
	"db":     `{"module":"db","version":VERSION,"place":{"replicas":COUNT,"spread":"rack"},"moves":"live","health":{"port":5432,"caught_up":"/caught-up"},"asks":{"durable_mib":400000},"hand_over":{"leaving":[{"file":{"path":"/srv/db/peers","content":"leaving"}}],"arriving":[{"file":{"path":"/srv/db/peers","content":"arriving"}}]},"resources":[{"file":{"path":"/srv/db/peers","template":"{{ peers.addresses }}"}},{"file":{"path":"/srv/db/admitted","template":"{{ admitted.addresses }}"}}]}`,
	"one":    `{"module":"one","version":VERSION,"place":{"replicas":COUNT},"moves":"restart","needs":{"container_runtime":["podman","docker"]},"resources":[{"service":{"name":"one"}}]}`,
	"share":  `{"module":"share","version":VERSION,"place":{"replicas":COUNT},"moves":"surge","resources":[{"file":{"path":"/srv/{{ node.address }}/share","content":"VERSION"}}]}`,
	"quorum": `{"module":"quorum","version":VERSION,"place":{"replicas":COUNT},"resources":[{"file":{"path":"/etc/quorum","template":"VERSION {{ peers.addresses }}"}},{"service":{"name":"quorum","restart_on":["file:/etc/quorum"]}}]}`,
	"api":    `{"module":"api","version":VERSION,"place":{"replicas":COUNT},"health":{"port":80},"resources":[{"file":{"path":"/etc/api","template":"VERSION {{ peers.addresses }}"}},{"service":{"name":"api","restart_on":["file:/etc/api"]}}]}`,
	"dns":    dnsModule,
	"wiki":   `{"module":"wiki","version":VERSION,"place":{"replicas":COUNT,"where":{"role":"front"}},"moves":"surge","resources":[{"container":{"name":"wiki","image":"wiki:VERSION","mounts":[{"source":"store","target":"/data"}]}}]}`,
	"front":  `{"module":"front","version":VERSION,"place":{"replicas":COUNT,"where":{"role":"front"}},"after":["db"],"moves":"surge","resources":[{"file":{"path":"/srv/front","template":"{{ module.db.names }}"}}]}`,
}

func newRandomFleet(t *rapid.T) *randomFleet {
	w := &randomFleet{T: t, f: newFleet(t), version: 1}
	for range rapid.IntRange(1, 6).Draw(t, "nodes") {
		w.addNode()
	}
	w.want("time")
	for _, name := range rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"volume", "agent", "web", "db", "one", "front", "share", "wiki"}), 0, 6, rapid.ID[string]).Draw(t, "modules") {
		w.want(name)
	}
	return w
}

func (w *randomFleet) addNode() {
	w.names++
	labels := "rack=r" + rapid.SampledFrom([]string{"1", "2", "3"}).Draw(w.T, "rack") + rapid.SampledFrom([]string{"", ",role=front"}).Draw(w.T, "role")
	w.f.add(fmt.Sprintf("n%02d", w.names), rapid.IntRange(0, 3).Draw(w.T, "disks"), labels)
}

const maxRandomReplicas = 4

func (w *randomFleet) want(name string) {
	w.wantReplicas(name, rapid.IntRange(1, maxRandomReplicas).Draw(w.T, "count"))
}

func (w *randomFleet) wantReplicas(name string, count int) {
	w.version++
	w.f.want(strings.NewReplacer("VERSION", fmt.Sprint(w.version), "COUNT", fmt.Sprint(count)).Replace(templates[name]))
}

func (w *randomFleet) anyNode() *planner.Node {
	return &w.f.nodes[rapid.IntRange(0, len(w.f.nodes)-1).Draw(w.T, "node")]
}

// step performs one random action.
func (w *randomFleet) step() {
	f := w.f
	switch what := rapid.SampledFrom([]string{"plan", "plan", "plan", "stale plan", "deploy", "deploy", "deploy", "tell", "reconcile", "look", "execute", "life", "life", "trouble", "operator", "operator", "operator"}).Draw(w.T, "what"); what {
	case "plan":
		f.plan()
	case "stale plan":
		f.planOn(w.staleInput())
	case "deploy":
		w.saveInventories()
		f.deploy()
	case "tell":
		f.deliver(w.anyNode().ID)
	case "reconcile":
		f.reconcile(w.anyNode().ID)
	case "look":
		w.saveInventories()
		f.collectInventory(w.anyNode().ID)
	case "execute":
		f.execute()
	case "life":
		f.deploy(w.anyNode().ID)
	case "trouble":
		w.injectFault()
	case "operator":
		f.confirm(w.operatorAction)
		if f.target != nil && rapid.IntRange(0, 3).Draw(w.T, "release") == 0 {
			f.release("wiki", api.ReleaseDataRequest{Node: w.anyNode().ID})
		}
	}
}

// saveInventories saves the current inventories for a later stale plan.
func (w *randomFleet) saveInventories() {
	w.old = nil
	for _, n := range w.f.nodes {
		w.old = append(w.old, *n.Seen)
	}
}

// staleInput returns an input in which some inventories are old.
func (w *randomFleet) staleInput() planner.Input {
	in := w.f.input()
	for i := range in.Nodes {
		if i < len(w.old) && rapid.Bool().Draw(w.T, "old") {
			in.Nodes[i].Seen = &w.old[i]
		}
	}
	return in
}

func (w *randomFleet) injectFault() {
	n := w.anyNode()
	h := w.f.hosts[n.ID]
	var runs []string
	for p := range h.runs {
		runs = append(runs, p)
	}
	slices.Sort(runs)
	what := rapid.SampledFrom([]string{"dead", "away", "sick", "behind", "stuck", "pull", "disable"}).Draw(w.T, "trouble")
	if slices.Contains([]string{"sick", "behind", "stuck"}, what) && len(runs) == 0 {
		return
	}
	switch what {
	case "dead":
		h.dead = !h.dead
	case "away":
		n.Disconnected = !n.Disconnected
	case "sick":
		h.unhealthy[rapid.SampledFrom(runs).Draw(w.T, "placement")] = "it crashed"
	case "behind":
		h.behind[rapid.SampledFrom(runs).Draw(w.T, "placement")] = true
	case "stuck":
		h.stuck[rapid.SampledFrom(runs).Draw(w.T, "placement")] = true
	case "pull":
		if len(n.Disks) > 0 {
			d := n.Disks[rapid.IntRange(0, len(n.Disks)-1).Draw(w.T, "disk")].ID
			h.pulled[d] = !h.pulled[d]
		}
	case "disable":
		n.Registration = api.Disabled
	}
}

func (w *randomFleet) operatorAction() {
	n := w.anyNode()
	switch rapid.SampledFrom([]string{"policy", "policy", "policy", "disk", "disk", "disk health", "add node", "add disk", "module", "unwant", "label", "reservoir", "claim", "address"}).Draw(w.T, "operator") {
	case "policy":
		w.changePolicy(n)
	case "disk":
		if len(n.Disks) > 0 {
			d := &n.Disks[rapid.IntRange(0, len(n.Disks)-1).Draw(w.T, "disk")]
			if d.Policy != api.DiskPolicyExpunged && d.State != api.DiskDecommissioned {
				d.Policy = rapid.SampledFrom([]api.DiskPolicy{api.DiskPolicyInService, api.DiskPolicyGracefulRemove, api.DiskPolicyExpunged}).Draw(w.T, "disk policy")
			}
		}
	case "disk health":
		if len(n.Disks) > 0 {
			d := &n.Disks[rapid.IntRange(0, len(n.Disks)-1).Draw(w.T, "disk")]
			d.Failing = !d.Failing
		}
	case "add node":
		if len(w.f.nodes) < 9 {
			w.addNode()
		}
	case "add disk":
		w.names++
		n.Disks = append(n.Disks, planner.Disk{ID: fmt.Sprintf("%sx%d", n.ID, w.names), Policy: api.DiskPolicyInService, State: api.DiskInService, SizeMiB: 1 << 20})
	case "module":
		w.want(w.f.modules[rapid.IntRange(0, len(w.f.modules)-1).Draw(w.T, "module")].Name)
	case "unwant":
		if i := rapid.IntRange(0, len(w.f.modules)-1).Draw(w.T, "module"); w.f.modules[i].Name != "time" {
			w.f.unwant(w.f.modules[i].Name)
		}
	case "label":
		n.Labels = labelsOf("rack=r" + rapid.SampledFrom([]string{"1", "2"}).Draw(w.T, "rack") + rapid.SampledFrom([]string{"", ",role=front"}).Draw(w.T, "role"))
	case "reservoir":
		n.Reservoir = module.Capacity{MemoryMiB: rapid.Int64Range(0, 60_000).Draw(w.T, "reservoir")}
	case "claim":
		n.Claims = []string{"kubernetes"}
	case "address":
		w.names++
		n.Address = rapid.SampledFrom([]string{fmt.Sprintf("10.1.0.%d", w.names), ""}).Draw(w.T, "address")
	}
}

// changePolicy sets a random policy on a node, or fences an expunged one.
func (w *randomFleet) changePolicy(n *planner.Node) {
	if n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned {
		n.Unfenced = false
		return
	}
	n.Policy = rapid.SampledFrom([]api.NodePolicy{api.PolicyInService, api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce, api.PolicyGracefulRemove, api.PolicyExpunged}).Draw(w.T, "policy")
	if n.Unfenced = n.Policy == api.PolicyExpunged; n.Unfenced {
		for i := range n.Disks {
			n.Disks[i].Policy = api.DiskPolicyExpunged
		}
	}
}

// clearFaults makes every node healthy and connected.
func (w *randomFleet) clearFaults() {
	for i := range w.f.nodes {
		n := &w.f.nodes[i]
		n.Disconnected, n.Claims, n.Registration, n.Reservoir = false, nil, api.Approved, module.Capacity{}
		h := w.f.hosts[n.ID]
		h.dead, n.Unfenced = false, false
		clear(h.unhealthy)
		clear(h.behind)
		clear(h.stuck)
		clear(h.pulled)
		clear(h.refuses)
		for d := range n.Disks {
			n.Disks[d].Failing = false
		}
	}
}

// fixAddresses assigns an address to nodes whose declaration is invalid without one,
// since they cannot converge otherwise. It reports whether there were any.
func (w *randomFleet) fixAddresses() (fixed bool) {
	for i := range w.f.nodes {
		if n := &w.f.nodes[i]; n.Address == "" && isBlocked(w.f.report, n.ID) {
			n.Address, fixed = fmt.Sprintf("10.2.0.%d", i+1), true
		}
	}
	return fixed
}

// checkConverged checks the invariants of a converged fleet.
func (w *randomFleet) checkConverged() {
	f := w.f
	for _, l := range f.report.Waits {
		resumes := l.Node != "" && (f.node(l.Node).Policy == api.PolicyQuiesce || f.node(l.Node).Policy == api.PolicyGracefulRemove)
		resumes = resumes || slices.ContainsFunc(f.nodes, func(n planner.Node) bool { // the wait may name another node
			return (n.Policy == api.PolicyQuiesce || n.Policy == api.PolicyGracefulRemove) && strings.HasSuffix(l.Text, n.ID+": uncordon that node first")
		})
		// A drained node leaves no budget for restarts.
		resumes = resumes || strings.Contains(l.Text, "available and needs at least") && slices.ContainsFunc(f.nodes, func(n planner.Node) bool { return n.State == api.NodeQuiesced })
		// Data that a placement left behind holds the removal of its disk or node until an operator gives it up by name.
		resumes = resumes || slices.ContainsFunc(f.report.Waits, func(other api.PlanLine) bool {
			return other.Attention == api.AttentionDataWaiting && other.Node == l.Node
		})
		lacksRoom := slices.ContainsFunc(f.report.Notes, func(l api.PlanLine) bool { return l.Reason == api.PlanStopsInPlace })
		if len(f.report.Refused) == 0 && !lacksRoom && !resumes {
			w.Errorf("waiting without any refusal: %s", l.Text)
		}
	}
	for _, n := range f.target.Nodes {
		for _, p := range n.Placements {
			if p.Declared() && p.State == api.PlacementReserved {
				w.Errorf("%s on %s never came up", p.Name, n.ID)
			}
			if !p.Declared() && !p.IsSuspended() && !p.StopConfirmed() {
				w.Errorf("%s on %s was never removed", p.Name, n.ID)
			}
		}
	}
	for i := range f.modules {
		m := &f.modules[i]
		if m.Place.Replicas == 0 {
			continue
		}
		there := 0
		for _, n := range f.target.Nodes {
			for _, p := range n.Placements {
				if p.Module == m.Name && (p.Declared() || p.IsSuspended()) {
					there++
				}
			}
		}
		declared := slices.ContainsFunc(f.report.Refused, func(l api.PlanLine) bool { return l.Module == m.Name }) ||
			slices.ContainsFunc(f.report.Waits, func(l api.PlanLine) bool { return l.Module == m.Name })
		if there != m.Place.Replicas && !declared {
			w.Errorf("%s has %d/%d replicas, and the report gives no reason:\n%s", m.Name, there, m.Place.Replicas, f.lastReport())
		}
	}
	for i := range f.nodes {
		n := &f.nodes[i]
		declared := slices.ContainsFunc(append(slices.Clone(f.report.Refused), f.report.Waits...), func(l api.PlanLine) bool { return l.Node == n.ID })
		done := n.Policy == api.PolicyExpunged && n.State == api.NodeDecommissioned || n.Policy == api.PolicyGracefulRemove && n.State == api.NodeDecommissioned ||
			n.Policy == api.PolicyQuiesce && n.State == api.NodeQuiesced || (n.Policy == api.PolicyInService || n.Policy == api.PolicyNoProvision) && n.State == api.NodeInService
		if !done && !declared {
			w.Errorf("node %s has policy %s and state %s, and the report gives no reason:\n%s", n.ID, n.Policy, n.State, f.lastReport())
		}
	}
}
