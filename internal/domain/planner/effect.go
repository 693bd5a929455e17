package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file counts what a change does to each module. A kind of change only has to say what happens
// to one placement.

// A fate is what happens to a placement.
type fate int

const (
	fateStays fate = iota
	fateStops
	fateRestarts
	fateMoves
	fateEnds
	fateWaits
	fateUnmanaged // it keeps running, but gets no updates and does not count as available
	fateKept      // it keeps running on a drained node, and does not count as available
)

// An effect is what a change does to one placement.
type effect struct {
	fate      fate
	to        string // the node that it moves to, if that is known
	atOnce    bool   // outside the disruption budget
	inTurn    bool   // it stops for its node's reboot, and is back before the budget allows the next
	abandons  bool   // its end needs a confirmation that names the module
	avoidable bool   // the same, but only if it has the last copy of its data
}

type effectFunc func(n *node, pl *api.BlueprintPlacement, m *module.Module) effect

// sumEffects returns an impact for each module whose placements are affected, sorted by name.
func sumEffects(in Input, effectOf effectFunc) (all []api.Impact) {
	p, health := loadPlan(&in, newInvalidDeclarations()), Health(in)
	for _, name := range sortedKeys(p.moduleStates) {
		s := effectSum{Impact: api.Impact{Module: name, Effect: &api.Effect{Minimum: health.Modules[name].Minimum}}}
		for _, r := range p.moduleStates[name].all {
			n, pl := p.at(r)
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

// shortName names a node in an impact.
func (n *Node) shortName() string { return cmp.Or(n.Hostname, n.Serial, n.ID) }

// An effectSum collects the effects on the placements of one module.
type effectSum struct {
	api.Impact
	affected bool
	inTurn   map[int]int // by node: the healthy placements that are down during its turn
	forced   bool        // one of those nodes is exempt from the budget

	losesData, losesGuest bool // of the placements that end
	avoidable             bool
	hasCopy               bool // a remaining placement may have the same data
	checksCopies          bool
}

func (s *effectSum) add(n *node, pl *api.BlueprintPlacement, m *module.Module, e effect, healthy bool) {
	name, sum := n.now.ID, s.Effect
	if n.in != nil {
		name = n.in.shortName()
	}
	if !pl.Declared() && (e.fate == fateStops || e.fate == fateRestarts) { // it is not running
		e = effect{}
	}
	s.Total, s.affected = s.Total+1, s.affected || e.fate != fateStays
	switch e.fate {
	case fateStops:
		sum.Stops = append(sum.Stops, name)
	case fateRestarts:
		sum.Restarts = append(sum.Restarts, name)
	case fateMoves:
		sum.Moves = append(sum.Moves, api.ImpactMove{From: name, To: e.to})
	case fateWaits:
		sum.Waits = append(sum.Waits, name)
	case fateUnmanaged:
		sum.Unmanaged = append(sum.Unmanaged, name)
	case fateKept:
		sum.Kept = append(sum.Kept, name)
	case fateEnds:
		s.Ended, s.Nodes, s.AbandonsData = s.Ended+1, append(s.Nodes, name), s.AbandonsData || e.abandons
	}
	switch {
	case e.atOnce && pl.Declared():
		sum.Interrupted++
	case !healthy || e.fate == fateEnds || e.fate == fateUnmanaged || e.fate == fateKept:
	case e.fate != fateStops:
		sum.Available++
	case e.inTurn:
		if sum.Available++; s.inTurn == nil {
			s.inTurn = map[int]int{}
		}
		s.inTurn[n.index]++
		s.forced = s.forced || n.isForced()
	}
	s.addData(n, pl, m, e, healthy)
}

// addData notes a placement's data. A guest's local disks have no other copy.
func (s *effectSum) addData(n *node, pl *api.BlueprintPlacement, m *module.Module, e effect, healthy bool) {
	switch {
	case !blueprint.HasData(pl, m):
	case e.fate == fateEnds:
		s.losesData, s.losesGuest, s.checksCopies = true, pl.Guest != "", m.ChecksCopies()
		s.avoidable = s.avoidable || e.avoidable
	default:
		s.hasCopy = s.hasCopy || healthy || pl.IsSuspended() && n.isAlive()
	}
}

func (s *effectSum) finish() api.Impact {
	e, down := s.Effect, 0
	for _, n := range s.inTurn {
		down = max(down, n)
	}
	if spare := max(e.Available-e.Minimum, 0); down > spare && !s.forced { // requestStop does not allow that turn
		down, e.HeldBack = spare, true
	}
	e.Available -= down
	e.LastCopy = s.losesGuest || s.losesData && !s.hasCopy
	e.CopiesUnchecked = s.losesData && !e.LastCopy && !s.checksCopies
	s.AbandonsData = s.AbandonsData || e.LastCopy && s.avoidable
	for _, names := range [][]string{s.Nodes, e.Stops, e.Restarts, e.Waits, e.Unmanaged, e.Kept} {
		slices.Sort(names)
	}
	slices.SortFunc(e.Moves, func(a, b api.ImpactMove) int { return cmp.Compare(a.From, b.From) })
	s.Nodes = slices.Compact(s.Nodes)
	return s.Impact
}
