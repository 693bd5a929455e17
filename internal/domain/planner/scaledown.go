package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
)

// surplusPlacements returns the placements that a scale-down of the module ends. A command that
// abandons their data asks this function, so that it names those that the planner is going to remove.
func (p *plan) surplusPlacements(mod *moduleState) (all []placementRef) {
	if mod.desired.Guest() == nil {
		s := p.classifyReplicas(mod)
		return append(s.surplusDeparting(), s.surplusStaying()...)
	}
	for _, g := range mod.surplusGuests() {
		if owner := p.ownerOf(g); !owner.hasEnded() {
			all = append(all, owner.ref())
		}
	}
	return all
}

// surplusStaying returns the staying replicas beyond the desired count, in the order of their removal.
func (s *replicaSet) surplusStaying() []placementRef {
	extra := len(s.staying) - s.mod.desired.Place.Replicas
	if extra <= 0 {
		return nil
	}
	return s.removalOrder(s.staying)[:extra]
}

// removeSurplus removes replicas beyond the desired count, starting with unavailable
// ones and then the most crowded nodes.
func (s *replicaSet) removeSurplus() {
	p := s.p
	for _, r := range s.surplusStaying() {
		n, pl := p.resolve(r)
		if n.mustKeepPlacements() {
			p.reportWait(n.subjectOf(pl), surplusAwaitsDeclaration, pl.Name, n.title())
			continue
		}
		cause := forScaleDown
		if s.isArriving(r) {
			cause = forDiscard
		}
		why := "scaling down to " + api.Count(s.mod.desired.Place.Replicas, "replica")
		if reason := p.stopPlacement(cause, r, why); reason != "" {
			s.mod.unremoved++
			p.reportWait(n.subjectOf(pl), surplusRemovalWaits, pl.Name, n.title(), reason)
			continue
		}
		s.staying = slices.DeleteFunc(s.staying, func(other placementRef) bool { return other == r })
		if s.replacements[pl.Replaces] == r && s.dropReplacement(pl.Replaces) {
			s.removeSurplus() // the replica that r was to replace stays after all, so count and rank again
			return
		}
	}
}

// surplusDeparting returns the departing replicas (those that are due to be replaced)
// that exceed the desired count. A departing replica counts toward that number until it has a
// replacement, which it may never get if no node has room.
func (s *replicaSet) surplusDeparting() []placementRef {
	missing := max(s.mod.desired.Place.Replicas-len(s.staying), 0)
	var unreplaced []placementRef
	for _, d := range s.departing {
		_, pl := s.p.resolve(d.placementRef)
		if _, hasReplacement := s.replacements[pl.ID]; !hasReplacement {
			unreplaced = append(unreplaced, d.placementRef)
		}
	}
	extra := len(unreplaced) - missing
	if extra <= 0 {
		return nil
	}
	return s.removalOrder(unreplaced)[:extra]
}

// markSurplusDeparting sets isSurplus on the departing replicas that need no replacement.
func (s *replicaSet) markSurplusDeparting() {
	surplus := map[placementRef]bool{}
	for _, r := range s.surplusDeparting() {
		surplus[r] = true
	}
	for i := range s.departing {
		s.departing[i].isSurplus = surplus[s.departing[i].placementRef]
	}
}

// dropReplacement records that the replica with the given ID has lost its replacement. If that
// replica was departing only because of its old version, it counts as staying again, and
// dropReplacement returns true.
func (s *replicaSet) dropReplacement(id string) (stays bool) {
	delete(s.replacements, id)
	for i, d := range s.departing {
		if _, pl := s.p.resolve(d.placementRef); pl.ID == id && d.reason == oldVersion {
			s.cancelMove(d.placementRef)
			s.staying = append(s.staying, d.placementRef)
			s.departing = slices.Delete(s.departing, i, i+1)
			return true
		}
	}
	return false
}

// isArriving reports whether a replica is a replacement that is not up yet, and so has no data of
// its own. It is false if the replica may have data all the same, and removing that data needs
// the module's evacuate command or an operator's consent.
func (s *replicaSet) isArriving(r placementRef) bool {
	n, pl := s.p.resolve(r)
	if pl.State != api.PlacementReserved || n.up[r.at] || !s.isActiveReplacement(pl) {
		return false
	}
	guardsData := s.p.needsEvacuation(pl) || s.p.lacksEvidence(s.mod, pl)
	return !guardsData || !s.p.mayHoldData(pl)
}

// replacesUpdated reports whether pl was created to replace a replica that now has the desired
// revision and is to be kept.
func (s *replicaSet) replacesUpdated(pl *api.BlueprintPlacement) bool {
	return pl.Replaces != "" && slices.ContainsFunc(s.staying, func(r placementRef) bool {
		_, old := s.p.resolve(r)
		return old.ID == pl.Replaces && s.mod.isUpdated(old)
	})
}

