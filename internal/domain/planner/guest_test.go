package planner_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"regexp"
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
	"muster.internal/internal/sim/hypervisor"
)

const (
	localDisk = `{"name":"root","size_mib":1024}`
	cephDisk  = `{"name":"root","size_mib":1024,"ceph":{"pool":"rbd","image":"{{ placement.name }}","user":"rbd","key_file":"/etc/key"}}`
)

// guestModule returns a module of guests. edits holds pairs of old and new text.
func guestModule(version, replicas int, disk string, edits ...string) string {
	return strings.NewReplacer(edits...).Replace(fmt.Sprintf(`{"module":"vm","version":%d,"place":{"replicas":%d},"moves":"live","resources":[
{"vm":{"name":"{{ placement.name }}","cpus":2,"memory_mib":4096,"bridge":"br0","disks":[%s]}}]}`, version, replicas, disk))
}

// A guestFleet is a fleet whose nodes have simulated hypervisors.
type guestFleet struct {
	*fleet
	network *hypervisor.Network
}

func newGuestFleet(t tester, nodes int) *guestFleet {
	f := &guestFleet{newFleet(t), new(hypervisor.Network)}
	for i := range nodes {
		f.addHypervisor(fmt.Sprint("n", i+1))
	}
	return f
}

func (f *guestFleet) addHypervisor(id string) {
	f.add(id, 1, "").Seen.Profile.Hypervisor = hypervisor.Profile()
}

// apply applies a node's newest declaration.
func (f *guestFleet) apply(id string) {
	if h := f.hosts[id]; h.dead || f.node(id).Disconnected || f.node(id).Held || f.node(id).Policy == api.PolicyExpunged {
		return
	}
	f.deliver(id)
	f.reconcile(id)
	f.boot(id)
}

// boot starts the guests in the declaration that the node has.
func (f *guestFleet) boot(id string) {
	var d resource.Declaration
	json.Unmarshal(f.hosts[id].declaration, &d)
	f.network.Host(id).Declare(&d)
}

func (f *guestFleet) sendReport(id string) {
	n := f.node(id)
	if f.hosts[id].dead || n.Disconnected || n.Policy == api.PolicyExpunged {
		return
	}
	f.collectInventory(id)
	for i := range n.Seen.Placements {
		seen := &n.Seen.Placements[i]
		if seen.Guest = f.network.Host(id).Status(seen.ID); seen.Guest != nil {
			seen.Healthy = seen.Guest.State != resource.GuestStopped
		}
	}
}

// round plans once, and lets every node take one step. It reports whether the target changed.
func (f *guestFleet) round() bool {
	f.t.Helper()
	f.now = f.now.Add(time.Second)
	for i := 0; f.target != nil && len(f.modules) > 0 && i < len(f.target.Nodes); i++ {
		for _, p := range f.target.Nodes[i].Placements {
			if p.Retained { // it may return and be removed in one plan, and is cleaned up after that
				delete(f.cleaned, p.ID)
			}
		}
	}
	changed := f.plan()
	for _, n := range f.nodes {
		f.apply(n.ID)
		f.network.Host(n.ID).Step()
		f.sendReport(n.ID)
	}
	f.execute()
	f.checkGuests()
	return changed
}

func (f *guestFleet) checkGuests() {
	f.t.Helper()
	if v := f.network.Violation(); v != "" {
		f.t.Fatalf("%s\n%s", v, f.lastReport())
	}
	for _, n := range f.target.Nodes {
		if count := len(slices.DeleteFunc(slices.Clone(n.Placements), func(p api.BlueprintPlacement) bool { return !p.Declared() || !p.InMigration() })); count > 2 {
			f.t.Fatalf("%s takes part in %d migrations", n.ID, count)
		}
	}
}

