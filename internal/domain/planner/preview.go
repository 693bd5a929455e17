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

// simulate is Preview, and calls visit with each blueprint.
func simulate(in Input, visit func(*api.Blueprint)) api.PlanPreview {
	b, report := Plan(in)
	visit(&b)
	d := api.PlanPreview{Diff: in.namedDiff(in.Parent, &b), Report: report}
	quiet, id := 0, in.ID
	if report.Blueprint == "" {
		quiet = 1
	}
	for len(d.LaterSteps) < maxPreviewSteps {
		was := &b
		in = in.afterApplying(was)
		in.ID = fmt.Sprintf("%s+%d", id, len(d.LaterSteps)+1)
		next, report := Plan(in)
		if report.Blueprint == "" {
			if quiet++; quiet > 1 { // the first unchanged plan may predate the last step's effects
				d.Final = &report
				return d
			}
			continue
		}
		quiet = 0
		d.LaterSteps = append(d.LaterSteps, api.PlannedStep{Diff: in.namedDiff(was, &next), Report: report})
		b = next
		visit(&b)
	}
	return d
}

func (in *Input) namedDiff(was, is *api.Blueprint) api.BlueprintDiff {
	if was == nil {
		was = &api.Blueprint{}
	}
	serials := make(map[string]string, len(in.Nodes))
	for i := range in.Nodes {
		serials[in.Nodes[i].ID] = in.Nodes[i].Serial
	}
	return blueprint.NameBySerial(blueprint.Diff(was, is), func(id string) string { return serials[id] })
}

// afterApplying returns the input as it would be once b is applied.
func (in Input) afterApplying(b *api.Blueprint) Input {
	in.Parent, in.Nodes, in.assumeVerified = b, slices.Clone(in.Nodes), true
	in.Cleaned = maps.Clone(in.Cleaned)
	if in.Cleaned == nil {
		in.Cleaned = map[string]bool{}
	}
	at := make(map[string]int, len(in.Nodes))
	for i := range in.Nodes {
		at[in.Nodes[i].ID] = i
	}
	for i := range b.Nodes {
		share := &b.Nodes[i]
		for k := range share.Placements {
			if p := &share.Placements[k]; IsFinished(p) {
				in.Cleaned[p.ID] = true
			}
		}
		if k, there := at[share.ID]; there {
			in.Nodes[k].simulateApply(b, share)
		}
	}
	return in
}

// simulateApply updates the node as if it had applied its part of a blueprint. A
// disconnected or expunged agent applies nothing.
func (n *Node) simulateApply(b *api.Blueprint, share *api.BlueprintNode) {
	if leaves := n.Policy == api.PolicyGracefulRemove || n.Policy == api.PolicyExpunged; share.State != api.NodeDecommissioned || leaves {
		n.State = share.State
	}
	n.Disks = slices.Clone(n.Disks)
	for _, d := range share.Disks {
		if k := slices.IndexFunc(n.Disks, func(x Disk) bool { return x.ID == d.ID }); d.Ready && k >= 0 {
			n.Disks[k].State = api.DiskDecommissioned
		}
	}
	if n.Seen == nil || n.Disconnected || n.Held || n.Policy == api.PolicyExpunged || share.State == api.NodeDecommissioned || share.Generation < n.Seen.CurrentGeneration {
		return
	}
	n.Floor = max(n.Floor, share.Generation)
	seen := *n.Seen
	seen.CurrentGeneration, seen.Reconciled, seen.Placements, seen.Age = share.Generation, share.Generation, nil, 0
	seen.ZoneVersion = b.Shared[resource.SharedZone].Version
	seen.Tasks = nil // pollTask assumes that every command succeeds
	used := map[string]bool{}
	for i := range share.Placements {
		if p := &share.Placements[i]; p.InDeclaration() {
			if used[p.Disk], used[p.Transient] = true, true; p.DeclaredStopped() {
				continue
			}
			next := SeenPlacement{ID: p.ID, Healthy: true, CaughtUp: true}
			if g := b.Guest(p.Guest); g != nil {
				next.Guest = previewGuest(g, p.ID)
			}
			// A placement that has failed does not recover unless it is restarted.
			if was := n.Seen.findPlacement(p.ID, i); was != nil && !was.Healthy && !was.Outdated && n.Seen.Reconciled >= p.Since && (p.Unverified == nil || was.Failed) && !p.InMigration() && !wasMigrating(was) {
				next = *was
			}
			seen.Placements = append(seen.Placements, next)
		}
	}
	seen.Disks = slices.Clone(seen.Disks)
	for i := range seen.Disks {
		seen.Disks[i].InUse = used[seen.Disks[i].ID]
	}
	n.Seen = &seen
}
