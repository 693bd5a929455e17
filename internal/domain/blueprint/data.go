package blueprint

import (
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// DataOf returns a description of the data that placement p has on node n: whose it is, and where it is.
func DataOf(n *api.BlueprintNode, p *api.BlueprintPlacement) api.PlacementData {
	return api.PlacementData{Placement: p.ID, Name: p.Name, Module: p.Module, Node: n.ID,
		NodeName: api.NodeTitle(n.ID, n.Hostname, ""), Disk: p.Disk, Ended: p.HasEnded(), Retained: p.Retained}
}

// LeftBehind returns the data that ended placements have left on the given nodes.
func LeftBehind(nodes ...api.BlueprintNode) (all []api.PlacementData) {
	for i := range nodes {
		for at := range nodes[i].Placements {
			if p := &nodes[i].Placements[at]; p.LeftData() {
				all = append(all, DataOf(&nodes[i], p))
			}
		}
		all = append(all, nodes[i].ReportedData...)
	}
	return all
}

// LeftOn returns the data that ended placements have left on one node of b. b may be nil.
func LeftOn(b *api.Blueprint, nodeID string) []api.PlacementData {
	if n := FindNode(b, nodeID); n != nil {
		return LeftBehind(*n)
	}
	return nil
}

// HasData reports whether placement p has data on its node that no operator has given up. m is the module
// version that p runs.
func HasData(p *api.BlueprintPlacement, m *module.Module) bool {
	if p.Guest != "" && m.Guest() != nil && !m.Guest().HasLocalDisks() { // the guest's disks are on shared storage
		return false
	}
	if p.Retained { // its module was removed, and its data was kept
		return true
	}
	hasStarted := p.Since > 0 && !p.HasEnded()
	return hasStarted && !p.Abandoned && m.HoldsData()
}

// KeepsData is like HasData, but also heeds the module's desired version, which may be nil. A version
// that declares data protects what the placement has written, even before the placement is updated.
func KeepsData(p *api.BlueprintPlacement, running, desired *module.Module) bool {
	return HasData(p, running) || desired != nil && HasData(p, desired)
}

// ProtectedData returns the data that forbids wiping a node, or one of its disks if disk is not "".
// b may be nil.
func ProtectedData(b *api.Blueprint, nodeID, disk string) (all []api.PlacementData) {
	n := FindNode(b, nodeID)
	if n == nil {
		return nil
	}
	for at := range n.Placements {
		p := &n.Placements[at]
		isSelected := disk == "" || p.Disk == disk
		if isSelected && KeepsData(p, VersionIn(b, p), desiredIn(b, p)) {
			all = append(all, DataOf(n, p))
		}
	}
	return append(all, DataOn(n.ReportedData, disk)...)
}

// DataOn returns a copy of the data that may be on the given disk, or of all the data if disk is "".
func DataOn(all []api.PlacementData, disk string) []api.PlacementData {
	return slices.DeleteFunc(slices.Clone(all), func(d api.PlacementData) bool { return disk != "" && !d.MayBeOn(disk) })
}

// FindNode returns a node's part of b, or nil. b may be nil.
func FindNode(b *api.Blueprint, id string) *api.BlueprintNode {
	if b == nil {
		return nil
	}
	i, found := slices.BinarySearchFunc(b.Nodes, id, compareNodeID)
	if !found {
		return nil
	}
	return &b.Nodes[i]
}

func compareNodeID(n api.BlueprintNode, id string) int { return strings.Compare(n.ID, id) }

// VersionIn returns the module version that p runs, or nil if b does not have it.
func VersionIn(b *api.Blueprint, p *api.BlueprintPlacement) *module.Module {
	return findVersion(b, p.Module, p.Version)
}

// ReachedVersion returns the last version that all placements of the desired version m's module have
// reached, or nil.
func ReachedVersion(b *api.Blueprint, m *module.Module) *module.Module {
	switch r := rolloutOf(b, m.Name); {
	case r.State == api.RolloutCompleted && (r.Verified >= r.Total || r.To.Version != m.Version):
		return findVersion(b, m.Name, r.To.Version)
	case r.From.Version != 0:
		return findVersion(b, m.Name, r.From.Version)
	}
	return nil
}

func findVersion(b *api.Blueprint, name string, version int64) *module.Module {
	for i := range b.Modules {
		if m := &b.Modules[i]; m.Version == version && m.Name == name {
			return m
		}
	}
	return nil
}

// An Abandonment is an operator's decision to give up the data of one placement.
type Abandonment struct {
	api.PlacementData
	// Version is a version of the placement's module, or 0. If it is set, the operator gives up only the data
	// that this version no longer keeps.
	Version int64
	// Path is set if a changed label or template value gives the placement's data a new path, and the
	// operator gives up only the data that stays behind at the old path.
	Path bool
	// Drops names an example of the data that Version or Path gives up.
	Drops string
	// Record is set if the data is reported by a node that an admin accepts, and becomes listed as left behind.
	Record bool
}

// Abandon returns a successor of the target blueprint, with the given ID and creation time, that records
// operators' decisions to give up data. A placement that has not ended may then be removed although its
// data has no copy. The data of a placement that has ended is no longer protected, or listed as left behind.
func Abandon(target *api.Blueprint, id string, now time.Time, decisions []Abandonment) (api.Blueprint, api.PlanReport) {
	b, report := *target, api.PlanReport{Parent: target.ID, Blueprint: id}
	b.ID, b.Parent = id, target.ID
	b.CreatedAt, b.Reason = now, "data is given up"
	b.Nodes = slices.Clone(b.Nodes)
	for _, a := range decisions {
		if a.Reported {
			report.Done = append(report.Done, abandonReported(&b, a))
			continue
		}
		n := FindNode(&b, a.Node)
		if n == nil {
			continue
		}
		i := slices.IndexFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.ID == a.Placement })
		// Ignore the decision if the placement has ended, returned or disappeared since it was made.
		if i < 0 || n.Placements[i].HasEnded() != a.Ended {
			continue
		}
		n.Placements = slices.Clone(n.Placements)
		p, what := &n.Placements[i], "abandoned"
		switch {
		case a.Version != 0:
			p.AbandonedFor, what = a.Version, "abandoned where the new version drops it"
		case a.Path:
			p.AbandonedPath, what = true, "abandoned at its old path"
		case !a.Ended:
			p.Abandoned = true
		default:
			// If the module is deployed again, its application must be told that this member is gone.
			if p.Retained && VersionIn(&b, p).Commands().Forget != nil {
				p.Forget = &api.Forget{EndedAt: now, Hostname: n.Hostname, Address: n.Address}
			}
			p.Retained, p.Abandoned, p.Evacuation = false, false, nil
			what = "released"
		}
		report.Done = append(report.Done, api.PlanLine{Node: n.ID, Module: p.Module, Placement: p.ID,
			Text: "the data of " + a.Title() + " is " + what})
	}
	return b, report
}

