package planner

import (
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file is the gate for giving up data. A placement that has data is removed only on evidence of
// a copy, or after an operator has abandoned it (abandon.go). blueprint.DataGivenUp checks the result.

// dataBlocker returns why removing the given placements of a module, all on node n, could give up
// data that has no copy, or "". No override skips this check.
func (p *plan) dataBlocker(k *moduleState, n *node, at ...int) string {
	if reason := p.handOverBlocker(k, n, at...); reason != "" {
		return reason
	}
	asked := false
	for _, i := range at {
		switch pl := &n.now.Placements[i]; {
		case p.needsEvacuation(pl): // the application knows better than a count of placements
			asked = true
		case !p.isProtected(k, pl):
		case k.desired == nil:
			return "its module is being removed"
		case pl.Guest != "":
			return p.needRelease(n, pl, "its guest has local disks")
		case p.lacksEvidence(k, pl):
			return p.needRelease(n, pl, noEvidence)
		default:
			if reason := p.copyBlocker(k, n, pl, at); reason != "" {
				return reason
			}
		}
	}
	if asked {
		return p.confirmAnswers(n)
	}
	return ""
}

const noEvidence = "it holds data, and its module has no caught_up check or evacuate command to show that there is a copy"

// isProtected reports whether pl has data that no operator has given up.
func (p *plan) isProtected(k *moduleState, pl *api.BlueprintPlacement) bool {
	m := k.desired
	return blueprint.HasData(pl, p.versionOf(pl)) && (m == nil || m.HoldsData() || pl.AbandonedFor != m.Version)
}

// lacksEvidence reports whether nothing could show that another placement of a desired module has
// the data of pl. A replacement would start empty.
func (p *plan) lacksEvidence(k *moduleState, pl *api.BlueprintPlacement) bool {
	return p.isProtected(k, pl) && !p.needsEvacuation(pl) && !k.desired.ChecksCatchUp()
}

// copyBlocker returns why no placement besides the given ones is known to have caught up with pl, or "".
func (p *plan) copyBlocker(k *moduleState, n *node, pl *api.BlueprintPlacement, leaving []int) string {
	if isPinnedTo(k.desired, n) {
		return p.needRelease(n, pl, "it holds data and is pinned to this node; pin "+k.name+" elsewhere")
	}
	isChecked := func(r ref) bool {
		other, o := p.at(r)
		return (other != n || !slices.Contains(leaving, r.at)) && p.isReliable(k, other, r.at) && p.versionOf(o).ChecksCatchUp()
	}
	switch others, reason := p.countOthers(k, n, forDeparture, leaving, 1); {
	case others > 0 && reason == "" && !slices.ContainsFunc(k.all, isChecked):
		return "it holds data and no other placement has a version with the caught_up check yet"
	case others > 0:
		return reason
	case k.desired.Place.Replicas == 0:
		return p.needRelease(n, pl, "it holds data and no other placement is up")
	case k.desired.StartsFirst():
		return "it holds data and no other replica is up"
	}
	return p.needRelease(n, pl, "it holds data and no other replica is up; set the module's moves to surge")
}

// needRelease reports, once in a plan, that pl waits for an operator to give up its data. It returns reason.
func (p *plan) needRelease(n *node, pl *api.BlueprintPlacement, reason string) string {
	if p.unreleased == nil {
		p.unreleased = map[string]bool{}
	}
	if !p.unreleased[pl.ID] {
		p.unreleased[pl.ID] = true
		about := n.subjectOf(pl)
		if pl.Retained {
			about.reason = api.PlanRetainedData
		}
		p.reportNeed(about, api.AttentionDataWaiting, api.ReleaseCommand(pl.ID),
			"%s on %s needs an operator: %s; to abandon the data", pl.Name, n.title(), reason)
	}
	return reason
}

// dropBlocker returns why pl may not get version m, which drops some of its data, or nil.
func (p *plan) dropBlocker(pl *api.BlueprintPlacement, m *module.Module) rejection {
	if dropped := droppedData(pl, p.versionOf(pl), m); dropped != "" {
		return versionDropsData.with(dropped, api.ReleaseCommand(pl.ID))
	}
	return nil
}

// droppedData names what pl would lose by changing from version old to m, unless an operator has accepted that.
func droppedData(pl *api.BlueprintPlacement, old, m *module.Module) string {
	if pl.Version == m.Version || pl.AbandonedFor == m.Version || !blueprint.HasData(pl, old) {
		return ""
	}
	return m.DroppedData(pl.Inputs, old, pl.Inputs)
}

// movedData returns the variables that would change the path of the data of pl, a placement of version
// m, if it got inputs. It also names that data.
func movedData(pl *api.BlueprintPlacement, m *module.Module, inputs map[string]string) (variables []string, data string) {
	for name, old := range pl.Inputs {
		if value, isUsed := inputs[name]; isUsed && value != old && blueprint.HasData(pl, m) {
			changed := maps.Clone(pl.Inputs)
			changed[name] = value
			if dropped := m.DroppedData(changed, m, pl.Inputs); dropped != "" {
				variables, data = append(variables, name), max(data, dropped)
			}
		}
	}
	slices.Sort(variables)
	return variables, data
}

// keepDataPath undoes the changes in inputs that would make placement r look for its data in another
// place, unless an operator has accepted that.
func (p *plan) keepDataPath(r ref, inputs map[string]string) {
	n, pl := p.at(r)
	switch variables, data := movedData(pl, p.versionOf(pl), inputs); {
	case len(variables) > 0 && !pl.AbandonedPath:
		for _, name := range variables {
			inputs[name] = pl.Inputs[name]
		}
		p.needRelease(n, pl, fmt.Sprintf("it keeps its earlier %s, because the new value would move its data (%s); undo that change",
			api.JoinList(variables), data))
	case len(variables) == 0 && pl.AbandonedPath && !n.keepsPlacements():
		n.editPlacement(r.at).AbandonedPath = false
		p.reportDone(n.subjectOf(pl), "the data of %s on %s is protected again: its path no longer changes", pl.Name, n.title())
	}
}

// retainedBlocker returns which data of a removed module blocks the removal of a disk, or "". An empty
// disk means the whole node. An approved erasure may follow the removal.
func (p *plan) retainedBlocker(n *node, disk string) (first string) {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.Retained && (disk == "" || pl.Disk == disk) && blueprint.HasData(pl, p.versionOf(pl)) {
			p.needRelease(n, pl, "the data that it left blocks a removal; deploy module "+pl.Module+" again")
			if first == "" {
				first = "it has data that " + pl.Name + " left behind"
			}
		}
	}
	return first
}

