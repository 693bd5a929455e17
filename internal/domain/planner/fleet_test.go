package planner_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
)

// A fleet is a minimal environment for the planner: a store, agents that apply their
// declarations, and an executor that records the results.
type fleet struct {
	t       tester
	modules []module.Module
	nodes   []planner.Node
	hosts   map[string]*host
	target  *api.Blueprint
	cleaned map[string]bool
	report  api.PlanReport
	made    int

	versions []module.Module // every version that has been desired
	budget   api.Budget
	secrets  map[string]int64
	now      time.Time // advanced by wait, and by converge if there is a minimum healthy time
}

// tester is the common subset of *testing.T and *rapid.T.
type tester interface {
	Helper()
	Fatalf(format string, args ...any)
	Errorf(format string, args ...any)
	Logf(format string, args ...any)
}

// A host is the actual state of a node.
type host struct {
	holds, reconciled int64
	declaration       []byte            // the current declaration
	runs              map[string]int64  // version of each running placement
	unhealthy         map[string]string // reason for each unhealthy placement
	behind            map[string]bool   // placements that have not caught up
	stuck             map[string]bool   // placements that cannot be removed
	pulled            map[string]bool   // detached disks
	dead              bool              // the agent does not respond
}

func newFleet(t tester) *fleet {
	return &fleet{t: t, hosts: map[string]*host{}, cleaned: map[string]bool{}, now: time.Unix(1e9, 0).UTC()}
}

var plenty = module.Capacity{CPUMillis: 16_000, MemoryMiB: 65_536, DiskMiB: 1 << 20}

// add creates an approved, initializing node with the given number of 1 TiB disks.
func (f *fleet) add(id string, disks int, labels string) *planner.Node {
	n := planner.Node{ID: id, Hostname: id, Address: fmt.Sprintf("10.0.%d.%d", len(f.nodes)/250, len(f.nodes)%250+1), Registration: api.Approved,
		Policy: api.PolicyInService, State: api.NodeInitializing, Labels: labelsOf(labels)}
	for i := range disks {
		n.Disks = append(n.Disks, planner.Disk{ID: fmt.Sprintf("%sd%d", id, i+1), Identity: fmt.Sprintf("wwn %s%d", id, i+1), Policy: api.DiskPolicyInService, State: api.DiskInService, SizeMiB: 1 << 20})
	}
	f.nodes = append(f.nodes, n)
	slices.SortFunc(f.nodes, func(a, b planner.Node) int { return strings.Compare(a.ID, b.ID) })
	f.hosts[id] = &host{runs: map[string]int64{}, unhealthy: map[string]string{}, behind: map[string]bool{}, stuck: map[string]bool{}, pulled: map[string]bool{}}
	f.collectInventory(id)
	return f.node(id)
}

func labelsOf(s string) map[string]string {
	if s == "" {
		return nil
	}
	all := map[string]string{}
	for _, pair := range strings.Split(s, ",") {
		k, v, _ := strings.Cut(pair, "=")
		all[k] = v
	}
	return all
}

func (f *fleet) node(id string) *planner.Node {
	f.t.Helper()
	i := slices.IndexFunc(f.nodes, func(n planner.Node) bool { return n.ID == id })
	if i < 0 {
		f.t.Fatalf("unknown node %s", id)
	}
	return &f.nodes[i]
}

func (f *fleet) disk(id string) *planner.Disk {
	f.t.Helper()
	for i := range f.nodes {
		for d := range f.nodes[i].Disks {
			if f.nodes[i].Disks[d].ID == id {
				return &f.nodes[i].Disks[d]
			}
		}
	}
	f.t.Fatalf("unknown disk %s", id)
	return nil
}

// want parses a module and makes it the desired version.
func (f *fleet) want(text string) {
	f.t.Helper()
	m, err := module.Parse("test", []byte(text))
	if err != nil {
		f.t.Fatalf("%v", err)
	}
	f.unwant(m.Name)
	f.modules, f.versions = append(f.modules, m), append(f.versions, m)
}