// verifyGuestStarts checks that a guest gets a placement that may boot it only once its others are gone.
func verifyGuestStarts(t tester, parent, b *api.Blueprint) {
	t.Helper()
	for _, g := range b.Guests {
		if g.Placement == "" || findPlacement(parent, g.Placement) != nil || findPlacement(b, g.Placement) == nil {
			continue
		}
		for _, n := range b.Nodes {
			for _, p := range n.Placements {
				if p.Name == g.Name && p.ID != g.Placement && !p.Gone() && p.State != api.PlacementRemoved { // after a restored database, the guest already runs
					t.Errorf("%s was started, but is still %s on %s", g.Name, p.State, n.ID)
				}
			}
		}
	}
}

// settle runs rounds until a migration would have had time to show.
func (f *guestFleet) settle() {
	f.t.Helper()
	for round, quiet := 0, 0; quiet < hypervisor.CopySteps+4; round++ {
		if quiet++; f.round() {
			quiet = 0
		}
		if round > 500 {
			f.t.Fatalf("did not settle; last report: %s", f.lastReport())
		}
	}
}

func (f *guestFleet) runUntil(what string, done func() bool) {
	f.t.Helper()
	for round := 0; !done(); round++ {
		if f.round(); round > 100 {
			f.t.Fatalf("gave up waiting until %s; last report: %s", what, f.lastReport())
		}
	}
}

// runUntilStep stops once the first guest's source has reached a step, and before it reports that.
func (f *guestFleet) runUntilStep(step resource.MigrationStep) {
	f.t.Helper()
	f.runUntil("the guest is being copied", func() bool { return f.migration().State == api.MigrationCopying })
	m := f.migration()
	for h := f.network.Host(m.Source.Node); h.Status(m.Source.Placement).Step != step; {
		h.Step()
	}
}

func (f *guestFleet) migration() *api.MigrationAttempt {
	if m := f.target.Guests[0].Migration; m != nil {
		return m
	}
	return new(api.MigrationAttempt)
}

func (f *guestFleet) cutOff(id string, cut bool) {
	f.node(id).Disconnected = cut
	f.network.Host(id).SetCutOff(cut)
}

func (f *guestFleet) expunge(id string) {
	f.cutOff(id, true)
	f.node(id).Policy, f.node(id).Unfenced = api.PolicyExpunged, true
}

func (f *guestFleet) fence(id string) {
	f.network.Host(id).PowerOff()
	f.node(id).Unfenced = false
}

func (f *guestFleet) wantRunning(nodes ...string) {
	f.t.Helper()
	if got := f.network.Running("vm-1"); !slices.Equal(got, nodes) {
		f.t.Fatalf("vm-1 runs on %v, want %v\n%s", got, nodes, f.lastReport())
	}
}

func (f *guestFleet) wantReport(text string) {
	f.t.Helper()
	if !strings.Contains(f.lastReport(), text) {
		f.t.Fatalf("the report lacks %q:\n%s", text, f.lastReport())
	}
	for _, l := range f.report.Refused {
		if strings.Contains("refused: "+l.Text, text) && regexp.MustCompile(`vm-1 (was lost|must leave|stays on|cannot restart)|has stalled`).MatchString(l.Text) && l.Guest != "vm-1" {
			f.t.Fatalf("the refusal is not marked with its guest: %+v", l)
		}
	}
}

// startGuest returns a fleet in which vm-1 runs on n1.
func startGuest(t *testing.T, nodes int, disk string, edits ...string) *guestFleet {
	t.Helper()
	f := newGuestFleet(t, nodes)
	f.want(guestModule(1, 1, disk, edits...))
	f.settle()
	f.wantRunning("n1")
	return f
}

func (f *guestFleet) declaredGuest(id string) *resource.VM {
	d, _ := blueprint.NewRenderer(f.target).Declaration(id)
	return d.Resources[0].VM
}

