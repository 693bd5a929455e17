package planner

import (
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// maxPreviewSteps limits how far Preview looks ahead.
const maxPreviewSteps = 24

// Preview returns the changes of the next plan and of the plans that would follow until
// the fleet converges. It assumes that connected agents apply every declaration and
// nothing else changes.
func Preview(in Input) api.PlanPreview { return simulate(in, func(*api.Blueprint) {}) }

// simulate is like Preview, and also calls visit with the blueprint of each step.
func simulate(in Input, visit func(*api.Blueprint)) api.PlanPreview {
	b, report := Plan(in)
	visit(&b)
	d := api.PlanPreview{Diff: in.namedDiff(in.Parent, &b), Report: report}
	firstID := in.ID
	unchanged := 0 // plans in a row that changed nothing
	if report.Blueprint == "" {
		unchanged = 1
	}
	for len(d.LaterSteps) < maxPreviewSteps {
		previous := &b
		in = in.afterApplying(previous)
		in.ID = fmt.Sprintf("%s+%d", firstID, len(d.LaterSteps)+1)
		next, report := Plan(in)
		if report.Blueprint == "" {
			// One unchanged plan is not enough, because it may have run before the agents applied the last step.
			unchanged++
			if unchanged > 1 {
				d.Final = &report
				return d
			}
			continue
		}
		unchanged = 0
		d.LaterSteps = append(d.LaterSteps, api.PlannedStep{Diff: in.namedDiff(previous, &next), Report: report})
		b = next
		visit(&b)
	}
	return d
}

// namedDiff returns the differences between two blueprints, and names nodes without a hostname by
// their serial numbers. before may be nil.
func (in *Input) namedDiff(before, after *api.Blueprint) api.BlueprintDiff {
	if before == nil {
		before = &api.Blueprint{}
	}
	serials := make(map[string]string, len(in.Nodes))
	for i := range in.Nodes {
		serials[in.Nodes[i].ID] = in.Nodes[i].Serial
	}
	return blueprint.NameBySerial(blueprint.Diff(before, after), func(id string) string { return serials[id] })
}

// afterApplying returns the input as it would be once b is applied.
func (in Input) afterApplying(b *api.Blueprint) Input {
	in.Parent = b
	in.Nodes = slices.Clone(in.Nodes)
	in.previewSkipsWaits = true
	in.Cleaned = maps.Clone(in.Cleaned)
	if in.Cleaned == nil {
		in.Cleaned = map[string]bool{}
	}
	indexByID := make(map[string]int, len(in.Nodes))
	for i := range in.Nodes {
		indexByID[in.Nodes[i].ID] = i
	}
	for i := range b.Nodes {
		planned := &b.Nodes[i]
		for j := range planned.Placements {
			if pl := &planned.Placements[j]; IsFinished(pl) {
				in.Cleaned[pl.ID] = true
			}
		}
		if j, found := indexByID[planned.ID]; found {
			in.Nodes[j].simulateApply(b, planned)
		}
	}
	return in
}

// simulateApply updates the node as if its agent had applied the node's entry in blueprint b, which is
// plannedNode. The agent applies nothing if the node is disconnected, expunged, or on hold after a
// database restore.
func (n *Node) simulateApply(b *api.Blueprint, plannedNode *api.BlueprintNode) {
	isLeaving := n.Policy == api.PolicyGracefulRemove || n.Policy == api.PolicyExpunged
	if plannedNode.State != api.NodeDecommissioned || isLeaving {
		n.State = plannedNode.State
	}
	n.Disks = slices.Clone(n.Disks)
	for _, d := range plannedNode.Disks {
		if j := slices.IndexFunc(n.Disks, func(x Disk) bool { return x.ID == d.ID }); d.Ready && j >= 0 {
			n.Disks[j].State = api.DiskDecommissioned
		}
	}
	hasLeft := n.Policy == api.PolicyExpunged || plannedNode.State == api.NodeDecommissioned
	if hasLeft || n.Disconnected || n.Held {
		return
	}
	if n.Seen == nil || plannedNode.Generation < n.Seen.CurrentGeneration { // an agent rejects an older generation
		return
	}
	n.Floor = max(n.Floor, plannedNode.Generation)
	seen := *n.Seen
	seen.CurrentGeneration, seen.Reconciled = plannedNode.Generation, plannedNode.Generation
	seen.Placements, seen.Age = nil, 0
	seen.ZoneVersion = b.Shared[resource.SharedZone].Version
	seen.Tasks = nil          // pollTask assumes that every command succeeds
	used := map[string]bool{} // by disk ID
	for i := range plannedNode.Placements {
		pl := &plannedNode.Placements[i]
		if !pl.InDeclaration() {
			continue
		}
		used[pl.Disk], used[pl.Transient] = true, true
		if pl.DeclaredStopped() {
			continue
		}
		next := SeenPlacement{ID: pl.ID, Healthy: true, CaughtUp: true}
		if g := b.Guest(pl.Guest); g != nil {
			next.Guest = previewGuest(g, pl.ID)
		}
		// Assume that a failed placement stays failed, unless this blueprint restarts it. A restart raises
		// pl.Since above the generation that the agent has already applied.
		if last := n.Seen.findPlacement(pl.ID, i); n.Seen.Reconciled >= pl.Since && showsFailure(last, pl) {
			next = *last
		}
		seen.Placements = append(seen.Placements, next)
	}
	seen.Disks = slices.Clone(seen.Disks)
	for i := range seen.Disks {
		seen.Disks[i].InUse = used[seen.Disks[i].ID]
	}
	n.Seen = &seen
}

// showsFailure reports whether the agent's report on placement pl shows a real failure rather than a
// placement that is still starting or migrating. The report may be nil.
func showsFailure(seen *SeenPlacement, pl *api.BlueprintPlacement) bool {
	if seen == nil || seen.Healthy || seen.Outdated {
		return false
	}
	if pl.InMigration() || wasMigrating(seen) {
		return false
	}
	return pl.Unverified == nil || seen.Failed
}