// abandonReported adds a's data to its node's ReportedData in b or releases it, and returns the line for the report.
func abandonReported(b *api.Blueprint, a Abandonment) api.PlanLine {
	i, found := slices.BinarySearchFunc(b.Nodes, a.Node, compareNodeID)
	if !found { // nothing was planned before the backup
		b.Nodes = slices.Insert(b.Nodes, i, api.BlueprintNode{ID: a.Node, State: api.NodeInitializing})
	}
	n, what := &b.Nodes[i], "released"
	n.ReportedData = slices.DeleteFunc(slices.Clone(n.ReportedData), func(d api.PlacementData) bool { return d == a.PlacementData })
	if a.Record {
		n.ReportedData, what = append(n.ReportedData, a.PlacementData), "left behind"
	}
	return api.PlanLine{Node: n.ID, Module: a.Module, Text: "the data of " + a.Title() + " is " + what}
}

// DataGivenUp returns the placements' data that the old blueprint protects, and that the next blueprint
// gives up without evidence of a copy. Only an operator who names the data's module may make such a
// change. The old blueprint may be nil.
//
// DataGivenUp uses only the two blueprints, so it works no matter which code made the change. It cannot
// see the agents' reports, so the planner's own check is stricter about what counts as a copy.
func DataGivenUp(old, next *api.Blueprint) (all []api.PlacementData) {
	if old == nil {
		return nil
	}
	c := dataCheck{old: old, next: next}
	for i := range old.Nodes {
		oldNode := &old.Nodes[i]
		if len(oldNode.Placements) == 0 {
			continue
		}
		nextNode := FindNode(next, oldNode.ID)
		if nextNode == nil {
			nextNode = &api.BlueprintNode{State: api.NodeDecommissioned}
		}
		// A node whose placements have not changed shares their memory with the old blueprint.
		isUnchanged := len(nextNode.Placements) == len(oldNode.Placements) &&
			&nextNode.Placements[0] == &oldNode.Placements[0]
		if isUnchanged && nextNode.State == oldNode.State && len(nextNode.Disks) == 0 {
			continue
		}
		for at := range oldNode.Placements {
			if p := &oldNode.Placements[at]; HasData(p, VersionIn(old, p)) && !c.keeps(nextNode, p) {
				all = append(all, DataOf(oldNode, p))
			}
		}
	}
	return all
}

