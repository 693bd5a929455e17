package planner_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/testbed"
)

const (
	dnsTTL    = 20 * time.Second
	dnsModule = `{"module":"dns","version":1,"base":true,"place":{"each_node":true},"dns":{"domain":"fleet.internal","ttl":"20s"},
		"resources":[{"file":{"path":"/etc/zone","template":"{{ dns.zone }}"}},{"service":{"name":"dns","reload_on":["file:/etc/zone"]}}]}`
	hasPort = `,"health":{"port":80}`
)

// verifyDNS checks that a plan stops or restarts no healthy placement that clients may resolve, unless
// it is the only one and restarts in place.
func verifyDNS(t tester, in planner.Input, parent, b *api.Blueprint) {
	t.Helper()
	for name, was := range parent.Shared {
		is, same := b.Shared[name], maps.Equal(blueprint.SharedEntries(parent, name), blueprint.SharedEntries(b, name))
		if is.Version < was.Version || is.Version == was.Version && !same {
			t.Errorf("%s went from version %d to %d; same entries: %v", name, was.Version, is.Version, same)
		}
	}
	if parent.DNS == nil || b.DNS == nil || findModule(&api.Blueprint{Modules: in.Modules}, "dns", 1) == nil {
		return
	}
	isUpIn := func(b *api.Blueprint, id string) (*planner.Node, bool) {
		for _, n := range b.Nodes {
			i := slices.IndexFunc(in.Nodes, func(x planner.Node) bool { return x.ID == n.ID })
			if at := slices.IndexFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.ID == id }); at >= 0 && i >= 0 {
				return &in.Nodes[i], isUp(&in.Nodes[i], &n.Placements[at])
			}
		}
		return nil, false
	}
	for _, r := range parent.DNS.Records {
		was, is := findPlacement(parent, r.Placement), findPlacement(b, r.Placement)
		n, up := isUpIn(parent, r.Placement)
		if !up || is == nil || n.Forced || n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned || n.Address == "" || onExpungedDisk(n, was) || isInForcedReboot(b, n.ID) {
			continue
		}
		if is.Declared() && !restarts(parent, b, was, is) {
			continue
		}
		hasOthers := slices.ContainsFunc(b.DNS.Records, func(o api.DNSRecord) bool {
			_, up := isUpIn(b, o.Placement)
			return o.Module == r.Module && o.Placement != r.Placement && o.Published && up
		})
		switch w := r.Withdrawal; {
		case r.Published && (hasOthers || !is.Declared()):
			t.Errorf("%s was stopped while it was in DNS", r.Name)
		case w != nil && (w.ConfirmedAt.IsZero() || in.CreatedAt.Before(w.ConfirmedAt.Add(dnsTTL))) && (hasOthers || !is.Declared()):
			t.Errorf("%s was stopped at %v, before the TTL of %+v had passed", r.Name, in.CreatedAt, *w)
		}
	}
}

// convergeDNS converges, and waits out everything that DNS waits for.
func (f *fleet) convergeDNS() {
	f.t.Helper()
	for range 400 {
		if f.converge(); f.target.DNS == nil || !strings.Contains(f.lastReport(), "DNS") && !slices.ContainsFunc(f.target.DNS.Records, f.isWithdrawing) {
			return
		}
		f.now = f.now.Add(time.Minute)
	}
	f.t.Fatalf("DNS did not converge:\n%s%s", f.lastReport(), zoneText(f.target))
}

// isWithdrawing reports whether r has a withdrawal that should end by itself. A placement of a
// removed module stays out of DNS while its node cannot get a new declaration.
func (f *fleet) isWithdrawing(r api.DNSRecord) bool {
	return r.Withdrawal != nil && (module.Find(f.modules, r.Module) != nil || !slices.ContainsFunc(f.target.Nodes, func(n api.BlueprintNode) bool {
		return n.Address == r.Address && isBlocked(f.report, n.ID)
	}))
}

func zoneText(b *api.Blueprint) (text string) {
	for i := 0; b.DNS != nil && i < len(b.DNS.Records); i++ {
		line, _ := json.Marshal(b.DNS.Records[i])
		text += string(line) + "\n"
	}
	return text
}

func dnsFleet(t *testing.T, nodes int, config, fields string) *fleet {
	f := appFleet(t, nodes, config, fields)
	f.want(dnsModule)
	f.convergeDNS()
	return f
}

// published returns the nodes to which the app's name resolves.
func (f *fleet) published() string {
	var all []string
	for _, n := range f.nodes {
		if slices.ContainsFunc(f.target.DNS.Records, func(r api.DNSRecord) bool { return r.Module == "app" && r.Published && r.Address == n.Address }) {
			all = append(all, n.ID)
		}
	}
	return strings.Join(all, " ")
}

