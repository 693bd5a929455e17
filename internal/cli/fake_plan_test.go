package cli_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/planner"
)

// fakePlanning is the planning state of a fakeFleet. It runs the real planner after
// every change, and its agents apply everything immediately.
type fakePlanning struct {
	versions   []api.ModuleVersion // newest first
	blueprints []api.BlueprintDetail
	target     api.BlueprintTarget
	last       *api.PlanRun
	hooks      []api.HookCall
}

func (m *fakeFleet) plannerInput() planner.Input {
	p := &m.plan
	in := planner.Input{ID: fmt.Sprintf("00000000-0000-4000-8000-%012d", len(p.blueprints)+1), CreatedAt: noon, Reason: "planned", Seed: 1}
	for _, v := range p.versions {
		if v.Desired {
			in.Modules = append(in.Modules, *v.Document)
		}
	}
	if n := len(p.blueprints); n > 0 {
		in.Parent = &p.blueprints[n-1].Blueprint
	}
	for _, n := range m.nodes {
		pn := planner.Node{ID: n.ID, Hostname: n.Hostname, Address: "10.77.0.101", Registration: api.Approved, Policy: n.Policy, State: n.State, Labels: n.Labels,
			Seen: &planner.Seen{Capacity: module.Capacity{CPUMillis: 8000, MemoryMiB: 1 << 16, DiskMiB: 1 << 20}}}
		if in.Parent != nil {
			for _, bn := range in.Parent.Nodes {
				pn.Seen.CurrentGeneration, pn.Seen.Reconciled = bn.Generation, bn.Generation
				for _, pl := range bn.Placements {
					if pl.Declared() {
						pn.Seen.Placements = append(pn.Seen.Placements, planner.SeenPlacement{ID: pl.ID, Healthy: true, CaughtUp: true})
					}
				}
			}
		}
		in.Nodes = append(in.Nodes, pn)
	}
	return in
}

// replan runs the planner until it makes no more changes.
func (m *fakeFleet) replan() {
	for m.plan.target.Planning {
		b, report := planner.Plan(m.plannerInput())
		if report.Blueprint == "" {
			return
		}
		m.setTargetBlueprint(b, report, "system")
	}
}

func (m *fakeFleet) setTargetBlueprint(b api.Blueprint, report api.PlanReport, by string) api.BlueprintEntry {
	p := &m.plan
	e := api.BlueprintEntry{Number: int64(len(p.blueprints) + 1), ID: b.ID, Parent: b.Parent, CreatedAt: noon, CreatedBy: by, Reason: b.Reason, Changes: int64(len(report.Done)), Target: true}
	for i := range p.blueprints {
		p.blueprints[i].Target = false
	}
	p.blueprints = append(p.blueprints, api.BlueprintDetail{BlueprintEntry: e, Blueprint: b, Report: report})
	p.target.Number, p.target.ID = e.Number, e.ID
	return e
}

func (m *fakeFleet) AddModule(ctx context.Context, n api.AddModuleRequest) (api.ModuleVersion, error) {
	if api.IsDryRun(ctx) {
		return api.ModuleVersion{}, api.ErrDryRun
	}
	p := &m.plan
	doc := n.Module
	newest := int64(0)
	for i, v := range p.versions {
		if v.Name != doc.Name {
			continue
		}
		newest = max(newest, v.Version)
		same := doc
		same.Version = v.Version
		if v.Version == newest && v.Document.Equal(&same) {
			return m.setDesired(i, !n.StoreOnly), m.checkAvailable()
		}
	}
	if doc.Version == 0 {
		doc.Version = newest + 1
	}
	v := api.ModuleVersion{Name: doc.Name, Version: doc.Version, Place: doc.Place.String(), AddedAt: noon, AddedBy: "operator:admin", Document: &doc}
	p.versions = slices.Insert(p.versions, 0, v)
	m.appendAudit("add_module", "module/"+v.Name)
	return m.setDesired(0, !n.StoreOnly), m.checkAvailable()
}

func (m *fakeFleet) setDesired(at int, want bool) api.ModuleVersion {
	if want {
		for i := range m.plan.versions {
			if v := &m.plan.versions[i]; v.Name == m.plan.versions[at].Name {
				v.Desired = i == at
			}
		}
		m.replan()
	}
	return m.plan.versions[at]
}

