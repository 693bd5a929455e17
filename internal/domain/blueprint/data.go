package blueprint

import (
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// DataOf identifies the data of a placement of node n.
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
	}
	return all
}

// LeftOn is LeftBehind for one node of b, which may be nil.
func LeftOn(b *api.Blueprint, nodeID string) []api.PlacementData {
	if n := FindNode(b, nodeID); n != nil {
		return LeftBehind(*n)
	}
	return nil
}

// HasData reports whether p, a placement of version m, has data on its node that nobody has given up.
func HasData(p *api.BlueprintPlacement, m *module.Module) bool {
	if p.Guest != "" && m.Guest() != nil && !m.Guest().HasLocalDisks() { // they are on shared storage
		return false
	}
	return p.Retained || !p.HasEnded() && p.Since > 0 && !p.Abandoned && m.HoldsData()
}

// ProtectedData returns the data that forbids wiping a node, or one of its disks if disk is not "".
// b may be nil.
func ProtectedData(b *api.Blueprint, nodeID, disk string) (all []api.PlacementData) {
	n := FindNode(b, nodeID)
	for at := 0; n != nil && at < len(n.Placements); at++ {
		if p := &n.Placements[at]; (disk == "" || p.Disk == disk) && HasData(p, VersionIn(b, p)) {
			all = append(all, DataOf(n, p))
		}
	}
	return all
}

// FindNode returns a node's part of b, or nil. b may be nil.
func FindNode(b *api.Blueprint, id string) *api.BlueprintNode {
	if b == nil {
		return nil
	}
	i, found := slices.BinarySearchFunc(b.Nodes, id, func(n api.BlueprintNode, id string) int { return strings.Compare(n.ID, id) })
	if !found {
		return nil
	}
	return &b.Nodes[i]
}

// VersionIn returns the version of its module that p runs, or nil.
func VersionIn(b *api.Blueprint, p *api.BlueprintPlacement) *module.Module {
	return findVersion(b, p.Module, p.Version)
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
	// Version, unless 0, limits the decision to what an update to that version drops.
	Version int64
	Path    bool   // it is limited to what the placement leaves at a path that its variables no longer give
	Drops   string // names some of that
}

// Abandon returns a child of target that records the decisions. A placement that has not ended may
// then leave without a copy, and the data of one that has is no longer listed.
func Abandon(target *api.Blueprint, id string, at time.Time, all []Abandonment) (api.Blueprint, api.PlanReport) {
	b, report := *target, api.PlanReport{Parent: target.ID, Blueprint: id}
	b.ID, b.Parent, b.CreatedAt, b.Reason, b.Nodes = id, target.ID, at, "data is given up", slices.Clone(b.Nodes)
	for _, a := range all {
		n := FindNode(&b, a.Node)
		if n == nil {
			continue
		}
		i := slices.IndexFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.ID == a.Placement })
		if i < 0 || n.Placements[i].HasEnded() != a.Ended { // the decision was about something else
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
			if p.Retained && VersionIn(&b, p).Commands().Forget != nil { // the module may return without it
				p.Forget = &api.Forget{EndedAt: at, Hostname: n.Hostname, Address: n.Address}
			}
			p.Retained, p.Abandoned, p.Evacuation, what = false, false, nil, "released"
		}
		report.Done = append(report.Done, api.PlanLine{Node: n.ID, Module: p.Module, Placement: p.ID,
			Text: "the data of " + a.Title() + " is " + what})
	}
	return b, report
}

// DataGivenUp returns the data that is protected in blueprint old, which may be nil, and that next
// gives up without evidence of a copy. Only an operator who names its module may make that change.
//
// It judges the result alone, and so holds for any producer of blueprints. It cannot see reports, so
// the planner's gate is stricter about what counts as a copy.
func DataGivenUp(old, next *api.Blueprint) (all []api.PlacementData) {
	c := dataCheck{old: old, next: next}
	for i := 0; old != nil && i < len(old.Nodes); i++ {
		was := &old.Nodes[i]
		if len(was.Placements) == 0 {
			continue
		}
		is := FindNode(next, was.ID)
		if is == nil {
			is = &api.BlueprintNode{State: api.NodeDecommissioned}
		}
		shared := len(is.Placements) == len(was.Placements) && &is.Placements[0] == &was.Placements[0]
		if shared && is.State == was.State && len(is.Disks) == 0 {
			continue
		}
		for at := range was.Placements {
			if p := &was.Placements[at]; HasData(p, VersionIn(old, p)) && !c.keeps(is, p) {
				all = append(all, DataOf(was, p))
			}
		}
	}
	return all
}

