package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file keeps the planner from losing data. A placement that has data is removed only on evidence
// that the data has a copy, or after an operator has abandoned the data (abandon.go).
// blueprint.DataGivenUp checks the resulting blueprint.

// dataBlocker returns why removing a module's placements at the given indexes of node n could give
// up data that has no copy, or "". No override skips this check.
func (p *plan) dataBlocker(mod *moduleState, n *node, indexes ...int) string {
	if reason := p.handOverBlocker(mod, n, indexes...); reason != "" {
		return reason
	}
	isEvacuated := false
	for _, at := range indexes {
		switch pl := &n.planned.Placements[at]; {
		case p.needsEvacuation(pl): // its evacuate command has succeeded, which is the evidence of a copy
			isEvacuated = true
		case !p.isProtected(mod, pl):
		case mod.desired == nil:
			return "its module is being removed"
		case pl.Guest != "":
			return p.reportReleaseNeeded(n, pl, "its guest has local disks")
		case p.lacksEvidence(mod, pl):
			return p.reportReleaseNeeded(n, pl, noEvidence)
		default:
			if reason := p.copyBlocker(mod, n, pl, indexes); reason != "" {
				return reason
			}
		}
	}
	if isEvacuated { // the command's result must be recent
		return p.confirmAnswers(n)
	}
	return ""
}

const noEvidence = "it holds data, and its module has no caught_up check or evacuate command to show that there is a copy"

// isProtected reports whether pl has data that no operator has given up.
func (p *plan) isProtected(mod *moduleState, pl *api.BlueprintPlacement) bool {
	if !blueprint.KeepsData(pl, p.versionOf(pl), mod.desired) {
		return false
	}
	// An operator who has accepted a desired version that keeps no data has given up all of it.
	m := mod.desired
	return m == nil || m.HoldsData() || pl.AbandonedFor != m.Version
}

// lacksEvidence reports whether pl has protected data, and its module has neither an evacuate
// command nor a caught_up check to show that another placement has a copy. A replacement would start
// empty. mod.desired must not be nil.
func (p *plan) lacksEvidence(mod *moduleState, pl *api.BlueprintPlacement) bool {
	return p.isProtected(mod, pl) && !p.needsEvacuation(pl) && !mod.desired.ChecksCatchUp()
}

// copyBlocker returns "" if another placement has passed the module's caught_up check, and so has a copy
// of the data of pl. Otherwise it returns what the removal of pl waits for. leavingIndexes holds the
// indexes of the placements on node n that would be removed together; they do not count as copies.
func (p *plan) copyBlocker(mod *moduleState, n *node, pl *api.BlueprintPlacement, leavingIndexes []int) string {
	if isPinnedTo(mod.desired, n) {
		return p.reportReleaseNeeded(n, pl, "it holds data and is pinned to this node; pin "+mod.name+" elsewhere")
	}
	hasCheckedCopy := func(r placementRef) bool {
		otherNode, other := p.resolve(r)
		if otherNode == n && slices.Contains(leavingIndexes, r.at) {
			return false
		}
		return p.isReliable(mod, otherNode, r.at) && p.versionOf(other).ChecksCatchUp()
	}
	othersUp, reason := p.countOthers(mod, n, forDeparture, leavingIndexes, 1)
	switch {
	case othersUp > 0 && reason == "" && !slices.ContainsFunc(mod.placements, hasCheckedCopy):
		return "it holds data and no other placement has a version with the caught_up check yet"
	case othersUp > 0:
		return reason
	case mod.desired.Place.Replicas == 0:
		return p.reportReleaseNeeded(n, pl, "it holds data and no other placement is up")
	case mod.desired.StartsFirst():
		return "it holds data and no other replica is up"
	}
	return p.reportReleaseNeeded(n, pl, "it holds data and no other replica is up; set the module's moves to surge")
}

// reportReleaseNeeded reports that pl waits for an operator to give up its data, unless this pass has
// already reported that. It returns reason, for the caller to pass on.
func (p *plan) reportReleaseNeeded(n *node, pl *api.BlueprintPlacement, reason string) string {
	if p.unreleased == nil {
		p.unreleased = map[string]bool{}
	}
	if !p.unreleased[pl.ID] {
		p.unreleased[pl.ID] = true
		about := n.subjectOf(pl)
		if pl.Retained {
			about.reason = api.PlanRetainedData
		}
		p.reportNeed(about, api.AttentionDataWaiting, releaseRemedy(pl.ID),
			dataNeedsRelease, pl.Name, n.title(), reason)
	}
	return reason
}

