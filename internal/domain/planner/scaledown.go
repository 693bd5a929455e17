package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
)

// removeSurplus removes replicas beyond the desired count, starting with unavailable
// ones and then the most crowded nodes.
func (s *service) removeSurplus() {
	extra := len(s.staying) - s.k.desired.Place.Replicas
	if extra <= 0 {
		return
	}
	p := s.p
	for _, r := range s.removalOrder()[:extra] {
		n, pl := p.at(r)
		if n.keepsPlacements() {
			p.reportWait(n.subjectOf(pl), "%s on %s is surplus but cannot be removed yet: its node's declaration cannot be changed", pl.Name, n.title())
			continue
		}
		cause := forDeparture
		if s.isArriving(r) {
			cause = forDiscard
		}
		if reason := p.stopPlacement(cause, r, "scaling down to "+api.Count(s.k.desired.Place.Replicas, "replica")); reason != "" {
			s.k.unremoved++
			p.reportWait(n.subjectOf(pl), "%s on %s is surplus but cannot be removed yet: %s", pl.Name, n.title(), reason)
			continue
		}
		s.staying = slices.DeleteFunc(s.staying, func(o ref) bool { return o == r })
		if s.replacements[pl.Replaces] == r && s.dropReplacement(pl.Replaces) {
			s.removeSurplus()
			return
		}
	}
}

// dropReplacement records that a replica lost its replacement. If it was departing only
// for its old version, it counts as staying again and dropReplacement returns true.
func (s *service) dropReplacement(id string) (stays bool) {
	delete(s.replacements, id)
	for i, l := range s.departing {
		if _, pl := s.p.at(l.ref); pl.ID == id && l.reason == oldVersion {
			s.cancelMove(l.ref)
			s.staying, s.departing = append(s.staying, l.ref), slices.Delete(s.departing, i, i+1)
			return true
		}
	}
	return false
}

// isArriving reports whether a replica is a replacement that is not up yet, and so
// holds no data of its own.
func (s *service) isArriving(r ref) bool {
	n, pl := s.p.at(r)
	return pl.State == api.PlacementReserved && !n.up[r.at] && s.isActiveReplacement(pl) &&
		!((s.p.needsEvacuation(pl) || s.p.lacksEvidence(s.k, pl)) && s.p.mayHoldData(pl))
}

// replacesUpdated reports whether pl replaces a replica that has the desired revision and
// stays.
func (s *service) replacesUpdated(pl *api.BlueprintPlacement) bool {
	return pl.Replaces != "" && slices.ContainsFunc(s.staying, func(r ref) bool {
		_, old := s.p.at(r)
		return old.ID == pl.Replaces && s.k.isUpdated(old)
	})
}

// removalOrder sorts the replicas that are not already departing, first to be removed
// first: the least healthy, then those in the most crowded group of the spread label
// (such as a rack), then those on the most crowded node.
func (s *service) removalOrder() []ref {
	p := s.p
	type rank struct {
		ref
		worth, inNode, inGroup int
	}
	all := make([]rank, len(s.staying))
	for i, r := range s.staying {
		n, pl := p.at(r)
		switch {
		case pl.Abandoned: // an operator has named it
			all[i] = rank{ref: r, worth: -3}
		case isEvacuating(pl): // choosing another would move the data twice
			all[i] = rank{ref: r, worth: -2}
		case p.isWithdrawn(pl, api.WithdrawForRemoval) && !n.isServing(r.at): // chosen by an earlier plan
			all[i] = rank{ref: r, worth: -1}
		case p.isWithdrawn(pl, api.WithdrawForRemoval):
			all[i] = rank{ref: r, worth: 2}
		case n.isServing(r.at) && !s.k.isUpdated(pl) && s.replacesUpdated(pl): // its update was undone
			all[i] = rank{ref: r, worth: 3}
		case n.isVerified(r.at):
			all[i] = rank{ref: r, worth: 4}
		case n.isServing(r.at):
			all[i] = rank{ref: r, worth: 3}
		case pl.Since > 0 && !s.isArriving(r): // the replica has run and may have data
			all[i] = rank{ref: r, worth: 1}
		default:
			all[i] = rank{ref: r}
		}
	}
	byPlace := func(a, b rank) int { return cmp.Or(cmp.Compare(a.node, b.node), cmp.Compare(a.at, b.at)) }
	slices.SortFunc(all, func(a, b rank) int { return cmp.Or(-cmp.Compare(a.worth, b.worth), byPlace(a, b)) })
	perNode, perGroup := map[int]int{}, map[string]int{}
	for i := range all {
		perNode[all[i].node]++
		all[i].inNode = perNode[all[i].node]
	}
	slices.SortStableFunc(all, func(a, b rank) int { return cmp.Compare(a.inNode, b.inNode) })
	for i := range all {
		label := ""
		if n := &p.nodes[all[i].node]; s.k.desired.Place.Spread != "" && n.in != nil {
			label = n.in.Labels[s.k.desired.Place.Spread]
		}
		perGroup[label]++
		all[i].inGroup = perGroup[label]
	}
	slices.SortFunc(all, func(a, b rank) int {
		return cmp.Or(cmp.Compare(a.worth, b.worth), -cmp.Compare(a.inGroup, b.inGroup), -cmp.Compare(a.inNode, b.inNode), -byPlace(a, b))
	})
	out := make([]ref, len(all))
	for i := range all {
		out[i] = all[i].ref
	}
	return out
}