func TestGuestMigrates(t *testing.T) {
	for name, leave := range map[string]func(*guestFleet){
		"drain":        func(f *guestFleet) { f.node("n1").Policy = api.PolicyQuiesce },
		"forced drain": func(f *guestFleet) { f.node("n1").Policy, f.node("n1").Forced = api.PolicyQuiesce, true },
		"node removal": func(f *guestFleet) { f.node("n1").Policy = api.PolicyGracefulRemove },
		"disk removal": func(f *guestFleet) { f.disk("n1d1").Policy = api.DiskPolicyGracefulRemove },
	} {
		t.Run(name, func(t *testing.T) {
			f := startGuest(t, 2, localDisk, `"moves"`, `"asks":{"durable_mib":1024},"moves"`)
			before := f.declaredGuest("n1")
			leave(f)
			if final := planner.Preview(f.input()).Final; final == nil || len(final.Waits)+len(final.Refused) > 0 {
				t.Errorf("the preview ends with %+v", final)
			}
			f.runUntil("it is copied", func() bool {
				return strings.Contains(f.lastReport(), "waits: the migration of vm-1 from n1 to n2 is copying (2048 of 4096 MiB)")
			})
			f.settle()
			f.wantRunning("n2")
			if after := f.declaredGuest("n2"); after.ID != before.ID || after.Name != "vm-1" || !after.ExistingDisks || after.Migration != nil {
				t.Errorf("the guest was %+v, and is %+v", before, after)
			}
			if m := f.migration(); m.State != api.MigrationCompleted || m.CopiedMiB != 4096 || len(f.report.Waits)+len(f.report.Refused) > 0 {
				t.Errorf("migration = %+v\n%s", m, f.lastReport())
			}
		})
	}
}

func TestGuestWithNowhereToGo(t *testing.T) {
	for want, spoil := range map[string]func(*planner.Seen){
		"short of memory":                        func(s *planner.Seen) { s.Capacity.MemoryMiB = 4095 },
		"short of CPU":                           func(s *planner.Seen) { s.Capacity.CPUMillis = 1999 },
		"short of disk space":                    func(s *planner.Seen) { s.Capacity.DiskMiB = 1023 },
		"missing libvirt, or running an agent":   func(s *planner.Seen) { s.Profile.Hypervisor = nil },
		"unsuitable (it has no bridge br0)":      func(s *planner.Seen) { s.Profile.Hypervisor.Bridges = nil },
		"unsuitable (its CPU lacks features":     func(s *planner.Seen) { s.Profile.Hypervisor.CPUModels = []string{"qemu64"} },
		"unsuitable (its CPU is from AMD, and t": func(s *planner.Seen) { s.Profile.Hypervisor.CPUVendor = "AMD" },
	} {
		f := startGuest(t, 2, localDisk)
		spoil(f.node("n2").Seen)
		f.node("n1").Policy = api.PolicyQuiesce
		f.settle()
		f.wantReport("1 " + want)
		if f.wantRunning("n1"); f.node("n1").State == api.NodeQuiesced || f.migration().State != "" {
			t.Errorf("%s: the drain went ahead", want)
		}
		f.node("n1").Forced = true
		f.settle()
		f.wantRunning()
		f.node("n1").Policy = api.PolicyInService
		f.settle()
		f.wantRunning("n1")
	}
}

func TestStoppedGuestLeavesWithItsData(t *testing.T) {
	for _, disk := range []string{localDisk, cephDisk} {
		f := startGuest(t, 1, disk)
		f.node("n1").Policy, f.node("n1").Forced = api.PolicyQuiesce, true
		f.settle()
		f.wantRunning()
		f.addHypervisor("n2")
		f.node("n1").Policy, f.node("n1").Forced = api.PolicyGracefulRemove, false
		f.settle()
		if f.wantRunning("n2"); f.node("n1").State != api.NodeDecommissioned || (f.migration().State == api.MigrationCompleted) != (disk == localDisk) {
			t.Errorf("n1 is %s after %+v", f.node("n1").State, f.migration())
		}
	}
}