func (f *fleet) expectPublished(want string) {
	f.t.Helper()
	if got := f.published(); got != want {
		f.t.Fatalf("the app resolves to %q, want %q:\n%s", got, want, f.lastReport())
	}
}

// verifyDNS checks each step; this test checks that each kind of stop waits, finishes, and takes out
// only what the budget allows.
func TestEveryStopLeavesDNSFirst(t *testing.T) {
	const (
		config   = "{{ node.labels.rack }} {{ secret_a }}"
		selected = `"place":{"each_node":true,"where":{"role":"app"}}` + hasPort
		replicas = threeReplicas + hasPort
	)
	want := func(config, fields string) func(*fleet) {
		return func(f *fleet) { f.want(appModule(2, config, fields)) }
	}
	policy := func(p api.NodePolicy) func(*fleet) {
		return func(f *fleet) { f.node("n1").Policy, f.node("n2").Policy = p, p }
	}
	label := func(labels string) func(*fleet) {
		return func(f *fleet) { f.node("n1").Labels, f.node("n2").Labels = labelsOf(labels), labelsOf(labels) }
	}
	for name, c := range map[string]struct {
		fields string
		change func(*fleet)
		after  int // published placements at the end
	}{
		"update":           {replicas, want("new", replicas), 3},
		"update each node": {selected, want("new", selected), 5},
		"surge":            {replicas + `,"moves":"surge"`, want("new", replicas+`,"moves":"surge"`), 3},
		"secret":           {replicas, func(f *fleet) { f.secrets = map[string]int64{"a": 2} }, 3},
		"input":            {selected, label("rack=new,role=app"), 5},
		"scale down":       {replicas, want(config, `"place":{"replicas":2}`+hasPort), 2},
		"drain":            {selected, func(f *fleet) { f.node("n1").Policy = api.PolicyQuiesce }, 4},
		"drain base":       {selected + `,"base":true`, func(f *fleet) { f.node("n1").Policy = api.PolicyQuiesce }, 4},
		"remove nodes":     {selected, policy(api.PolicyGracefulRemove), 3},
		"move":             {replicas, policy(api.PolicyGracefulRemove), 3},
		"move by restart":  {replicas + `,"moves":"restart"`, policy(api.PolicyGracefulRemove), 3},
		"remove label":     {selected, label("rack=r0"), 3},
		"unpin":            {`"place":{"pinned":["n1","n2"]}` + hasPort, want(config, `"place":{"pinned":["n2","n3"]}`+hasPort), 2},
		"remove module":    {replicas, func(f *fleet) { f.unwant("app") }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			f := dnsFleet(t, 5, config, c.fields)
			c.change(f)
			waited := false
			for range 60 {
				f.advance(8 * time.Second)
				waited = waited || strings.Contains(reportText(api.PlanReport{Waits: f.report.Waits}), "clients may have it cached for 20s")
				out := slices.DeleteFunc(slices.Clone(f.target.DNS.Records), func(r api.DNSRecord) bool { return r.Withdrawal == nil })
				if c.after > 0 && (len(out) > 1 && len(strings.Fields(f.published())) < 3 || len(out) > 1 && c.fields == selected || f.published() == "") {
					t.Fatalf("%d are withdrawn at once, and %q are left:\n%s", len(out), f.published(), f.lastReport())
				}
			}
			if got := len(strings.Fields(f.published())); !waited || got != c.after || len(f.report.Waits) > 0 {
				t.Errorf("waited for the TTL: %v; %d are published, want %d:\n%s", waited, got, c.after, f.lastReport())
			}
		})
	}
}

func TestTTLStartsWhenServersConfirm(t *testing.T) {
	f := dnsFleet(t, 4, "old", threeReplicas+hasPort)
	f.hosts["n4"].dead = true
	f.want(appModule(2, "new", threeReplicas+hasPort))
	f.advance(0)
	f.expectPublished("n2 n3")
	f.advance(29 * time.Second)
	f.expectReport("waiting for n4 to drop app-1 from DNS")
	f.advance(time.Second)
	f.expectReport("no longer waiting for n4")
	f.advance(dnsTTL - time.Second)
	f.expectVersions("111-")
	f.advance(time.Second)
	f.expectVersions("211-")
	f.expectPublished("n2 n3")
	f.advance(time.Second)
	f.expectPublished("n1 n2 n3")
}

func (f *fleet) zoneVersion() int64 { return f.target.Shared[resource.SharedZone].Version }

