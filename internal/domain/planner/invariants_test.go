package planner_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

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
	next.Parent, next.ID = &b, in.ID+"again"
	if twice, r := planner.Plan(next); r.Blueprint != "" {
		t.Fatalf("a second plan changed something:\n%s%s\nafter the first:\n%s%s\nafter the second:\n%s", reportText(r), blueprint.Text(blueprint.Diff(&b, &twice)), reportText(report), zoneText(&b), zoneText(&twice))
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
	if lines := reportText(report); strings.Contains(lines, "%!") {
		t.Errorf("the arguments of a line do not fit its format:\n%s", lines)
	}
	verifyGenerations(t, in, parent, &b)
	verifyTransitions(t, report)
	verifyNodes(t, in, parent, &b)
	verifyPorts(t, parent, &b)
	if lost := blueprint.DataGivenUp(parent, &b); len(lost) > 0 {
		t.Errorf("the plan gives up the data of %s:\n%s", api.ListData(lost), reportText(report))
	}
	verifyMinimum(t, in, parent, &b)
	verifyFencing(t, in, parent, &b)
	verifyStarts(t, in, &b)
	verifyDNS(t, in, parent, &b)
}

// verifyFencing checks that a placement which must not run twice is not given up without
// evidence, and that no plan starts another in its place.
func verifyFencing(t tester, in planner.Input, parent, b *api.Blueprint) {
	t.Helper()
	unfenced := map[string]int{}
	for _, n := range parent.Nodes {
		i := slices.IndexFunc(in.Nodes, func(x planner.Node) bool { return x.ID == n.ID })
		for _, p := range n.Placements {
			m, now := findModule(parent, p.Module, p.Version), findPlacement(b, p.ID)
			switch {
			case i < 0 || p.Since == 0 || p.StopConfirmed() || m == nil || !m.IsExclusive():
			case in.Nodes[i].Unfenced && (now == nil || now.StopConfirmed()):
				t.Errorf("%s was given up, but %s is not fenced", p.Name, n.ID)
			case in.Nodes[i].Unfenced || now != nil && now.State == api.PlacementLost && !now.StopConfirmed():
				unfenced[p.Module]++
			}
		}
	}
	for _, n := range parent.Nodes {
		if !slices.ContainsFunc(in.Nodes, func(x planner.Node) bool { return x.ID == n.ID && x.Disconnected }) {
			continue
		}
		for _, source := range n.Placements {
			if m := findModule(parent, source.Module, source.Version); m == nil || !m.IsExclusive() || !isMoveSource(&source, findPlacement(b, source.ID)) {
				continue
			}
			for _, other := range b.Nodes {
				for _, p := range other.Placements {
					if was := findPlacement(parent, p.ID); p.Replaces == source.ID && p.Declared() && (was == nil || !was.Declared()) {
						t.Errorf("%s was started beside %s, whose node cannot be reached", p.Name, source.Name)
					}
				}
			}
		}
	}
	for _, m := range in.Modules {
		if m.Guest() != nil { // each guest counts by itself
			verifyGuestStarts(t, parent, b)
			continue
		}
		running, started := unfenced[m.Name], ""
		for _, n := range b.Nodes {
			for _, p := range n.Placements {
				source := findPlacement(parent, p.Replaces)
				if unfenced[m.Name] == 0 || p.Module != m.Name || !p.Declared() || isMoveSource(source, findPlacement(b, p.Replaces)) {
					continue
				}
				running++
				if was := findPlacement(parent, p.ID); was == nil || !was.Declared() {
					started = p.Name
				}
			}
		}
		if limit := m.Place.Replicas + len(m.Place.Pinned); started != "" && running > limit {
			t.Errorf("%s was started, so %d placements of %s may be running instead of %d", started, running, m.Name, limit)
		}
	}
}