// CopiesCountedOn returns the IDs of the nodes and disks that have the remaining copies of each module
// of which next removes a placement with data. old may be nil.
func CopiesCountedOn(old, next *api.Blueprint) (ids []string) {
	losesCopy := map[string]bool{}
	for i := 0; old != nil && i < len(next.Nodes); i++ {
		for _, now := range next.Nodes[i].Placements {
			if now.State != api.PlacementRemoved || now.Retained {
				continue
			}
			if was := FindNode(old, next.Nodes[i].ID); was != nil && slices.ContainsFunc(was.Placements, func(p api.BlueprintPlacement) bool {
				return p.ID == now.ID && !p.HasEnded() && HasData(&p, VersionIn(old, &p))
			}) {
				losesCopy[now.Module] = true
			}
		}
	}
	for i := 0; len(losesCopy) > 0 && i < len(next.Nodes); i++ {
		for _, p := range next.Nodes[i].Placements {
			if losesCopy[p.Module] && !p.HasEnded() {
				if ids = append(ids, next.Nodes[i].ID); p.Disk != "" {
					ids = append(ids, p.Disk)
				}
			}
		}
	}
	return ids
}

type dataCheck struct {
	old, next *api.Blueprint
	// The placements of next that have not ended, and the modules for which one of them checks
	// that it is caught up. They are collected on first use.
	live, caughtUp map[string]bool
}

// keeps reports whether the data of p is safe in the next blueprint, in which its node is n.
func (c *dataCheck) keeps(n *api.BlueprintNode, p *api.BlueprintPlacement) bool {
	m, now := VersionIn(c.old, p), &api.BlueprintPlacement{Placement: api.Placement{State: api.PlacementRemoved}}
	if i := slices.IndexFunc(n.Placements, func(o api.BlueprintPlacement) bool { return o.ID == p.ID }); i >= 0 {
		now = &n.Placements[i]
	}
	switch {
	case now.State == api.PlacementLost: // an operator has expunged its node or disk
		return true
	case now.HasEnded() && !now.Retained:
		return c.hasMigrated(p) || p.AbandonedFor != 0 || !p.Retained && c.needsNoCopy(p, m)
	case now.Abandoned, now.AbandonedPath && !p.AbandonedPath, now.AbandonedFor != p.AbandonedFor && now.AbandonedFor != 0, now.Disk != p.Disk:
		return false
	case n.State == api.NodeDecommissioned,
		slices.ContainsFunc(n.Disks, func(d api.BlueprintDisk) bool { return d.ID == p.Disk && d.Ready }):
		return false
	}
	if now.Version == p.Version {
		return p.AbandonedPath || !movesData(m, p.Inputs, now.Inputs)
	}
	inputs := now.Inputs
	if p.AbandonedPath {
		inputs = p.Inputs
	}
	// A node that reverts a version takes it back from a placement that was never verified.
	return now.Version == p.AbandonedFor || p.Unverified != nil && now.Version < p.Version ||
		VersionIn(c.next, now).DroppedData(inputs, m, p.Inputs) == ""
}

// movesData reports whether new inputs change where version m keeps its data. A variable that is
// pinned for the first time does not.
func movesData(m *module.Module, old, next map[string]string) bool {
	if len(next) == 0 || maps.Equal(old, next) {
		return false
	}
	was := maps.Clone(next)
	maps.Copy(was, old)
	return m.DroppedData(next, m, was) != ""
}

// hasMigrated reports whether the guest of p has its disks with another placement, or has none yet.
func (c *dataCheck) hasMigrated(p *api.BlueprintPlacement) bool {
	own := func(g api.Guest) bool { return g.ID == p.Guest }
	was, is := slices.IndexFunc(c.old.Guests, own), slices.IndexFunc(c.next.Guests, own)
	return was >= 0 && (!c.old.Guests[was].Booted || c.old.Guests[was].Placement != p.ID) ||
		is >= 0 && c.next.Guests[is].Booted && c.next.Guests[is].Placement != p.ID && c.next.Guests[is].Placement != ""
}

// needsNoCopy reports whether p, of version m, may end: it has never been up, or its module has
// checked for a copy.
func (c *dataCheck) needsNoCopy(p *api.BlueprintPlacement, m *module.Module) bool {
	if c.live == nil {
		c.live, c.caughtUp = map[string]bool{}, map[string]bool{}
		for i := range c.next.Nodes {
			for at := range c.next.Nodes[i].Placements {
				if o := &c.next.Nodes[i].Placements[at]; !o.HasEnded() {
					c.live[o.ID] = true
					c.caughtUp[o.Module] = c.caughtUp[o.Module] || o.Since > 0 && VersionIn(c.next, o).ChecksCatchUp()
				}
			}
		}
	}
	arriving := p.State == api.PlacementReserved && (c.live[p.Replaces] || p.Declared() && p.Unverified != nil && !p.Unverified.Restarted)
	evacuated := m.Evacuates() && p.Evacuation != nil && !p.Evacuation.Canceled
	return arriving || evacuated || c.caughtUp[p.Module]
}
