package planner

import (
	"cmp"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// A conflict is a resource, path or port that two module versions both use. It is zero if there is none.
type conflict struct {
	what   string
	isPort bool // they also, or only, share a port
}

// An endingConflict rejects a node only until another module has given something up.
type endingConflict struct{ rejection }

func isEndingConflict(reason rejection) bool {
	_, isEnding := reason.(endingConflict)
	return isEnding
}

// conflictsOf returns the versions of other modules that cannot share a node with m.
func (p *plan) conflictsOf(m *module.Module) map[versionKey]conflict {
	if p.conflicts != nil {
		return p.conflicts[versionKey{m.Name, m.Version}]
	}
	// The first call computes the conflicts between all versions.
	p.conflicts = map[versionKey]map[versionKey]conflict{}
	type user struct {
		version versionKey
		want    string
	}
	users := map[string][]user{} // the versions that use each resource, path or port
	keys := slices.SortedFunc(maps.Keys(p.versions), func(a, b versionKey) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.version, b.version))
	})
	for _, v := range keys {
		p.conflicts[v] = map[versionKey]conflict{}
		for _, use := range p.inputsOf(p.versions[v]).occupancies() {
			for _, other := range users[use.Name] {
				canShare := use.Want != "" && use.Want == other.want // both want it in the same state
				if other.version.name != v.name && !canShare {
					c := p.conflicts[v][other.version]
					c.what = cmp.Or(c.what, use.Name)
					c.isPort = c.isPort || use.Want == "" || other.want == "" // only a port is wanted exclusively
					p.conflicts[v][other.version], p.conflicts[other.version][v] = c, c
				}
			}
			users[use.Name] = append(users[use.Name], user{v, use.Want})
		}
	}
	return p.conflictsOf(m)
}

// heldAgainst returns what placement pl on node n has that m needs. A file or service can change hands
// within one declaration. A port is held until the agent has applied the version that drops it, because
// the agent might otherwise start the port's new user first.
func (p *plan) heldAgainst(n *node, pl *api.BlueprintPlacement, m *module.Module) conflict {
	conflicts := p.conflictsOf(m)
	if len(conflicts) == 0 || pl.Gone() {
		return conflict{}
	}
	if r := p.moduleRollouts[pl.Module]; r != nil && n.input.Seen.Reconciled < pl.Since {
		if before := conflicts[versionKey{pl.Module, r.From.Version}]; before.isPort {
			return before
		}
	}
	return conflicts[versionKey{pl.Module, pl.Version}]
}

// lastingConflict returns what m shares with the desired version of pl, or "" if pl is leaving node n.
func (p *plan) lastingConflict(n *node, pl *api.BlueprintPlacement, m *module.Module) string {
	desired := p.moduleState(pl.Module).desired
	isRemoved := desired == nil || pl.HasEnded()
	if isRemoved || len(p.conflictsOf(m)) == 0 || p.isUnwanted(n, pl, desired) {
		return ""
	}
	return p.conflictsOf(m)[versionKey{pl.Module, desired.Version}].what
}

// handOverWait returns why pl must keep its version on node n until another module takes over one of its files or
// services, or "". The resource would otherwise be missing in between. If the two declare it differently, the other
// module's update takes pl along; see swapResources.
func (p *plan) handOverWait(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) string {
	if !mr.changesVersion() || mr.isForced() || mr.mod.desired.Surges() {
		return ""
	}
	for at := range n.planned.Placements {
		other := &n.planned.Placements[at]
		taker := p.moduleState(other.Module)
		if taker.desired == nil || !taker.isRollingOut() || taker.desired.Surges() {
			continue
		}
		isDue := other.Version != taker.target && runsInPlace(other)
		if !isDue || p.isUnwanted(n, other, taker.desired) {
			continue
		}
		c := p.heldAgainst(n, pl, taker.desired)
		if c.what != "" && !c.isPort && isEndingConflict(p.updateBlocker(n, other, taker.desired)) {
			return "it keeps " + c.what + " until " + taker.name + " takes that over"
		}
		ref := p.updateOf(pl).passesTo(p.updateOf(other))
		if ref == "" || p.updateBlocker(n, other, taker.desired) != nil {
			continue
		}
		// A taker that passes something on itself could be waiting for pl.
		takesFromOther := func(next *api.BlueprintPlacement) bool { return p.updateOf(other).passesTo(p.updateOf(next)) != "" }
		if !n.anyPlacement(takesFromOther) {
			return "it keeps " + string(ref) + " until " + taker.name + " takes that over"
		}
	}
	return p.newTakerWait(n, pl)
}