// isMoveSource reports whether a placement was declared before a plan and still is.
func isMoveSource(was, is *api.BlueprintPlacement) bool {
	return was != nil && was.Declared() && is != nil && is.Declared()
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
				m.RunsWhileDrained() && x.Policy == api.PolicyNoProvision && x.State == api.NodeInService ||
				m.RunsWhileDrained() && x.Policy == api.PolicyQuiesce && n.State == api.NodeQuiesced ||
				early && (x.Policy == api.PolicyInService || x.Policy == api.PolicyNoProvision) && (x.State == api.NodeInService || x.State == api.NodeInitializing))
			if !may {
				t.Errorf("%s is new on %s, which is %s, %s, %s", p.Name, n.ID, x.Registration, x.Policy, x.State)
			}
			if !m.Place.Where.MatchesNode(x.Labels, x.Hostname, x.Serial) {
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
	if i < 0 || x.Disks[i].Policy != api.DiskPolicyInService || x.Disks[i].State != api.DiskInService || x.Disks[i].Member || x.Disks[i].Failing || !there {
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
				if in.Nodes[k].Forced || isInForcedReboot(b, n.ID) || p.InMigration() { // the end that is removed does not have the guest
					after++
				} else if now := findPlacement(b, p.ID); now != nil && now.Declared() && !stops(parent, b, n.ID, &p, now) {
					after++
				}
			}
		}
		least := m.Minimum()
		for _, g := range parent.Guests {
			if g.Module == m.Name && g.Stopped && m.Place.Minimum == nil { // the default counts only those that should run
				least--
			}
		}
		if m.Place.Minimum == nil { // during a scale-up, the default is lower
			least = min(least, planner.Health(in).Modules[m.Name].Minimum)
		}
		if after < before && after < least {
			t.Errorf("module %s: availability dropped from %d to %d, minimum %d", m.Name, before, after, least)
		}
	}
}

// stops reports whether the change of a placement from was to now interrupts it. Other inputs alone do so only
// if the agent restarts a workload for them.
func stops(parent, b *api.Blueprint, nodeID string, was, now *api.BlueprintPlacement) bool {
	sameInputs := maps.Equal(was.Inputs, now.Inputs) && maps.Equal(was.Secrets, now.Secrets)
	if was.Version != now.Version || sameInputs {
		return restarts(parent, b, was, now)
	}
	before, _ := blueprint.NewRenderer(parent).Declaration(nodeID) // verify has rendered both
	after, _ := blueprint.NewRenderer(b).Declaration(nodeID)
	restarted := resource.Restarts(&before, &after, func(resource.Ref) bool { return true })
	return slices.ContainsFunc(after.WorkloadOf(now.ID), func(ref resource.Ref) bool { return slices.Contains(restarted, ref) })
}

// isInForcedReboot reports whether a forced rollout is rebooting the node.
func isInForcedReboot(b *api.Blueprint, nodeID string) bool {
	return slices.ContainsFunc(b.Rollouts, func(r api.Rollout) bool {
		return r.Forced && slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool { return n.ID == nodeID && n.Step.InFlight() })
	})
}

// restarts reports whether going from one state of a placement to another restarts it.
func restarts(parent, b *api.Blueprint, was, is *api.BlueprintPlacement) bool {
	x, y := findModule(parent, was.Module, was.Version), findModule(b, is.Module, is.Version)
	return was.RestartedIn != is.RestartedIn || was.Transient != is.Transient || !maps.Equal(was.Inputs, is.Inputs) || !maps.Equal(was.Secrets, is.Secrets) ||
		!sameDeclaration(resource.Declaration{Resources: x.Resources}, resource.Declaration{Resources: y.Resources})
}

func onExpungedDisk(x *planner.Node, p *api.BlueprintPlacement) bool {
	return slices.ContainsFunc(x.Disks, func(d planner.Disk) bool {
		return (d.ID == p.Disk || d.ID == p.Transient) && d.Policy == api.DiskPolicyExpunged
	})
}

func isUp(x *planner.Node, p *api.BlueprintPlacement) bool {
	if !p.Declared() || x.Seen == nil || x.Disconnected || x.Held || x.Registration != api.Approved || x.Seen.Reconciled < p.Since {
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