func TestFailedMigrationIsRetriedElsewhere(t *testing.T) {
	f := startGuest(t, 3, localDisk)
	f.node("n1").Policy = api.PolicyQuiesce
	f.network.Host("n2").SetCutOff(true)
	f.runUntil("it fails", func() bool { return f.migration().State == api.MigrationFailed })
	failedAt := f.now
	f.wantRunning("n1")
	f.wantReport("attempt 1 to migrate it failed, and is repeated after 10s: the connection between the nodes broke")
	f.runUntil("it is retried", func() bool { return f.migration().Attempt == 2 })
	if m := f.migration(); m.Destination.Node != "n3" || f.now.Sub(failedAt) != 10*time.Second || f.on("vm", "n2") != nil {
		t.Errorf("after %v: %+v", f.now.Sub(failedAt), m)
	}
	f.settle()
	f.wantRunning("n3")
}

func TestCanceledDrain(t *testing.T) {
	for step, want := range map[resource.MigrationStep]api.MigrationState{resource.MigrationCopying: api.MigrationCanceled, resource.MigrationGivenUp: api.MigrationCompleted} {
		f := startGuest(t, 2, localDisk)
		f.node("n1").Policy = api.PolicyQuiesce
		f.runUntilStep(step)
		f.node("n1").Policy = api.PolicyInService
		f.settle()
		if m := f.migration(); m.State != want || m.Error != "" || len(f.where("vm")) != 1 {
			t.Errorf("canceled at %s: %+v, on %v", step, m, f.where("vm"))
		}
		f.wantRunning(f.where("vm")...)
	}
}

func TestExpungeDuringMigration(t *testing.T) {
	for _, c := range []struct {
		victim      string
		step        resource.MigrationStep
		local, ceph string // where the guest ends up
	}{
		{"n1", resource.MigrationCopying, "", "n2"},
		{"n1", resource.MigrationReleased, "", "n2"}, // nobody has heard of the release
		{"n1", resource.MigrationDone, "n2", "n2"},
		{"n2", resource.MigrationCopying, "n3", "n3"},
		{"n2", resource.MigrationReleased, "n3", "n3"},
		{"n2", resource.MigrationDone, "", "n3"},
	} {
		for disk, want := range map[string]string{localDisk: c.local, cephDisk: c.ceph} {
			t.Run(fmt.Sprint(c.victim, " ", c.step, " ", disk == cephDisk), func(t *testing.T) {
				f := startGuest(t, 3, disk)
				f.node("n1").Policy = api.PolicyGracefulRemove
				f.runUntilStep(c.step)
				f.expunge(c.victim)
				f.settle()
				f.fence(c.victim)
				for range 2 {
					f.now = f.now.Add(time.Minute)
					f.settle()
				}
				if want == "" {
					f.wantRunning()
					f.wantReport("refused: vm-1 was lost with node " + c.victim)
				} else if got := f.network.Running("vm-1"); len(got) != 1 || got[0] == c.victim || c.victim == "n2" && got[0] != want {
					t.Errorf("vm-1 runs on %v\n%s", got, f.lastReport())
				}
			})
		}
	}
}

func TestReleaseIsRelayed(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.node("n1").Policy = api.PolicyQuiesce
	f.runUntilStep(resource.MigrationGivenUp)
	f.cutOff("n1", true)
	f.now = f.now.Add(time.Hour)
	f.settle()
	f.wantRunning()
	f.now = f.now.Add(time.Hour)
	f.settle()
	f.wantReport("has stalled: n1 has not answered")
	f.node("n1").Disconnected = false
	f.settle()
	f.wantRunning("n2")
}

func TestLostGuestIsReplacedOnlyOnRequest(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.expunge("n1")
	f.settle()
	f.wantReport("refused: vm-1 was lost with node n1")
	f.unwant("vm")
	f.settle()
	f.want(guestModule(2, 1, localDisk))
	f.settle()
	f.wantReport("waits: a new vm-1 is pending")
	f.fence("n1")
	f.settle()
	f.wantRunning("n2")
}