// newTakerWait is handOverWait for a module that has no placement on node n, because its rollout has not reached n yet.
func (p *plan) newTakerWait(n *node, pl *api.BlueprintPlacement) string {
	for _, taker := range p.order {
		m := taker.desired
		if m == nil || m.Place.Replicas > 0 || !taker.isRollingOut() {
			continue
		}
		isTaker := func(other *api.BlueprintPlacement) bool { return other.Module == taker.name && !other.HasEnded() }
		if n.anyPlacement(isTaker) || !selectsNode(m, n.input) || p.misfitReason(n, m) != nil {
			continue
		}
		ref := p.updateOf(pl).passesTo(versionChange{from: new(module.Module), to: m})
		if ref != "" && p.newPlacementWait(taker, n) != "" {
			return "it keeps " + string(ref) + " until " + taker.name + " takes that over"
		}
	}
	return ""
}

// A versionChange leads from one version of a module to another. Either is nil if there is no such version.
type versionChange struct{ from, to *module.Module }

// updateOf returns the change from the version of pl to the desired one.
func (p *plan) updateOf(pl *api.BlueprintPlacement) versionChange {
	return versionChange{p.versionOf(pl), p.moduleState(pl.Module).desired}
}

// changeOf returns the change that r, a rollout of a version, makes.
func (p *plan) changeOf(r *api.Rollout) versionChange {
	return versionChange{p.versions[versionKey{r.Module, r.From.Version}], p.versions[versionKey{r.Module, r.To.Version}]}
}

// passesTo returns a resource that c drops and taker adds, or "".
func (c versionChange) passesTo(taker versionChange) resource.Ref {
	if slices.Contains([]*module.Module{c.from, c.to, taker.from, taker.to}, nil) {
		return ""
	}
	for i := range c.from.Resources {
		ref := c.from.Resources[i].Ref()
		isIn := func(m *module.Module) bool {
			return slices.ContainsFunc(m.Resources, func(r resource.Resource) bool { return r.Ref() == ref })
		}
		if !isIn(c.to) && !isIn(taker.from) && isIn(taker.to) {
			return ref
		}
	}
	return ""
}

// haltGivers halts the rollouts that give up a file or service for the version of the rolled-back rollout r. They
// would go on to remove it from every node, although nothing takes it over.
func (p *plan) haltGivers(r *api.Rollout) {
	for _, name := range sortedKeys(p.moduleRollouts) {
		giver := p.moduleRollouts[name]
		if !giver.State.Running() || giver.Forced {
			continue
		}
		if ref := p.changeOf(giver).passesTo(p.changeOf(r)); ref != "" {
			p.transition(giver, lifecycle.HaltRollout, r.Module+" was to take over "+string(ref)+", and was rolled back")
		}
	}
}

// swapResources updates placement r together with the placements that it waits for, so that their resources change
// hands in one declaration. It returns what r must still wait for, or "". reason is what updateBlocker has said of r.
func (p *plan) swapResources(r placementRef, reason rejection) string {
	n, wait := &p.nodes[r.node], "its node is "+reason.String()
	isCycle, mayLeave := false, false
	members, restarted, dependents := []int{r.at}, []int(nil), map[int][]string{} // by the placements' indexes on n
	for i := 0; i < len(members); i++ {
		pl := &n.planned.Placements[members[i]]
		mod := p.moduleState(pl.Module)
		if mod.desired == nil || pl.Version == mod.target || !runsInPlace(pl) {
			return wait
		}
		mayLeave = mayLeave || mod.desired.Surges() || p.isUnwanted(n, pl, mod.desired)
		_, pace := p.updateWait(&mod.moduleRollout, n, members[i])
		blocker := p.revisionBlocker(&mod.moduleRollout, n, pl)
		if pace != "" || blocker != nil && !isEndingConflict(blocker) {
			return wait
		}
		for at := range n.planned.Placements {
			switch c := p.heldAgainst(n, &n.planned.Placements[at], mod.desired); {
			case c.isPort:
				return wait
			case c.what != "" && at == r.at:
				isCycle = true
			case c.what != "" && !slices.Contains(members, at):
				members = append(members, at)
			}
		}
		indexes := p.withRestartedNeighbors(n, members[i], mod.revised(pl))
		restarted, dependents[members[i]] = append(restarted, indexes...), p.findDependents(n, indexes)
	}
	if mayLeave && !isCycle {
		return wait
	}
	restarted = slices.Compact(slices.Sorted(slices.Values(restarted)))
	earlier := slices.Clone(n.planned.Placements)
	ready := func() string { return p.destinationWait(n) }
	if w := p.requestStop(stop{cause: forSwap, n: n, indexes: restarted, ready: ready}); w.reason != "" {
		return w.reason
	}
	for _, at := range members {
		pl, mr := n.editPlacement(at), &p.moduleState(n.planned.Placements[at].Module).moduleRollout
		p.reportDone(mr.subjectOf(n, pl), placementUpdated, pl.Name, n.title(), mr.mod.target, pl.Version)
		p.setRevision(mr, n, pl)
		pl.Dependents = dependents[at]
		mr.claimVerification(pl, earlier[at].Unverified)
		mr.countChange()
	}
	return ""
}