// dropBlocker returns a rejection if updating pl to version m would drop data that no operator has
// given up, and otherwise nil.
func (p *plan) dropBlocker(pl *api.BlueprintPlacement, m *module.Module) rejection {
	if dropped := droppedData(pl, p.versionOf(pl), m); dropped != "" {
		return versionDropsData.with(dropped, api.ReleaseCommand(pl.ID))
	}
	return nil
}

// droppedData names data that pl would lose if its module version changed from old to m. It returns "" if
// there is none, or if an operator has accepted the loss.
func droppedData(pl *api.BlueprintPlacement, old, m *module.Module) string {
	if pl.Version == m.Version || pl.AbandonedFor == m.Version || !blueprint.HasData(pl, old) {
		return ""
	}
	return m.DroppedData(pl.Inputs, old, pl.Inputs)
}

// movedData returns the template variables whose change, from the value recorded in pl.Inputs to the
// value in the argument inputs, would change the path of pl's data. m is pl's module version. The
// second result names an example of the data that would move.
func movedData(pl *api.BlueprintPlacement, m *module.Module, inputs map[string]string) (variables []string, data string) {
	for name, old := range pl.Inputs {
		if value, isUsed := inputs[name]; isUsed && value != old && blueprint.HasData(pl, m) {
			changed := maps.Clone(pl.Inputs)
			changed[name] = value
			if dropped := m.DroppedData(changed, m, pl.Inputs); dropped != "" {
				variables = append(variables, name)
				data = max(data, dropped) // independent of the order of the map
			}
		}
	}
	slices.Sort(variables)
	return variables, data
}

// targetInputs returns the values that rollouts give placement pl, by the input's name.
func targetInputs(pl *api.BlueprintPlacement) map[string]string {
	inputs := map[string]string{}
	for _, c := range pl.Changes {
		inputs[c.Name] = c.Target()
	}
	return inputs
}

// checkDataPath reports a change of placement r's inputs that would make it look for its data at another path.
// revisionBlocker holds such a change until an operator has accepted the move (AbandonedPath). checkDataPath
// clears AbandonedPath once the path no longer changes.
func (p *plan) checkDataPath(r placementRef) {
	n, pl := p.resolve(r)
	if pl.Changes == nil && !pl.AbandonedPath {
		return
	}
	variables, data := movedData(pl, p.versionOf(pl), targetInputs(pl))
	switch {
	case len(variables) > 0 && !pl.AbandonedPath:
		reason := fmt.Sprintf("it keeps its earlier %s, because the new value would move its data (%s); undo that change",
			api.JoinList(variables), data)
		p.reportReleaseNeeded(n, pl, reason)
	case len(variables) == 0 && pl.AbandonedPath:
		n.editPlacement(r.at).AbandonedPath = false
		p.reportDone(n.subjectOf(pl), dataProtectedAsPathStays, pl.Name, n.title())
	}
}

// retainedBlocker returns why the data that a removed module has left on a disk of node n blocks the
// removal of that disk, or "". If disk is "", it checks the whole node. The data has to block the
// removal because the disk may be erased afterwards.
func (p *plan) retainedBlocker(n *node, disk string) (first string) {
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		isSelected := disk == "" || pl.Disk == disk
		if pl.Retained && isSelected && blueprint.HasData(pl, p.versionOf(pl)) {
			p.reportReleaseNeeded(n, pl, "the data that it left blocks a removal; deploy module "+pl.Module+" again")
			if first == "" {
				first = "it has data that " + n.nameOf(pl) + " left behind"
			}
		}
	}
	if d := n.disk(disk); d != nil && d.Policy == api.DiskPolicyExpunged {
		return first
	}
	for _, d := range blueprint.DataOn(n.planned.ReportedData, disk) {
		about := subject{node: d.Node, disk: disk, reason: api.PlanRetainedData}
		p.reportNeed(about, api.AttentionDataWaiting, releaseRemedy(d.Placement),
			dataNeedsRelease, d.Name, n.title(), "the data that "+d.Module+" left blocks a removal")
		first = cmp.Or(first, "it has data that "+d.Module+" left behind")
	}
	return first
}