// CopiesCountedOn finds the modules from which the next blueprint removes a placement with data. It
// returns the IDs of the nodes and disks that hold those modules' remaining placements, because the
// removal is safe only while their copies of the data exist. The old blueprint may be nil.
func CopiesCountedOn(old, next *api.Blueprint) (ids []string) {
	if old == nil {
		return nil
	}
	losesCopy := map[string]bool{} // by module name
	for i := range next.Nodes {
		for _, removed := range next.Nodes[i].Placements {
			if removed.State != api.PlacementRemoved || removed.Retained {
				continue
			}
			hadData := func(p api.BlueprintPlacement) bool {
				return p.ID == removed.ID && !p.HasEnded() && HasData(&p, VersionIn(old, &p))
			}
			oldNode := FindNode(old, next.Nodes[i].ID)
			if oldNode != nil && slices.ContainsFunc(oldNode.Placements, hadData) {
				losesCopy[removed.Module] = true
			}
		}
	}
	if len(losesCopy) == 0 {
		return nil
	}
	for i := range next.Nodes {
		for _, p := range next.Nodes[i].Placements {
			if losesCopy[p.Module] && !p.HasEnded() {
				ids = append(ids, next.Nodes[i].ID)
				if p.Disk != "" {
					ids = append(ids, p.Disk)
				}
			}
		}
	}
	return ids
}

// A dataCheck decides whether the change from blueprint old to next keeps the data of a placement.
type dataCheck struct {
	old, next *api.Blueprint
	// live holds the IDs of the placements in the next blueprint that have not ended. caughtUp holds the
	// names of the modules with a live placement that has started and has a caught_up check, which is the
	// command that confirms that a placement's copy of the data is current. Both are filled on first use.
	live, caughtUp map[string]bool
}