// unpinnedData returns a placement that is no longer pinned and must not be replaced by an empty one, or nil.
func (p *plan) unpinnedData(k *moduleState) (*node, *api.BlueprintPlacement) {
	for i := 0; len(k.desired.Place.Pinned) > 0 && i < len(k.all); i++ {
		if n, pl := p.at(k.all[i]); !pl.HasEnded() && p.lacksEvidence(k, pl) && !isPinnedTo(k.desired, n) {
			return n, pl
		}
	}
	return nil, nil
}

// staleDataReason returns why a new placement of a module could pick up old data on node n, or nil.
func (n *node) staleDataReason(name string) rejection {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.LeftData() && pl.Module == name {
			return holdsStaleData
		}
	}
	return nil
}

// reuseData stops listing the data that a module left in the slot to which pl has returned. No other
// placement has taken over meanwhile, so the data is not stale.
func (p *plan) reuseData(n *node, pl *api.BlueprintPlacement) {
	for at := range n.now.Placements {
		if old := &n.now.Placements[at]; old.HasEnded() && old.Abandoned && old.Module == pl.Module && old.Disk == pl.Disk {
			n.editPlacement(at).Abandoned = false
			p.reportDone(n.subjectOf(pl), "%s finds the data that it left on %s", pl.Name, n.title())
		}
	}
}

// dropLeftData stops listing data whose node or disk has left the fleet.
func (p *plan) dropLeftData(n *node) {
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if !pl.LeftData() || n.in == nil {
			continue
		}
		d := n.disk(pl.Disk)
		if !n.isGone() && (pl.Disk == "" || d != nil && d.Policy != api.DiskPolicyExpunged && d.State != api.DiskDecommissioned) {
			continue
		}
		pl = n.editPlacement(at)
		if blueprint.HasData(pl, p.versionOf(pl)) { // its module may return without it, and must then forget it
			pl.State = api.PlacementLost
			p.endTasks(n, pl)
		}
		pl.Retained, pl.Abandoned = false, false
		p.reportDone(n.subjectOf(pl), "the data that %s left on %s is no longer in the fleet", pl.Name, n.title())
	}
}