// A replica's worth ranks it for a scale-down: replicas of the lowest worth are removed first.
const (
	worthAbandoned     = iota // an operator has allowed it to end without a copy of its data
	worthUnstarted            // it is a replacement that has never run, so no data has been moved to it
	worthEvacuating           // its data is being moved off; removing another replica would move data twice
	worthWithdrawnDown        // an earlier plan took it out of DNS for removal, and it is not serving
	worthNeverUp
	worthDown      // it has run, and may have data
	worthWithdrawn // an earlier plan took it out of DNS for removal, and it is still serving
	worthFailing   // it still counts as serving, but may have just died
	worthServing
	worthVerified // it is up, and has stayed healthy for the minimum time
)

// worthOf ranks replica r for a scale-down, as one of the worth constants. Lower ranks are removed first.
func (s *replicaSet) worthOf(r placementRef) int {
	n, pl := s.p.resolve(r)
	isServing, isWithdrawn := n.isServing(r.at), s.p.isWithdrawn(pl, api.WithdrawForRemoval)
	switch {
	case pl.Abandoned:
		return worthAbandoned
	case pl.RunState == api.RunUnstarted && s.isArriving(r):
		return worthUnstarted
	case isEvacuating(pl):
		return worthEvacuating
	case isWithdrawn && !isServing:
		return worthWithdrawnDown
	case isWithdrawn:
		return worthWithdrawn
	case isServing && !s.mod.isUpdated(pl) && s.replacesUpdated(pl):
		// This replica was created for an update that was undone. Even if it is verified, rank it
		// lower, so that it is removed before the replica that it was to replace.
		return worthServing
	case isServing && n.hasFailedLatestProbe(r.at):
		return worthFailing
	case n.isVerified(r.at):
		return worthVerified
	case isServing:
		return worthServing
	case pl.Since > 0 && !s.isArriving(r):
		return worthDown
	}
	return worthNeverUp
}

// hasFailedLatestProbe reports whether the latest health probe of the node's placement at the given
// index has failed, although too few have failed to make it unhealthy.
func (n *node) hasFailedLatestProbe(at int) bool {
	seen := n.currentReport(at)
	return seen != nil && seen.Failing
}

// scaleDownBlocker returns why the surplus replica at the given index of node n may not be removed yet,
// or "". A reliable replica goes only once as many others as the module keeps have just confirmed their
// health. The minimum does not ensure that: it could leave a replica whose node has just died in place of
// one that works. Once the dead node is missed, its replica is the first to go.
func (p *plan) scaleDownBlocker(mod *moduleState, n *node, cause stopCause, at int) string {
	if !p.isReliable(mod, n, at) {
		return ""
	}
	kept := min(mod.desired.Place.Replicas, p.evidenceOf(mod).reliable-1)
	_, reason := p.countOthers(mod, n, cause, []int{at}, kept)
	return reason
}

// removalOrder returns the given replicas in the order in which a scale-down removes them: first
// those of the lowest worth, then those in the most crowded group of the spread label (such as a
// rack), then those on the most crowded node.
func (s *replicaSet) removalOrder(replicas []placementRef) []placementRef {
	type rank struct {
		placementRef
		worth int
		// number is the replica's number if its data has no copy, so that the oldest data is kept. Otherwise it is 0.
		number int
		// The replica's position among those on its node and in its group. Position 1 is the one to keep
		// longest.
		inNode, inGroup int
	}
	all := make([]rank, len(replicas))
	for i, r := range replicas {
		all[i] = rank{placementRef: r, worth: s.worthOf(r)}
		if _, pl := s.p.resolve(r); s.p.lacksEvidence(s.mod, pl) {
			all[i].number = pl.Number
		}
	}

	// Number the replicas on each node, from the highest worth down.
	byPlace := func(a, b rank) int { return cmp.Or(a.number-b.number, a.node-b.node, a.at-b.at) }
	slices.SortFunc(all, func(a, b rank) int { return cmp.Or(cmp.Compare(b.worth, a.worth), byPlace(a, b)) })
	perNode := map[int]int{}
	for i := range all {
		perNode[all[i].node]++
		all[i].inNode = perNode[all[i].node]
	}

	// Number the replicas in each group, beginning with the first replica of each node.
	slices.SortStableFunc(all, func(a, b rank) int { return cmp.Compare(a.inNode, b.inNode) })
	perGroup := map[string]int{}
	for i := range all {
		label := ""
		if n := &s.p.nodes[all[i].node]; s.mod.desired.Place.Spread != "" && n.input != nil {
			label = n.spreadGroup(s.mod.desired.Place.Spread)
		}
		perGroup[label]++
		all[i].inGroup = perGroup[label]
	}

	// Remove the lowest worth first, and within that the highest positions.
	slices.SortFunc(all, func(a, b rank) int {
		return cmp.Or(
			cmp.Compare(a.worth, b.worth),
			cmp.Compare(b.inGroup, a.inGroup),
			cmp.Compare(b.inNode, a.inNode),
			byPlace(b, a),
		)
	})
	out := make([]placementRef, len(all))
	for i := range all {
		out[i] = all[i].placementRef
	}
	return out
}