// unpinnedData applies to a module that lists its nodes by name (Place.Pinned). It returns a placement
// whose node is no longer on that list and whose data has no provable copy, or nil if there is none. A
// replacement on a newly listed node would start empty.
func (p *plan) unpinnedData(mod *moduleState) (*node, *api.BlueprintPlacement) {
	if len(mod.desired.Place.Pinned) == 0 {
		return nil, nil
	}
	for _, r := range mod.placements {
		if n, pl := p.resolve(r); !pl.HasEnded() && p.lacksEvidence(mod, pl) && !isPinnedTo(mod.desired, n) {
			return n, pl
		}
	}
	return nil, nil
}

// staleDataReason returns a rejection if an earlier placement of the named module has left data on
// the node, which a new placement could pick up. Otherwise it returns nil.
func (n *node) staleDataReason(name string) rejection {
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; pl.LeftData() && pl.Module == name {
			return holdsStaleData
		}
	}
	return nil
}

// reuseData clears Abandoned on any ended placement of the same module, node and disk as the new
// placement pl, because pl now uses the data that was left there. That data is not out of date,
// since no placement elsewhere has replaced the earlier one.
func (p *plan) reuseData(n *node, pl *api.BlueprintPlacement) {
	for at := range n.planned.Placements {
		old := &n.planned.Placements[at]
		sameSlot := old.Module == pl.Module && old.Disk == pl.Disk
		if sameSlot && old.HasEnded() && old.Abandoned {
			n.editPlacement(at).Abandoned = false
			p.reportDone(n.subjectOf(pl), dataFoundAgain, pl.Name, n.title())
		}
	}
}

// dropLeftData makes the blueprint forget the data that ended placements have left behind on node n,
// once the node, or the disk with the data, has left the fleet.
func (p *plan) dropLeftData(n *node) {
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if !pl.LeftData() || n.input == nil {
			continue
		}
		d := n.disk(pl.Disk)
		diskInFleet := d != nil && d.Policy != api.DiskPolicyExpunged && d.State != api.DiskDecommissioned
		if !n.hasLeftFleet() && (pl.Disk == "" || diskInFleet) {
			continue
		}
		pl = n.editPlacement(at)
		// If the module is deployed again, this placement cannot return. Treat it as lost, so that the
		// module's forget command runs for it.
		if blueprint.HasData(pl, p.versionOf(pl)) {
			pl.State = api.PlacementLost
			p.endTasks(n, pl)
		}
		pl.Retained, pl.Abandoned = false, false
		p.reportDone(n.subjectOf(pl), leftDataGone, pl.Name, n.title())
	}
}

// WithAbandoned adds to impacts that the given data is abandoned, and returns the result.
func WithAbandoned(impacts []api.Impact, all []api.PlacementData) []api.Impact {
	for _, d := range all {
		i := slices.IndexFunc(impacts, func(i api.Impact) bool { return i.Module == d.Module })
		if i < 0 {
			i = len(impacts)
			impacts = append(impacts, api.Impact{Module: d.Module})
		}
		impacts[i].AbandonsData = true
		impacts[i].Data = append(impacts[i].Data, d)
	}
	return impacts
}

// reportedLoss returns the reported data that would be lost with the given nodes and disks, and could still be rescued.
func reportedLoss(in *Input, nodes, disks map[string]bool) (all []api.PlacementData) {
	for i := range in.Nodes {
		n := &node{input: &in.Nodes[i]}
		data := in.Lost[n.input.ID].Data
		if planned := blueprint.FindNode(in.Parent, n.input.ID); planned != nil {
			data = slices.Concat(data, planned.ReportedData)
		}
		for _, d := range data {
			losesIt := func(disk Disk) bool { return disks[disk.ID] && d.MayBeOn(disk.ID) && n.diskWorks(disk.ID) }
			if n.isApprovedAndConnected() && (nodes[d.Node] || slices.ContainsFunc(n.input.Disks, losesIt)) {
				all = append(all, d)
			}
		}
	}
	return all
}

// reportedHolder returns a rejection if reported data keeps module name from using a disk of node n. A held node's data
// does not stop its own module, because adding that module again is how an operator keeps the data.
func (p *plan) reportedHolder(n *node, disk, name string) rejection {
	for _, d := range n.planned.ReportedData {
		if d.MayBeOn(disk) {
			return takenByLeftData.with(d.Module)
		}
	}
	for _, d := range p.input.Lost[n.planned.ID].Data {
		if d.Disk == disk && d.Module != name {
			return takenByLeftData.with(d.Module)
		}
	}
	return nil
}