func (f *fleet) unwant(name string) {
	f.modules = slices.DeleteFunc(f.modules, func(m module.Module) bool { return m.Name == name })
}

// input returns the current planner input.
func (f *fleet) input() planner.Input {
	in := planner.Input{Parent: f.target, ID: fmt.Sprintf("b%d", f.made+1), CreatedAt: f.now, Budget: f.budget, Secrets: f.secrets, Reason: "test", Seed: 7, Modules: slices.Clone(f.modules),
		Nodes: slices.Clone(f.nodes), Cleaned: map[string]bool{}}
	for id := range f.cleaned {
		in.Cleaned[id] = true
	}
	return in
}

// plan computes and verifies the next target. It reports whether the target changed.
func (f *fleet) plan() bool {
	f.t.Helper()
	return f.planOn(f.input())
}

func (f *fleet) planOn(in planner.Input) bool {
	f.t.Helper()
	b, report := planner.Plan(in)
	f.report = report
	verify(f.t, in, b, report)
	changed := report.Blueprint != ""
	if changed {
		f.made++
		f.target = &b
		f.modules = afterRollbacks(f.modules, &b, f.versions)
	}
	return changed
}

// afterRollbacks returns the desired modules once the store has saved b.
func afterRollbacks(desired []module.Module, b *api.Blueprint, versions []module.Module) []module.Module {
	desired = slices.Clone(desired)
	for _, r := range b.Rollouts {
		m := module.Find(desired, r.Module)
		for _, old := range versions {
			if r.State == api.RolloutRolledBack && m != nil && m.Version == r.To.Version && old.Name == r.Module && old.Version == r.From.Version {
				*m = old
			}
		}
	}
	return desired
}

// collectInventory refreshes a node's inventory.
func (f *fleet) collectInventory(id string) {
	n, h := f.node(id), f.hosts[id]
	if h.dead || n.Policy == api.PolicyExpunged {
		return
	}
	s := &planner.Seen{CurrentGeneration: h.holds, Reconciled: h.reconciled, Capacity: plenty,
		Profile: inventory.Profile{Arch: "amd64", OS: "debian", Firmware: "uefi", ServiceManager: "systemd", PackageManager: "apt", ContainerRuntime: "podman"}}
	if n.Seen != nil {
		s.Capacity, s.Profile = n.Seen.Capacity, n.Seen.Profile
	}
	var disks []string
	if f.target != nil {
		for _, b := range f.target.Nodes {
			for _, p := range b.Placements {
				if _, runs := h.runs[p.ID]; runs && b.ID == id {
					disks = append(disks, p.Disk, p.Transient)
				}
			}
		}
	}
	for _, d := range n.Disks {
		if !h.pulled[d.ID] {
			s.Disks = append(s.Disks, planner.SeenDisk{ID: d.ID, InUse: slices.Contains(disks, d.ID)})
		}
	}
	for p := range h.runs {
		s.Placements = append(s.Placements, planner.SeenPlacement{ID: p, Healthy: h.unhealthy[p] == "", CaughtUp: !h.behind[p], Reason: h.unhealthy[p]})
	}
	slices.SortFunc(s.Placements, func(a, b planner.SeenPlacement) int { return strings.Compare(a.ID, b.ID) })
	n.Seen = s
}

// deliver sends a node its declaration. Like the agent, it ignores older generations
// and rejects a known generation with different content.
func (f *fleet) deliver(id string) {
	f.t.Helper()
	b := f.targetNode(id)
	h := f.hosts[id]
	if b == nil || h.dead || b.State == api.NodeDecommissioned || b.Generation < h.holds || b.Generation == 0 {
		return
	}
	d, err := blueprint.NewRenderer(f.target).Declaration(id)
	if err != nil {
		f.t.Fatalf("%v", err)
	}
	text, _ := json.Marshal(d)
	if b.Generation == h.holds && h.declaration != nil && !bytes.Equal(text, h.declaration) {
		f.t.Fatalf("node %s: generation %d changed from %s to %s", id, h.holds, h.declaration, text)
	}
	h.holds, h.declaration = b.Generation, text
}