func TestWithdrawalWaitsForItsOwnVersion(t *testing.T) {
	f := dnsFleet(t, 5, "old", `"place":{"each_node":true,"minimum":1}`+hasPort)
	f.node("n1").Policy = api.PolicyQuiesce
	f.advance(0)
	withdrawn, generation := f.zoneVersion(), f.targetNode("n3").Generation
	f.hosts["n4"].dead = true
	f.breakApp("n2")
	f.advance(time.Second)
	if f.zoneVersion() != withdrawn+1 || f.targetNode("n3").Generation != generation {
		t.Fatalf("want a new version of the zone, and no declaration for n3:\n%s", f.lastReport())
	}
	for _, loaded := range []int64{withdrawn - 1, withdrawn + 100} { // the second was never issued
		f.node("n4").Seen.ZoneVersion = loaded
		f.advance(time.Second)
		f.expectReport("waiting for n4 to drop")
	}
	f.node("n4").Seen.ZoneVersion = withdrawn
	f.advance(time.Second)
	f.expectReport("on n1 is out of DNS")
}

func TestZoneAfterRestore(t *testing.T) {
	f := dnsFleet(t, 3, "x", threeReplicas+hasPort)
	const incarnation = 1_800_000_000
	restored := f.zoneVersion()
	for _, held := range []bool{true, false} {
		f.node("n1").Held = held
		in := f.input()
		in.Incarnation = incarnation
		stopped, _ := planner.RevokeOverlayPeers(in)
		f.planOn(in)
		want := map[bool]int64{true: restored, false: shared.FirstVersion(incarnation)}[held]
		if f.zoneVersion() != want || !held && stopped.Shared[resource.SharedZone].Version != want {
			t.Errorf("held %v: version %d, and %+v while planning is stopped; want %d", held, f.zoneVersion(), stopped.Shared, want)
		}
	}
}

func TestCanceledStopReturnsToDNS(t *testing.T) {
	f := dnsFleet(t, 3, "x", threeReplicas+holdsData)
	f.node("n1").Policy = api.PolicyQuiesce
	f.advance(0)
	f.expectPublished("n2 n3")
	if got := planner.Health(f.input()).Placements[f.on("app", "n1").ID].DNS; got != api.DNSWithdrawn {
		t.Errorf("its status is %q", got)
	}
	f.node("n1").Policy = api.PolicyInService
	f.want(appModule(2, "x", `"place":{"replicas":3,"minimum":2,"where":{"role":"app"}}`+holdsData))
	f.node("n2").Policy = api.PolicyQuiesce
	f.budget.MaxUnavailable = "3"
	f.advance(time.Second)
	f.expectReport("app needs 2 other verified placements and has 1")
	f.node("n2").Policy = api.PolicyInService
	f.advance(10 * time.Second)
	f.expectPublished("n1 n2 n3")
}

func TestModuleReturnsWhileLeavingDNS(t *testing.T) {
	f := dnsFleet(t, 3, "x", threeReplicas+hasPort)
	before := *f.on("app", "n1")
	f.unwant("app")
	f.advance(0)
	f.expectPublished("")
	f.want(appModule(1, "x", threeReplicas+hasPort))
	f.advance(time.Second)
	f.advance(10 * time.Second)
	f.expectPublished("n1 n2 n3")
	if f.expectRollout(api.RolloutCompleted); f.on("app", "n1").Since != before.Since {
		t.Error("it was restarted")
	}
}

// A verdict is outdated for a moment after every apply that changes one of the placement's files.
func TestOutdatedHealthChangesNoRecord(t *testing.T) {
	f := dnsFleet(t, 3, "old", threeReplicas+hasPort)
	f.want(appModule(2, "new", threeReplicas+hasPort))
	f.advance(0)
	for range 4 {
		f.now = f.now.Add(4 * time.Second)
		f.deploy()
		for _, n := range f.nodes {
			for i := range n.Seen.Placements {
				n.Seen.Placements[i].Outdated = true
			}
		}
		f.plan()
		f.expectPublished("n2 n3")
		f.advance(2 * time.Second)
	}
	f.expectVersions("211")
}

func TestOnlyPlacementRestartsInDNS(t *testing.T) {
	const one = `"place":{"replicas":1}` + hasPort
	f := dnsFleet(t, 2, "old", one)
	f.want(appModule(2, "new", one))
	f.advance(0)
	f.expectVersions("2-")
	f.breakApp("n1")
	f.advance(time.Second)
	f.expectPublished("n1")
	f.advance(time.Minute)
	f.expectPublished("")
}

func TestModuleWithoutPortDoesNotWait(t *testing.T) {
	f := dnsFleet(t, 3, "old", threeReplicas)
	before := f.targetNode("n3").Generation
	f.want(appModule(2, "new", threeReplicas))
	f.advance(0)
	f.expectVersions("211")
	if f.expectPublished(""); f.targetNode("n3").Generation != before || len(f.target.DNS.Records) != 3 {
		t.Errorf("another node got a declaration, or the placements lack their own names: %+v", f.target.DNS)
	}
}