// keeps reports whether the next blueprint keeps the data of p, or gives it up for an accepted
// reason. p is a placement of the old blueprint, and n is its node in the next one.
func (c *dataCheck) keeps(n *api.BlueprintNode, p *api.BlueprintPlacement) bool {
	m := VersionIn(c.old, p)
	// A placement that the next blueprint lacks counts as removed.
	next := &api.BlueprintPlacement{Placement: api.Placement{State: api.PlacementRemoved}}
	if i := slices.IndexFunc(n.Placements, func(o api.BlueprintPlacement) bool { return o.ID == p.ID }); i >= 0 {
		next = &n.Placements[i]
	}
	releasesDisk := func(d api.BlueprintDisk) bool { return d.ID == p.Disk && d.Ready }
	// Another version may take a disk or give it up. The comparison of the versions below judges that.
	followsVersion := next.Version != p.Version && (p.Disk == "" || next.Disk == "")
	switch {
	case next.State == api.PlacementLost: // an operator has expunged its node or disk
		return true
	case next.HasEnded() && !next.Retained:
		if c.hasMigrated(p) || p.AbandonedFor != 0 {
			return true
		}
		return !p.Retained && c.needsNoCopy(p, m)
	case next.Abandoned,
		next.AbandonedPath && !p.AbandonedPath,
		next.AbandonedFor != p.AbandonedFor && next.AbandonedFor != 0:
		return false // the next blueprint records a decision to abandon the data
	case next.Disk != p.Disk && !followsVersion, n.State == api.NodeDecommissioned, slices.ContainsFunc(n.Disks, releasesDisk):
		return false // the placement loses the disk or node that has the data
	}

	// The placement stays, but other inputs or another version may no longer use its data.
	if next.Version == p.Version {
		return p.AbandonedPath || !movesData(m, p.Inputs, next.Inputs)
	}
	// If the node reverted an update that was never verified, the blueprint follows it back to the older
	// version.
	followsRevert := p.Unverified != nil && next.Version < p.Version
	if next.Version == p.AbandonedFor || followsRevert {
		return true
	}
	inputs := next.Inputs
	if p.AbandonedPath { // an operator has accepted the new path, so compare only the versions
		inputs = p.Inputs
	}
	return VersionIn(c.next, next).DroppedData(inputs, m, p.Inputs) == ""
}

// movesData reports whether new values of a placement's template variables change where the module version
// m keeps its data. The arguments old and next hold the values before and after the change. A variable
// that had no value before counts as unchanged.
func movesData(m *module.Module, old, next map[string]string) bool {
	if len(next) == 0 || maps.Equal(old, next) {
		return false
	}
	was := maps.Clone(next)
	maps.Copy(was, old)
	return m.DroppedData(next, m, was) != ""
}

// hasMigrated reports whether p belongs to a guest and can end without losing the guest's disks:
// another placement owns the guest, or the guest has never booted.
func (c *dataCheck) hasMigrated(p *api.BlueprintPlacement) bool {
	if g := c.old.Guest(p.Guest); g != nil {
		if !g.Booted || g.Placement != p.ID {
			return true
		}
	}
	g := c.next.Guest(p.Guest)
	if g == nil {
		return false
	}
	return g.Booted && g.Placement != p.ID && g.Placement != ""
}

// needsNoCopy reports whether p, a placement of version m that has data, may end without an
// operator's decision. It may if it has never been up, if its data was being moved away by the module's
// evacuate command, or if a remaining placement of its module has a caught_up check, with which the planner
// verifies that another copy is current.
func (c *dataCheck) needsNoCopy(p *api.BlueprintPlacement, m *module.Module) bool {
	if c.live == nil {
		c.live, c.caughtUp = map[string]bool{}, map[string]bool{}
		for i := range c.next.Nodes {
			for at := range c.next.Nodes[i].Placements {
				other := &c.next.Nodes[i].Placements[at]
				if other.HasEnded() {
					continue
				}
				c.live[other.ID] = true
				if !c.caughtUp[other.Module] && other.Since > 0 {
					c.caughtUp[other.Module] = VersionIn(c.next, other).ChecksCatchUp()
				}
			}
		}
	}
	isFirstStart := p.Declared() && p.Unverified != nil && !p.Unverified.Restarted
	wasNeverUp := p.State == api.PlacementReserved && (c.live[p.Replaces] || isFirstStart)
	isEvacuated := m.Evacuates() && p.Evacuation != nil && !p.Evacuation.Canceled
	return wasNeverUp || isEvacuated || c.caughtUp[p.Module]
}