func (f *fleet) targetNode(id string) *api.BlueprintNode {
	if f.target == nil {
		return nil
	}
	i := slices.IndexFunc(f.target.Nodes, func(n api.BlueprintNode) bool { return n.ID == id })
	if i < 0 {
		return nil
	}
	return &f.target.Nodes[i]
}

// reconcile applies a node's declaration.
func (f *fleet) reconcile(id string) {
	b, h := f.targetNode(id), f.hosts[id]
	if b == nil || h.dead || b.Generation != h.holds {
		return
	}
	want := map[string]int64{}
	for _, p := range b.Placements {
		if p.Declared() {
			want[p.ID] = p.Version
		}
	}
	for p := range h.runs {
		if _, stays := want[p]; !stays && !h.stuck[p] {
			delete(h.runs, p)
		}
	}
	for p, v := range want {
		h.runs[p] = v
	}
	h.reconciled = h.holds
}

// deploy applies the target on the given nodes (default all) and refreshes their
// inventories.
func (f *fleet) deploy(ids ...string) {
	f.t.Helper()
	if len(ids) == 0 {
		for _, n := range f.nodes {
			ids = append(ids, n.ID)
		}
	}
	for _, id := range ids {
		f.deliver(id)
		f.reconcile(id)
		f.collectInventory(id)
	}
	f.execute()
}

// execute copies node and disk states from the target to the store.
func (f *fleet) execute() {
	if f.target == nil {
		return
	}
	for _, b := range f.target.Nodes {
		i := slices.IndexFunc(f.nodes, func(n planner.Node) bool { return n.ID == b.ID })
		if i < 0 {
			continue
		}
		n := &f.nodes[i]
		if leaves := n.Policy == api.PolicyGracefulRemove || n.Policy == api.PolicyExpunged; b.State != api.NodeDecommissioned || leaves {
			n.State = b.State // the lifecycle decommissions only nodes marked for removal
		}
		for _, d := range b.Disks {
			if k := slices.IndexFunc(n.Disks, func(x planner.Disk) bool { return x.ID == d.ID }); d.Ready && k >= 0 {
				n.Disks[k].State = api.DiskDecommissioned
			}
		}
		for _, p := range b.Placements {
			if p.Gone() {
				f.cleaned[p.ID] = true
			}
		}
	}
}

// converge plans and deploys until nothing changes. It returns the number of rounds.
func (f *fleet) converge() int {
	f.t.Helper()
	still := 0
	for round := range 400 {
		f.now = f.now.Add(time.Duration(f.budget.MinHealthySeconds) * time.Second)
		if f.plan() {
			still = 0
		} else if still++; still == 2 { // the first unchanged plan may predate the executor's last write
			return round
		}
		f.deploy()
	}
	f.t.Fatalf("did not converge; last report: %s", f.lastReport())
	return 0
}

// lastReport returns the last plan report as text.
func (f *fleet) lastReport() string { return reportText(f.report) }

func reportText(r api.PlanReport) string {
	t := new(strings.Builder)
	for _, part := range []struct {
		title string
		lines []api.PlanLine
	}{{"done", r.Done}, {"waits", r.Waits}, {"refused", r.Refused}, {"note", r.Notes}} {
		for _, l := range part.lines {
			fmt.Fprintf(t, "%s: %s\n", part.title, l.Text)
		}
	}
	return t.String()
}

// where returns the node ID of each declared placement of a module.
func (f *fleet) where(name string) (all []string) {
	if f.target == nil {
		return nil
	}
	for _, n := range f.target.Nodes {
		for _, p := range n.Placements {
			if p.Module == name && p.Declared() {
				all = append(all, n.ID)
			}
		}
	}
	return all
}

// on returns a module's newest placement on a node that is not gone.
func (f *fleet) on(name, id string) *api.BlueprintPlacement {
	f.t.Helper()
	b := f.targetNode(id)
	for i := len(b.Placements) - 1; i >= 0; i-- {
		if p := &b.Placements[i]; p.Module == name && !p.Gone() {
			return p
		}
	}
	return nil
}