func TestFlappingPlacementStaysOutOfDNS(t *testing.T) {
	f := dnsFleet(t, 3, "x", threeReplicas+hasPort)
	for _, delay := range []time.Duration{0, 15 * time.Second, 30 * time.Second} {
		f.breakApp("n1")
		f.advance(time.Second)
		f.expectPublished("n2 n3")
		clear(f.hosts["n1"].unhealthy)
		if delay > 0 {
			f.advance(delay - time.Second)
			f.expectPublished("n2 n3")
		}
		f.advance(time.Second)
		f.expectPublished("n1 n2 n3")
	}
	f.breakApp("n1")
	f.advance(time.Second)
	clear(f.hosts["n1"].unhealthy)
	f.breakApp("n2")
	f.breakApp("n3")
	f.advance(time.Second)
	f.expectPublished("n1")
}

func TestPartitionKeepsRecords(t *testing.T) {
	f := dnsFleet(t, 3, "x", threeReplicas+hasPort)
	for i := range f.nodes {
		f.nodes[i].Seen.Age = 2 * time.Minute
	}
	for i := range f.nodes { // the connections time out one by one
		f.nodes[i].Disconnected = true
		f.plan()
		f.expectPublished("n1 n2 n3")
	}
	f.node("n1").Disconnected = false
	f.advance(time.Hour)
	f.expectPublished("n1 n2 n3")
	f.node("n2").Disconnected = false
	f.advance(time.Minute)
	f.expectPublished("n1 n2")
}

func TestLargeFleetCollectsDNSChanges(t *testing.T) {
	f := newFleet(t)
	for i := range 1000 {
		f.add(fmt.Sprintf("n%03d", i), 0, "")
	}
	f.want(dnsModule)
	f.want(appModule(1, "x", threeReplicas+hasPort))
	step := func(d time.Duration) { // without verify, which renders every node several times
		f.now = f.now.Add(d)
		for _, n := range f.nodes {
			if b := f.targetNode(n.ID); b != nil {
				f.hosts[n.ID].holds = b.Generation
			}
			f.reconcile(n.ID)
			f.collectInventory(n.ID)
		}
		f.execute()
		b, report := planner.Plan(f.input())
		f.target, f.report = &b, report
	}
	for range 6 {
		step(time.Minute)
	}
	f.breakApp("n000")
	step(0)
	f.breakApp("n001")
	step(0)
	f.expectPublished("n001 n002")
	f.expectReport("the records change at most every 1s")
	step(time.Second)
	f.expectPublished("n002")
}

// TestRandomHistoriesWithDNS checks verifyDNS in random histories, and that no withdrawal outlasts them.
func TestRandomHistoriesWithDNS(t *testing.T) {
	if f := flag.Lookup("rapid.checks"); f.Value.String() == f.DefValue && !testbed.Soak("soak-planner") {
		f.Value.Set("5")
		defer f.Value.Set(f.DefValue)
	}
	rapid.Check(t, runRandomDNSHistory)
}

func runRandomDNSHistory(rt *rapid.T) {
	w := newRandomFleet(rt)
	w.f.budget = api.DefaultBudget
	w.want("web")
	w.want("volume")
	w.want("api")
	w.want("dns")
	w.f.convergeDNS()
	for range rapid.IntRange(5, 60).Draw(rt, "steps") {
		w.f.now = w.f.now.Add(rapid.SampledFrom([]time.Duration{0, 5 * time.Second, 20 * time.Second, 11 * time.Minute}).Draw(rt, "wait"))
		w.step()
	}
	w.clearFaults()
	for w.f.convergeDNS(); w.fixAddresses() || w.f.resumeHalted() || w.f.waitOutAddresses(); {
		w.f.convergeDNS()
	}
	w.checkConverged()
}

func TestUnhealthyPlacementIsPublishedWhileItPassesItsCheck(t *testing.T) {
	f := dnsFleet(t, 3, "a", threeReplicas+hasPort)
	for _, step := range []struct{ problem, want string }{
		{applyFailed, "n1 n2 n3"},
		{applyFailedUnprobed, "n1 n2 n3"},
		{"connection refused", "n2 n3"},
		{applyFailed, "n1 n2 n3"},
	} {
		f.hosts["n1"].unhealthy = map[string]string{f.on("app", "n1").ID: step.problem}
		f.now = f.now.Add(time.Hour)
		f.convergeDNS()
		f.expectPublished(step.want)
	}
}
