package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// The planner never moves a replica only to improve its module's spread, because a move is a
// disruption. It reports the loss, and an operator asks for the move.

// A spreadRoom is what a module's replicas could be spread over.
type spreadRoom struct {
	values []string // of the spread label, sorted
	nodes  int
}

// reportLostSpread reports each module whose replicas are more crowded than the fleet requires.
func (p *plan) reportLostSpread() {
	rooms := map[string]*spreadRoom{}
	for _, k := range p.order {
		if m := k.desired; m != nil && m.Place.Spread != "" && m.Place.Replicas > 1 {
			if staying := p.settledReplicas(k); len(staying) == m.Place.Replicas {
				p.checkSpread(k, staying, rooms)
			}
		}
	}
}

// settledReplicas returns the replicas of a module, or nil while one of them is on its way elsewhere.
func (p *plan) settledReplicas(k *moduleState) []ref {
	all := make([]ref, 0, len(k.all))
	for _, r := range k.all {
		switch n, pl := p.at(r); {
		case pl.Gone():
		case n.in == nil || pl.HasEnded() || pl.State == api.PlacementMoving || p.departureReason(n, pl, k.desired) != noDeparture:
			return nil
		default:
			all = append(all, r)
		}
	}
	return all
}

func (p *plan) spreadRoom(m *module.Module, cache map[string]*spreadRoom) *spreadRoom {
	key := fmt.Sprint(m.Place.Spread, m.Place.Where, m.Place.ControlPlane)
	if cache[key] == nil {
		room, values := new(spreadRoom), map[string]bool{}
		for i := range p.nodes {
			in := p.nodes[i].in
			if in == nil || p.nodes[i].isGone() || in.Policy == api.PolicyGracefulRemove || m.Place.ControlPlane && !in.KeyHolder {
				continue
			}
			if value := in.Labels[m.Place.Spread]; value != "" && module.Selects(m.Place.Where, in.Labels) {
				values[value], room.nodes = true, room.nodes+1
			}
		}
		room.values, cache[key] = slices.Sorted(maps.Keys(values)), room
	}
	return cache[key]
}

func (p *plan) checkSpread(k *moduleState, staying []ref, rooms map[string]*spreadRoom) {
	label := k.desired.Place.Spread
	valueOf := func(r ref) string { return p.nodes[r.node].in.Labels[label] }
	inGroup := map[string]int{}
	for _, r := range staying {
		inGroup[valueOf(r)]++
	}
	if len(inGroup) == len(staying) {
		return
	}
	onNode, usedNodes := make([]int, len(p.nodes)), 0
	for _, r := range staying {
		if onNode[r.node]++; onNode[r.node] == 1 {
			usedNodes++
		}
	}
	// mostBy returns the last of the replicas that are most crowded by first, and then by second.
	mostBy := func(first, second func(ref) int) ref {
		return slices.MaxFunc(staying, func(a, b ref) int {
			_, x := p.at(a)
			_, y := p.at(b)
			return cmp.Or(first(a)-first(b), second(a)-second(b), x.Number-y.Number)
		})
	}
	byGroup, byNode := func(r ref) int { return inGroup[valueOf(r)] }, func(r ref) int { return onNode[r.node] }
	room := p.spreadRoom(k.desired, rooms)
	if len(room.values) == 0 {
		return
	}
	var crowded ref // costly to find, so the counts alone decide whether the spread is lost
	text, hasUnused := "", slices.ContainsFunc(room.values, func(v string) bool { return inGroup[v] == 0 })
	least := slices.MinFunc(room.values, func(a, b string) int { return inGroup[a] - inGroup[b] })
	if most := slices.Max(slices.Collect(maps.Values(inGroup))); inGroup[least] < most-1 {
		crowded = mostBy(byGroup, byNode)
		text = fmt.Sprintf("%d replicas have %s=%s, and %d have %[2]s=%[5]s", most, label, valueOf(crowded), inGroup[least], least)
	} else if usedNodes < min(len(staying), room.nodes) {
		crowded = mostBy(byNode, byGroup)
		text = fmt.Sprintf("%d replicas share %s", byNode(crowded), p.nodes[crowded.node].title())
	} else {
		return
	}
	n, pl := p.at(crowded)
	others := slices.DeleteFunc(slices.Clone(staying), func(r ref) bool { return r == crowded })
	if p.newChooser(k, k.desired, others, true, nil).improvesOn(n, byNode(crowded)-1) {
		p.reportAdvice(n.subjectOf(pl), api.AttentionSpreadLost, "module move "+pl.Name,
			"%s has lost its spread: %s; to move one within the disruption budget", k.name, text)
	} else if hasUnused { // otherwise the groups may just differ in size
		p.reportAdvice(subject{module: k.name}, api.AttentionSpreadLost, "machine ls",
			"%s has lost its spread: %s, where no node can take one now; to find one that is drained, faulty or full", k.name, text)
	}
}

// improvesOn reports whether the best node is less crowded than node n, which keeps the given
// number of replicas.
func (c *chooser) improvesOn(n *node, staying int) bool {
	return len(c.groups) > 0 && cmp.Or(c.groups[0].staying-c.groupOf(n).staying, c.groups[0].nodes[0].staying-staying) < 0
}