// verify checks the invariants that every plan must satisfy.
func verify(t tester, in planner.Input, b api.Blueprint, report api.PlanReport) {
	t.Helper()
	text, err := json.Marshal(b)
	if err != nil {
		t.Fatalf("%v", err)
	}
	again, _ := planner.Plan(in)
	if other, _ := json.Marshal(again); !bytes.Equal(text, other) {
		t.Fatalf("the same input produced different blueprints:\n%s\n%s", text, other)
	}
	for _, l := range blueprint.Lint(&b) {
		t.Errorf("lint: %s", l)
	}
	next := in
	next.Parent, next.ID, next.Modules = &b, in.ID+"again", afterRollbacks(in.Modules, &b, b.Modules)
	rolledBack := slices.ContainsFunc(b.Rollouts, func(r api.Rollout) bool { return r.State == api.RolloutRolledBack })
	if twice, r := planner.Plan(next); r.Blueprint != "" && (rolledBack || unblocksNode(report, r) && strings.Count(in.ID, "again") < len(in.Nodes)) {
		verify(t, next, twice, r)
	} else if r.Blueprint != "" {
		t.Fatalf("a second plan changed something:\n%s%s", reportText(r), blueprint.Text(blueprint.Diff(&b, &twice)))
	}
	parent := &api.Blueprint{}
	if in.Parent != nil {
		parent = in.Parent
	}
	if report.Blueprint != "" && len(report.Done) == 0 {
		t.Errorf("the blueprint changed, but the report lists no change:\n%s", blueprint.Text(blueprint.Diff(parent, &b)))
	}
	if report.Blueprint == "" && len(report.Done) > 0 {
		t.Errorf("the blueprint is unchanged, but the report lists %v", report.Done)
	}
	verifyGenerations(t, in, parent, &b)
	verifyNodes(t, in, parent, &b)
	verifyPorts(t, parent, &b)
	verifyMinimum(t, in, parent, &b)
}

// verifyGenerations checks that a declaration changes only with its generation, and
// that generations never decrease.
func verifyGenerations(t tester, in planner.Input, parent, b *api.Blueprint) {
	t.Helper()
	was, is := blueprint.NewRenderer(parent), blueprint.NewRenderer(b)
	for i := range parent.Nodes {
		old := &parent.Nodes[i]
		k := slices.IndexFunc(b.Nodes, func(n api.BlueprintNode) bool { return n.ID == old.ID })
		if k < 0 {
			continue
		}
		now := &b.Nodes[k]
		if now.Generation < old.Generation || now.IDCounter < old.IDCounter {
			t.Errorf("node %s regressed: generation %d to %d, ID counter %d to %d", now.ID, old.Generation, now.Generation, old.IDCounter, now.IDCounter)
		}
		if err := is.Validate(now.ID, nil); err != nil && now.Generation != old.Generation && now.State != api.NodeDecommissioned {
			t.Errorf("node %s has an invalid declaration: %v", now.ID, err)
		}
		x, errX := was.Declaration(old.ID)
		y, errY := is.Declaration(now.ID)
		if errX != nil || errY != nil {
			continue // decommissioned; Lint covers other errors
		}
		x.Generation, y.Generation = 0, 0
		same := sameDeclaration(x, y) && declared(old) == declared(now)
		k = slices.IndexFunc(in.Nodes, func(n planner.Node) bool { return n.ID == old.ID })
		behind := k >= 0 && in.Nodes[k].Seen != nil && in.Nodes[k].Seen.CurrentGeneration > old.Generation
		if same != (now.Generation == old.Generation) && !(same && (behind || usesMemberLists(b))) {
			t.Errorf("node %s: same content %v, and generation %d → %d", now.ID, same, old.Generation, now.Generation)
		}
	}
}

// declared summarizes a node's declared placements for comparison.
func declared(n *api.BlueprintNode) (s string) {
	for _, p := range n.Placements {
		if p.Declared() {
			s += fmt.Sprintln(p.ID, p.Version, p.Disk, p.Transient, p.Since)
		}
	}
	return s
}