func (m *fakeFleet) Modules(context.Context, api.ModuleFilter) (api.Page[api.ModuleVersion], error) {
	var all []api.ModuleVersion
	for _, v := range m.plan.versions {
		v.Document = nil
		i := slices.IndexFunc(all, func(o api.ModuleVersion) bool { return o.Name == v.Name })
		if i < 0 {
			all = append(all, v)
		} else if v.Desired {
			all[i] = v
		}
	}
	return api.Page[api.ModuleVersion]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) ModuleVersions(_ context.Context, f api.ModuleVersionFilter) (api.Page[api.ModuleVersion], error) {
	var all []api.ModuleVersion
	for _, v := range m.plan.versions {
		if v.Name == f.Module {
			all = append(all, v)
		}
	}
	if len(all) == 0 {
		return api.Page[api.ModuleVersion]{}, api.Problemf(api.CodeNotFound, "there is no module %q", f.Module)
	}
	return api.Page[api.ModuleVersion]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) SetDesiredVersion(ctx context.Context, name string, version int64, _ ...string) (api.ModuleVersion, error) {
	if api.IsDryRun(ctx) {
		return api.ModuleVersion{}, api.ErrDryRun
	}
	if _, err := api.All(ctx, m.ModuleVersions, api.ModuleVersionFilter{Module: name}); err != nil {
		return api.ModuleVersion{}, err
	}
	for i, v := range m.plan.versions {
		if v.Name == name && v.Version == version {
			return m.setDesired(i, true), m.checkAvailable()
		}
	}
	return api.ModuleVersion{}, api.Problemf(api.CodeNotFound, "module %s has no version %d", name, version)
}

func (m *fakeFleet) FleetHealth(context.Context) (api.FleetHealth, error) {
	return api.FleetHealth{}, nil
}

func (m *fakeFleet) RemoveModule(ctx context.Context, name string, _ ...string) error {
	if _, err := api.All(ctx, m.ModuleVersions, api.ModuleVersionFilter{Module: name}); err != nil {
		return err
	}
	if api.IsDryRun(ctx) {
		return api.ErrDryRun
	}
	for i := range m.plan.versions {
		if m.plan.versions[i].Name == name {
			m.plan.versions[i].Desired = false
		}
	}
	m.replan()
	return m.checkAvailable()
}

func (m *fakeFleet) Blueprints(_ context.Context, f api.BlueprintFilter) (api.Page[api.BlueprintEntry], error) {
	before, _ := strconv.ParseInt(f.After, 10, 64)
	var all []api.BlueprintEntry
	for i := len(m.plan.blueprints) - 1; i >= 0; i-- {
		if b := m.plan.blueprints[i].BlueprintEntry; (before == 0 || b.Number < before) && len(all) < f.Limit {
			all = append(all, b)
		}
	}
	return api.Page[api.BlueprintEntry]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) Blueprint(_ context.Context, ref string) (api.BlueprintDetail, error) {
	for _, b := range m.plan.blueprints {
		if b.ID == ref || fmt.Sprint(b.Number) == ref || ref == "target" && b.Target {
			return b, m.checkAvailable()
		}
	}
	return api.BlueprintDetail{}, api.Problemf(api.CodeNotFound, "there is no blueprint %q", ref)
}

func (m *fakeFleet) BlueprintDiff(ctx context.Context, from, to string) (api.BlueprintDiff, error) {
	is, err := m.Blueprint(ctx, to)
	if err != nil {
		return api.BlueprintDiff{}, err
	}
	was := api.BlueprintDetail{}
	if from == "" {
		from = is.Parent
	}
	if from != "" {
		if was, err = m.Blueprint(ctx, from); err != nil {
			return api.BlueprintDiff{}, err
		}
	}
	return blueprint.Diff(&was.Blueprint, &is.Blueprint), nil
}

func (m *fakeFleet) Target(context.Context) (api.BlueprintTarget, error) {
	return m.plan.target, m.checkAvailable()
}

func (m *fakeFleet) SetTarget(ctx context.Context, n api.SetTargetRequest) (api.BlueprintEntry, error) {
	old, err := m.Blueprint(ctx, n.Blueprint)
	if err != nil {
		return api.BlueprintEntry{}, err
	}
	if m.plan.target.Planning {
		return api.BlueprintEntry{}, conflictError(m.plan.target.ID, "", "planning is enabled: pause it first")
	}
	if api.IsDryRun(ctx) {
		return api.BlueprintEntry{}, api.ErrDryRun
	}
	now, _ := m.Blueprint(ctx, "target")
	b, report := blueprint.Restore(&old.Blueprint, &now.Blueprint, m.plannerInput().ID, noon, n.Reason, nil)
	return m.setTargetBlueprint(b, report, "operator:admin"), nil
}

func (m *fakeFleet) SetPlanning(_ context.Context, c api.PlanningChange) (api.BlueprintTarget, error) {
	t := &m.plan.target
	at := noon
	t.Planning, t.Reason, t.SetAt, t.SetBy = c.Planning, c.Reason, &at, "operator:admin"
	m.replan()
	return *t, m.checkAvailable()
}