func TestModuleChangesDuringMigration(t *testing.T) {
	for _, step := range []resource.MigrationStep{resource.MigrationCopying, resource.MigrationReleased} {
		f := startGuest(t, 2, localDisk)
		id := f.target.Guests[0].ID
		f.node("n1").Policy = api.PolicyQuiesce
		f.runUntilStep(step)
		f.unwant("vm")
		f.settle()
		f.wantRunning()
		f.node("n1").Policy = api.PolicyInService
		f.want(guestModule(2, 1, localDisk, "4096", "2048"))
		f.settle()
		f.wantRunning(map[bool]string{true: "n1", false: "n2"}[step == resource.MigrationCopying])
		if v := f.declaredGuest(f.where("vm")[0]); v.ID != id || v.MemoryMiB != 2048 {
			t.Errorf("removed at %s: the guest returned as %+v", step, v)
		}
	}
}

func TestRemovedModuleReleasesNoLocalDisksOfAGuest(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	id := f.target.Guests[0].ID
	f.node("n1").Policy = api.PolicyGracefulRemove
	f.unwant("vm")
	f.settle()
	f.wantReport("it has data that vm-1 left behind")
	f.want(guestModule(2, 1, localDisk))
	f.settle()
	f.wantRunning("n2")
	if f.target.Guests[0].ID != id || f.migration().State == "" || f.node("n1").State != api.NodeDecommissioned {
		t.Errorf("the guest did not migrate, or its node stays:\n%s", f.lastReport())
	}
}

func TestScaleDownSaysWhereLocalDisksStay(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.want(guestModule(2, 2, localDisk))
	f.settle()
	f.confirm(func() { f.want(guestModule(3, 1, localDisk)) })
	for i := 0; i < 10 && !strings.Contains(f.lastReport(), "is retired"); i++ {
		f.deploy()
		f.plan()
	}
	f.wantReport("its local disks stay on n2")
}

func TestVersionKeepsGuestAndDisks(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	placement := f.target.Guests[0].Placement
	f.want(guestModule(2, 1, localDisk, "4096", "8192"))
	f.settle()
	if pl := f.on("vm", "n1"); pl.ID != placement || pl.Version != 2 || f.migration().State != "" {
		t.Errorf("placement after the update = %+v", pl)
	}
	for want, text := range map[string]string{"stores disk root elsewhere": guestModule(3, 1, cephDisk), "shrinks disk root": guestModule(3, 1, localDisk, "1024", "512"),
		"renames the guest": guestModule(3, 1, localDisk, "{{ placement.name }}", "other"), "as virtual machines": `{"module":"vm","version":3,"place":{"replicas":1},"resources":[{"service":{"name":"a"}}]}`} {
		f.want(text)
		f.round()
		f.wantReport(want)
	}
}

// After a restore, the database says that the guest is on n1, although it has moved to n2.
func TestGuestAfterDatabaseRestore(t *testing.T) {
	for _, expunged := range []bool{false, true} {
		f := startGuest(t, 3, cephDisk)
		backup, seen := f.target, f.node("n2").Seen
		f.node("n1").Policy = api.PolicyQuiesce
		f.settle()
		f.wantRunning("n2")
		f.target, f.cleaned = backup, map[string]bool{}
		n1, n2 := f.node("n1"), f.node("n2")
		n1.Policy, n1.State, n1.Held = api.PolicyInService, api.NodeInService, true
		n2.Seen, n2.Unchecked, n2.Disconnected = seen, true, true
		f.lost = map[string]blueprint.LostState{"n1": {}, "n2": {Unknown: true}}
		if expunged {
			f.expunge("n1")
			f.fence("n1")
			delete(f.lost, "n1")
		}
		f.settle()
		f.wantRunning("n2")
		n2.Unchecked, n2.Disconnected, n2.Held = false, false, true
		f.lost["n2"] = blueprint.LostState{Workloads: []resource.Ref{"vm:vm-1"}}
		f.settle()
		claims := planner.GuestClaims(f.input())
		if !slices.Equal(claims, []planner.GuestClaim{{Node: "n2", Guest: "vm-1"}}) || f.target.Guests[0].Node != "n1" {
			t.Fatalf("before an admin accepts: claims %+v, guest %+v", claims, f.target.Guests[0])
		}
		f.accepting = []string{"n2"}
		f.round()
		f.wantReport("vm-1 stays on n2")
		n1.Held, n2.Held, f.lost, f.accepting = false, false, nil, nil
		f.settle()
		f.wantRunning("n2")
	}
}