func sameDeclaration(a, b resource.Declaration) bool {
	x, _ := json.Marshal(a)
	y, _ := json.Marshal(b)
	return bytes.Equal(x, y)
}

// usesMemberLists reports whether any module has a hand-over or a member list. These
// can get a new generation with unchanged content.
func usesMemberLists(b *api.Blueprint) bool {
	return slices.ContainsFunc(b.Modules, func(m module.Module) bool {
		return m.HandOver != nil || slices.ContainsFunc(m.Names(), func(name string) bool { _, _, is := module.SplitListName(name); return is })
	})
}

// verifyNodes checks that new placements are on eligible nodes and disks, and that
// nothing is overcommitted.
func verifyNodes(t tester, in planner.Input, parent, b *api.Blueprint) {
	t.Helper()
	old := map[string]bool{}
	for _, n := range parent.Nodes {
		for _, p := range n.Placements {
			old[p.ID] = true
		}
	}
	for _, n := range b.Nodes {
		i := slices.IndexFunc(in.Nodes, func(x planner.Node) bool { return x.ID == n.ID })
		if i < 0 {
			continue
		}
		x := &in.Nodes[i]
		fresh := false
		var used, added module.Capacity
		disks := map[string]int64{}
		for _, p := range n.Placements {
			m := findModule(b, p.Module, p.Version)
			if m == nil || p.Gone() {
				continue
			}
			used = used.Plus(m.Requests)
			disks[p.Disk] += m.Requests.DurableMiB
			disks[p.Transient] += m.Requests.TransientMiB
			if old[p.ID] {
				continue
			}
			fresh, added = true, added.Plus(m.Requests)
			early := p.Kind == api.PlacementBase || p.Kind == api.PlacementPerDisk
			may := x.Registration == api.Approved && (x.Policy == api.PolicyInService && x.State == api.NodeInService ||
				early && (x.Policy == api.PolicyInService || x.Policy == api.PolicyNoProvision) && (x.State == api.NodeInService || x.State == api.NodeInitializing))
			if !may {
				t.Errorf("%s is new on %s, which is %s, %s, %s", p.Name, n.ID, x.Registration, x.Policy, x.State)
			}
			if !module.Selects(m.Place.Where, x.Labels) {
				t.Errorf("%s is new on %s, whose labels are %v", p.Name, n.ID, x.Labels)
			}
			for _, id := range []string{p.Disk, p.Transient} {
				verifyDisk(t, x, p.Name, id)
			}
		}
		if !fresh {
			continue
		}
		free := x.Seen.Capacity.Minus(x.Reservoir).Minus(used)
		// The reservoir may have been raised above current use. Then only new requests
		// count as overcommit.
		if free.CPUMillis < 0 && added.CPUMillis > 0 || free.MemoryMiB < 0 && added.MemoryMiB > 0 || free.DiskMiB < 0 && added.DiskMiB > 0 {
			t.Errorf("node %s is overcommitted: %+v is left", n.ID, free)
		}
		for _, d := range x.Disks {
			if disks[d.ID] > d.SizeMiB {
				t.Errorf("disk %s is overcommitted", d.ID)
			}
		}
	}
}

// verifyPorts checks that an allocated port is in the module's range, never changes,
// and is unique on its node until the placement is gone.
func verifyPorts(t tester, parent, b *api.Blueprint) {
	t.Helper()
	for _, n := range b.Nodes {
		holder := map[int]string{}
		for _, p := range n.Placements {
			if old := findPlacement(parent, p.ID); old != nil && old.Port != p.Port {
				t.Errorf("%s on %s has port %d, previously %d", p.Name, n.ID, p.Port, old.Port)
			}
			if m := findModule(b, p.Module, p.Version); m == nil || m.Ports == nil || p.Gone() {
				continue
			} else if p.Port < m.Ports.From || p.Port > m.Ports.To {
				t.Errorf("%s on %s has port %d, outside its module's %s", p.Name, n.ID, p.Port, m.Ports)
			}
			if other, taken := holder[p.Port]; taken {
				t.Errorf("%s and %s on %s both have port %d", other, p.Name, n.ID, p.Port)
			}
			holder[p.Port] = p.Name
		}
	}
}

