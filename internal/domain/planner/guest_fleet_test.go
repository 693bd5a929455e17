package planner_test

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/sim/hypervisor"
)

const (
	localDisk = `{"name":"root","size_mib":1024}`
	cephDisk  = `{"name":"root","size_mib":1024,"ceph":{"pool":"rbd","image":"{{ placement.name }}","keyring":"/etc/key"}}`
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