func TestGuestClaimsThatDoNotCount(t *testing.T) {
	claim := blueprint.LostState{Workloads: []resource.Ref{"vm:vm-1"}}
	for name, arrange := range map[string]func(f *guestFleet){
		"the database never went back":  func(f *guestFleet) { f.lost = nil },
		"the node has no hypervisor":    func(f *guestFleet) { f.node("n2").Seen.Profile.Hypervisor = nil },
		"the module does not select it": func(f *guestFleet) { f.node("n2").Labels = nil },
		"the guest runs where it was":   func(f *guestFleet) { f.lost["n1"] = claim },
		"its owner has not reported":    func(f *guestFleet) { f.lost["n1"] = blueprint.LostState{Unknown: true} },
		"another node claims it too":    func(f *guestFleet) { f.lost["n3"] = claim },
		"another node is accepted":      func(f *guestFleet) { f.accepting = []string{"n3"} },
	} {
		f := newGuestFleet(t, 3)
		for i := range f.nodes {
			f.nodes[i].Labels = labelsOf("role=host")
		}
		f.want(guestModule(1, 1, cephDisk, `"replicas":1`, `"replicas":1,"where":{"role":"host"}`))
		f.settle()
		f.node("n1").Held, f.node("n2").Held = true, true
		f.lost, f.accepting = map[string]blueprint.LostState{"n1": {}, "n2": claim}, []string{"n2"}
		if b, _ := planner.Plan(f.input()); b.Guests[0].Node != "n2" {
			t.Fatal("the claim does not count to begin with")
		}
		arrange(f)
		if f.plan(); f.target.Guests[0].Node != "n1" {
			t.Errorf("%s: the guest went to %s", name, f.target.Guests[0].Node)
		}
	}
}

// TestRandomGuestHistories checks that no guest runs twice or boots empty, whatever happens, and
// that each one runs in the end unless it is reported as lost.
func TestRandomGuestHistories(t *testing.T) {
	if f := flag.Lookup("rapid.checks"); f.Value.String() == f.DefValue && os.Getenv("MUSTER_SOAK") == "" {
		f.Value.Set("15")
		defer f.Value.Set(f.DefValue)
	}
	rapid.Check(t, func(t *rapid.T) {
		f := newGuestFleet(t, rapid.IntRange(2, 4).Draw(t, "nodes"))
		disk, version := rapid.SampledFrom([]string{localDisk, cephDisk}).Draw(t, "disk"), 0
		asks := rapid.SampledFrom([]string{"", `"asks":{"durable_mib":1024},`}).Draw(t, "asks")
		release := func() {
			version++
			text := guestModule(version, rapid.IntRange(1, 3).Draw(t, "replicas"), disk, `"moves"`, asks+`"moves"`, "4096", fmt.Sprint(4096+rapid.IntRange(0, 1).Draw(t, "memory")))
			f.confirm(func() { f.want(text) })
		}
		release()
		f.settle()
		first := f.target
		for range rapid.IntRange(5, 40).Draw(t, "steps") {
			f.disturb(t, release, first)
			for range rapid.IntRange(0, 5).Draw(t, "rounds") {
				f.round()
			}
		}
		f.repair()
		release()
		for range 3 {
			f.now = f.now.Add(time.Hour)
			f.resumeHalted()
			f.settle()
			for _, l := range f.report.Waits { // as when a removed module returns with fewer replicas
				if l.Attention == api.AttentionDataWaiting {
					f.release("vm", api.ReleaseDataRequest{Placement: l.Placement})
				}
			}
			f.settle()
		}
		for _, g := range f.target.Guests {
			if running := f.network.Running(g.Name); g.IsMigrating() || g.Retired || g.Lost == "" && !slices.Equal(running, []string{g.Node}) || g.Lost != "" && disk == cephDisk {
				t.Fatalf("%+v runs on %v\n%s", g, running, f.lastReport())
			}
		}
		if m := module.Find(f.modules, "vm"); len(f.target.Guests) != m.Place.Replicas {
			t.Fatalf("%d guests, want %d\n%s", len(f.target.Guests), m.Place.Replicas, f.lastReport())
		}
	})
}