func (m *fakeFleet) PruneBlueprints(_ context.Context, p api.BlueprintPrune) (api.BlueprintsPruned, error) {
	n := max(0, len(m.plan.blueprints)-1-int(p.Keep))
	m.plan.blueprints = m.plan.blueprints[n:]
	return api.BlueprintsPruned{Deleted: int64(n)}, m.checkAvailable()
}

func (m *fakeFleet) Placements(_ context.Context, f api.PlacementFilter) (api.Page[api.PlacementRecord], error) {
	var all []api.PlacementRecord
	if f.State != "" && f.State != api.PlacementAny && !slices.Contains(api.PlacementStates, f.State) {
		return api.Page[api.PlacementRecord]{}, api.Invalid("state", "%q is none of %s and any", f.State, strings.Join(api.Strings(api.PlacementStates), ", "))
	}
	b, err := m.Blueprint(context.Background(), "target")
	if err != nil {
		return api.Page[api.PlacementRecord]{}, m.checkAvailable()
	}
	for _, n := range b.Blueprint.Nodes {
		for _, p := range n.Placements {
			r := api.PlacementRecord{Placement: p.Placement, NodeID: n.ID, Name: p.Name, Version: p.Version, Disk: p.Disk, CreatedAt: noon, ChangedAt: noon, NodeHeld: m.nodes[0].Held, NodeName: m.nodes[0].Hostname}
			if (f.Node == "" || f.Node == n.ID) && (f.Module == "" || f.Module == p.Module) &&
				(f.State == p.State || f.State == api.PlacementAny || f.State == "" && p.Declared()) {
				all = append(all, r)
			}
		}
	}
	slices.SortFunc(all, func(a, b api.PlacementRecord) int { return strings.Compare(a.ID, b.ID) })
	return api.Page[api.PlacementRecord]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) Placement(ctx context.Context, id string) (api.PlacementDetail, error) {
	all, _ := api.All(ctx, m.Placements, api.PlacementFilter{State: api.PlacementAny})
	for _, r := range all {
		if r.ID != id {
			continue
		}
		d := api.PlacementDetail{PlacementRecord: r, Hostname: "web1"}
		b, _ := m.Blueprint(ctx, "target")
		for _, n := range b.Blueprint.Nodes {
			for i := range n.Placements {
				if n.Placements[i].ID == id {
					d.Target = &n.Placements[i]
				}
			}
		}
		return d, m.checkAvailable()
	}
	return api.PlacementDetail{}, api.Problemf(api.CodeNotFound, "there is no placement %q", id)
}

func (m *fakeFleet) MovePlacement(ctx context.Context, id string, _ api.MoveRequest) (api.PlacementDetail, error) {
	return m.Placement(ctx, id)
}

func (m *fakeFleet) HookCalls(_ context.Context, f api.HookFilter) (api.Page[api.HookCall], error) {
	var all []api.HookCall
	for _, c := range m.plan.hooks {
		if f.State == "" || f.State == c.State {
			all = append(all, c)
		}
	}
	return api.Page[api.HookCall]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) Plan(_ context.Context, w api.WhatIf) (api.PlanPreview, error) {
	d, err := planner.PreviewChange(m.plannerInput(), w)
	if err != nil {
		return d, err
	}
	d.Last = m.plan.last
	if t := m.plan.target; !t.Planning {
		d.Stopped = t.SetBy + ": " + t.Reason
	}
	return d, m.checkAvailable()
}

func (m *fakeFleet) Explain(ctx context.Context, kind api.Subject, id string) (api.Explanation, error) {
	if kind == api.SubjectMachine {
		return explain.Machine(explain.MachineInput{ID: id, Registration: m.regs[id]}), m.checkAvailable()
	}
	dry, err := m.Plan(ctx, api.WhatIf{})
	if err != nil {
		return api.Explanation{}, err
	}
	k := explain.FleetInput{Target: m.plan.target, Preview: dry.Report, Last: dry.Last}
	node := id
	switch kind {
	case api.SubjectPlacement:
		p, err := m.Placement(ctx, id)
		if err != nil {
			return api.Explanation{}, err
		}
		k.Placed, node, k.DesiredVersion = &p, p.NodeID, p.Version
		k.LastChange = &api.ExplainedChange{Number: 2, At: noon, By: "system", Reason: "planned", Lines: []api.PlanLine{{Text: p.Name + " on web1 is up"}}}
	case api.SubjectDisk:
		ds, err := api.All(ctx, m.Disks, api.DiskFilter{})
		if err != nil {
			return api.Explanation{}, err
		}
		k.Disk, node = &ds[0], ds[0].NodeID
	}
	k.Node, err = m.Node(ctx, node)
	return explain.Fleet(k), err
}