func verifyDisk(t tester, x *planner.Node, name, id string) {
	t.Helper()
	if id == "" {
		return
	}
	i := slices.IndexFunc(x.Disks, func(d planner.Disk) bool { return d.ID == id })
	there := slices.ContainsFunc(x.Seen.Disks, func(d planner.SeenDisk) bool { return d.ID == id })
	if i < 0 || x.Disks[i].Policy != api.DiskPolicyInService || x.Disks[i].State != api.DiskInService || x.Disks[i].Member || !there {
		t.Errorf("%s is new on ineligible disk %s", name, id)
	}
}

func findModule(b *api.Blueprint, name string, version int64) *module.Module {
	i := slices.IndexFunc(b.Modules, func(m module.Module) bool { return m.Name == name && m.Version == version })
	if i < 0 {
		return nil
	}
	return &b.Modules[i]
}

// verifyMinimum checks that a plan never takes a module below its minimum, or further
// below it.
func verifyMinimum(t tester, in planner.Input, parent, b *api.Blueprint) {
	t.Helper()
	for i := range in.Modules {
		m := &in.Modules[i]
		before, after := 0, 0
		for _, n := range parent.Nodes {
			k := slices.IndexFunc(in.Nodes, func(x planner.Node) bool { return x.ID == n.ID })
			if k < 0 || in.Nodes[k].Policy == api.PolicyExpunged || in.Nodes[k].State == api.NodeDecommissioned {
				continue
			}
			for _, p := range n.Placements {
				if p.Module != m.Name || !isUp(&in.Nodes[k], &p) || onExpungedDisk(&in.Nodes[k], &p) {
					continue
				}
				before++
				if in.Nodes[k].Forced {
					after++
				} else if now := findPlacement(b, p.ID); now != nil && now.Declared() && !restarts(parent, b, &p, now) {
					after++
				}
			}
		}
		if after < before && after < m.Minimum() {
			t.Errorf("module %s: availability dropped from %d to %d, minimum %d", m.Name, before, after, m.Minimum())
		}
	}
}

// restarts reports whether going from one state of a placement to another restarts it.
func restarts(parent, b *api.Blueprint, was, is *api.BlueprintPlacement) bool {
	x, y := findModule(parent, was.Module, was.Version), findModule(b, is.Module, is.Version)
	return was.Transient != is.Transient || !maps.Equal(was.Inputs, is.Inputs) || !maps.Equal(was.Secrets, is.Secrets) ||
		!sameDeclaration(resource.Declaration{Resources: x.Resources}, resource.Declaration{Resources: y.Resources})
}

func onExpungedDisk(x *planner.Node, p *api.BlueprintPlacement) bool {
	return slices.ContainsFunc(x.Disks, func(d planner.Disk) bool {
		return (d.ID == p.Disk || d.ID == p.Transient) && d.Policy == api.DiskPolicyExpunged
	})
}

func isUp(x *planner.Node, p *api.BlueprintPlacement) bool {
	if !p.Declared() || x.Seen == nil || x.Disconnected || x.Registration != api.Approved || x.Seen.Reconciled < p.Since {
		return false
	}
	for _, id := range []string{p.Disk, p.Transient} {
		if id != "" && !slices.ContainsFunc(x.Seen.Disks, func(d planner.SeenDisk) bool { return d.ID == id }) {
			return false
		}
	}
	return slices.ContainsFunc(x.Seen.Placements, func(s planner.SeenPlacement) bool { return s.ID == p.ID && s.Healthy && s.CaughtUp })
}

func findPlacement(b *api.Blueprint, id string) *api.BlueprintPlacement {
	for i := range b.Nodes {
		for k := range b.Nodes[i].Placements {
			if p := &b.Nodes[i].Placements[k]; p.ID == id {
				return p
			}
		}
	}
	return nil
}