// disturb does one random thing to the fleet.
func (f *guestFleet) disturb(t *rapid.T, release func(), old *api.Blueprint) {
	n := &f.nodes[rapid.IntRange(0, len(f.nodes)-1).Draw(t, "node")]
	h, what := f.network.Host(n.ID), rapid.SampledFrom([]string{"drain", "drain", "drain", "remove", "resume", "resume", "resume", "cut off", "cut off peers", "connect", "connect", "silence", "power cut",
		"run ahead", "run ahead", "expunge", "remove disk", "expunge disk", "release", "unwant", "wait", "wait", "roll back"}).Draw(t, "what")
	if n.Policy == api.PolicyExpunged {
		f.fence(n.ID)
		return
	} else if n.State == api.NodeDecommissioned {
		return
	}
	switch what {
	case "drain":
		n.Policy, n.Forced = api.PolicyQuiesce, rapid.IntRange(0, 4).Draw(t, "forced") == 4
	case "remove":
		n.Policy = api.PolicyGracefulRemove
	case "resume":
		n.Policy, n.Forced = api.PolicyInService, false
	case "cut off", "connect":
		f.cutOff(n.ID, what == "cut off")
		f.hosts[n.ID].dead = false
	case "cut off peers":
		h.SetCutOff(true)
	case "silence": // the control plane has not noticed
		f.hosts[n.ID].dead = true
	case "power cut":
		h.PowerOff()
	case "run ahead":
		for range rapid.IntRange(1, hypervisor.CopySteps+4).Draw(t, "steps ahead") {
			h.Step()
		}
	case "expunge":
		f.expunge(n.ID)
		h.SetCutOff(rapid.Bool().Draw(t, "cut off"))
	case "remove disk", "expunge disk":
		if d := &n.Disks[0]; d.Policy != api.DiskPolicyExpunged && d.State == api.DiskInService {
			d.Policy = map[bool]api.DiskPolicy{true: api.DiskPolicyGracefulRemove, false: api.DiskPolicyExpunged}[what == "remove disk"]
		}
	case "release":
		release()
	case "unwant":
		f.unwant("vm")
	case "wait":
		f.now = f.now.Add(rapid.SampledFrom([]time.Duration{15 * time.Second, 11 * time.Minute}).Draw(t, "wait"))
	case "roll back":
		f.made++
		b, _ := blueprint.Restore(old, f.target, fmt.Sprint("b", f.made), f.now, "test", nil)
		f.target = &b
	}
}

// repair ends all faults and removals, and adds a node.
func (f *guestFleet) repair() {
	for i := range f.nodes {
		n := &f.nodes[i]
		if n.Policy == api.PolicyExpunged {
			f.fence(n.ID)
		} else if n.State != api.NodeDecommissioned {
			n.Policy, n.Forced, f.hosts[n.ID].dead = api.PolicyInService, false, false
			if f.cutOff(n.ID, false); n.Disks[0].Policy == api.DiskPolicyGracefulRemove && n.Disks[0].State == api.DiskInService {
				n.Disks[0].Policy = api.DiskPolicyInService
			}
		}
	}
	f.addHypervisor("spare")
}
