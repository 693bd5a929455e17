package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// This file sums up what a change does to each module, for the impact preview. Each kind of change
// only has to provide an effectFunc, which says what happens to one placement.

// A fate is what happens to a placement.
type fate int

const (
	fateStays fate = iota
	fateStops
	fateRestarts
	fateChanges // a rollout updates and verifies it, but none of its workloads restarts
	fateMoves
	fateEnds
	fateWaits     // it has to stop, restart or move, but cannot yet
	fateUnmanaged // it keeps running, but gets no updates and does not count as available
	fateKept      // it keeps running on a drained node, and does not count as available
)

// An effect is what a change does to one placement.
type effect struct {
	fate      fate
	to        string // the name of the node that it moves to, if that is known
	atOnce    bool   // it is interrupted outside the disruption budget
	inTurn    bool   // it stops for its node's reboot, and is back before the budget allows the next reboot
	abandons  bool   // ending it abandons data, so the operator must confirm by naming the module
	avoidable bool   // like abandons, but only if the placement has the last copy of its data
}

// An effectFunc returns the effect of a change on pl, a placement of version m on node n.
type effectFunc func(n *node, pl *api.BlueprintPlacement, m *module.Module) effect

// sumEffects returns an impact for each module whose placements are affected, sorted by name.
func sumEffects(in Input, effectOf effectFunc) (all []api.Impact) {
	p, health := loadPlan(&in, newInvalidDeclarations()), Health(in)
	for _, name := range sortedKeys(p.moduleStates) {
		counts := &api.Effect{Minimum: health.Modules[name].Minimum}
		s := effectSum{Impact: api.Impact{Module: name, Effect: counts}}
		for _, r := range p.moduleStates[name].placements {
			n, pl := p.resolve(r)
			if m := p.versionOf(pl); m != nil && !pl.HasEnded() {
				s.add(n, pl, m, effectOf(n, pl, m), health.Placements[pl.ID].Health == api.Healthy)
			}
		}
		if s.affected {
			all = append(all, s.finish())
		}
	}
	return all
}

// shortName returns the name by which the impact preview refers to the node.
func (n *Node) shortName() string { return cmp.Or(n.Hostname, n.Serial, n.ID) }

// An effectSum collects the effects on the placements of one module.
type effectSum struct {
	api.Impact
	affected bool        // something happens to at least one placement
	inTurn   map[int]int // by node index: how many healthy placements are down while that node reboots
	forced   bool        // a node in inTurn is exempt from the disruption budget

	losesData    bool // a placement with data ends
	losesGuest   bool // the ending placement has a virtual machine with local disks
	checksCopies bool // the module can check that other placements have a copy of the data
	avoidable    bool // the operator must confirm the end if it loses the last copy of the data
	hasCopy      bool // a remaining placement may have the same data
}

// add adds effect e on pl, a placement of version m on node n. The argument healthy says
// whether the placement is healthy before the change.
func (s *effectSum) add(n *node, pl *api.BlueprintPlacement, m *module.Module, e effect, healthy bool) {
	name, sum := n.planned.ID, s.Effect
	if n.input != nil {
		name = n.input.shortName()
	}
	if !pl.Declared() && slices.Contains([]fate{fateStops, fateRestarts, fateChanges}, e.fate) { // it is not running
		e = effect{}
	}
	if e.fate == fateRestarts && !slices.ContainsFunc(m.Resources, func(r resource.Resource) bool { return r.IsWorkload() }) {
		e.fate = fateChanges // it has nothing that could restart
	}
	s.Total++
	s.affected = s.affected || e.fate != fateStays
	switch e.fate {
	case fateStops:
		sum.Stops = append(sum.Stops, name)
	case fateRestarts:
		sum.Restarts = append(sum.Restarts, name)
	case fateChanges:
		sum.Changes = append(sum.Changes, name)
	case fateMoves:
		sum.Moves = append(sum.Moves, api.ImpactMove{From: name, To: e.to})
	case fateWaits:
		sum.Waits = append(sum.Waits, name)
	case fateUnmanaged:
		sum.Unmanaged = append(sum.Unmanaged, name)
	case fateKept:
		sum.Kept = append(sum.Kept, name)
	case fateEnds:
		s.Ended++
		s.Nodes = append(s.Nodes, name)
		s.AbandonsData = s.AbandonsData || e.abandons
	}

	// Count the placements that are available after the change.
	switch {
	case e.atOnce && pl.Declared():
		sum.Interrupted++
	case !healthy, e.fate == fateEnds, e.fate == fateUnmanaged, e.fate == fateKept:
	case e.fate != fateStops:
		sum.Available++
	case e.inTurn:
		sum.Available++ // nodes reboot one at a time; finish subtracts the most that one reboot takes down
		if s.inTurn == nil {
			s.inTurn = map[int]int{}
		}
		s.inTurn[n.index]++
		s.forced = s.forced || n.isForced()
	}
	s.addData(n, pl, m, e, healthy)
}

// addData records whether the data of a placement is lost with it, or remains as a possible copy.
func (s *effectSum) addData(n *node, pl *api.BlueprintPlacement, m *module.Module, e effect, healthy bool) {
	switch {
	case !blueprint.HasData(pl, m):
	case e.fate == fateEnds:
		s.losesData = true
		s.losesGuest = pl.Guest != ""
		s.checksCopies = m.ChecksCopies()
		s.avoidable = s.avoidable || e.avoidable
	case healthy, pl.IsSuspended() && n.isApprovedAndConnected():
		s.hasCopy = true
	}
}

// finish returns the module's impact, once all its placements have been added.
func (s *effectSum) finish() api.Impact {
	e := s.Effect
	down := 0 // the most placements that the reboot of one node takes down
	for _, count := range s.inTurn {
		down = max(down, count)
	}
	// The budget holds back a reboot that would take the module below its minimum.
	if spare := max(e.Available-e.Minimum, 0); down > spare && !s.forced {
		down = spare
		e.HeldBack = true
	}
	e.Available -= down
	e.LastCopy = s.losesGuest || s.losesData && !s.hasCopy // a guest's local disks never have another copy
	e.CopiesUnchecked = s.losesData && !e.LastCopy && !s.checksCopies
	s.AbandonsData = s.AbandonsData || e.LastCopy && s.avoidable
	for _, names := range [][]string{s.Nodes, e.Stops, e.Restarts, e.Changes, e.Waits, e.Unmanaged, e.Kept} {
		slices.Sort(names)
	}
	slices.SortFunc(e.Moves, func(a, b api.ImpactMove) int { return cmp.Compare(a.From, b.From) })
	s.Nodes = slices.Compact(s.Nodes)
	return s.Impact
}
