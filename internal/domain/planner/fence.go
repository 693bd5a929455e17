package planner

import (
	"fmt"
	"slices"

	"muster.internal/api"
)

// isExclusive reports whether pl must not run twice. Its own version counts as well as
// the desired one, so a new version cannot end a wait.
func (p *plan) isExclusive(pl *api.BlueprintPlacement) bool {
	if m := p.defs[key{pl.Module, pl.Version}]; m != nil && m.IsExclusive() {
		return true
	}
	k := p.moduleStates[pl.Module]
	return k != nil && k.desired != nil && k.desired.IsExclusive()
}

// isUnfenced reports whether pl must not run twice, was lost with its node or disk, and
// may still be running.
func (p *plan) isUnfenced(n *node, pl *api.BlueprintPlacement) bool {
	lost := pl.State == api.PlacementLost || pl.State == api.PlacementRemoved && n.isGone()
	return lost && !pl.Ready && p.isExclusive(pl)
}

// releaseIfFenced marks an ended placement of a node that left the fleet as gone, unless
// that takes evidence which is still missing. Until then the placement stays in the
// blueprint, and counts against its module's replicas.
func (p *plan) releaseIfFenced(n *node, at int) {
	pl := &n.now.Placements[at]
	if n.in.Unfenced && p.isUnfenced(n, pl) {
		reason, command := p.fenceWait(ref{n.index, at})
		p.reportNeed(n.subjectOf(pl), api.AttentionFenceWaiting, command, "%s", reason)
		return
	}
	if n.now.State == api.NodeDecommissioned && !pl.Ready {
		reason := "its node is fenced"
		if n.in.Unfenced {
			reason = "its module may run twice"
		}
		p.reportDone(n.subjectOf(pl), "%s on %s is no longer waited for: %s", pl.Name, n.title(), reason)
	}
	n.editPlacement(at).Ready = true
}

// fenceReason says what an unfenced placement waits for, and how an operator ends the wait.
func (p *plan) fenceReason(r ref) string {
	reason, command := p.fenceWait(r)
	if command == "" {
		return reason
	}
	return reason + ": muster " + command
}

// fenceWait returns the two parts of fenceReason. command is empty if the wait ends by itself.
func (p *plan) fenceWait(r ref) (reason, command string) {
	n, pl := p.at(r)
	text := fmt.Sprintf("%s must not run twice and may still be running on %s", pl.Name, n.title())
	switch {
	case n.isGone():
		return text + "; waiting for the machine to be seen off or its agent to confirm; if you know that it is off", api.FenceCommand(n.now.ID)
	case n.isReachable():
		return text + "; waiting for its agent to confirm that it stopped", ""
	}
	return text + "; waiting for its agent to reconnect; if the machine is off for good", "node expunge " + api.ShortID(n.now.ID) + " --confirm-off --reason REASON"
}

// isExclusiveAndUnreachable reports whether pl must not run twice, and may be running on a node
// that cannot be told to stop it. Placements that are lost count as unfenced instead.
func (p *plan) isExclusiveAndUnreachable(n *node, pl *api.BlueprintPlacement) bool {
	return pl.Since > 0 && !pl.Ready && n.in != nil && !n.isReachable() && !n.isGone() && pl.State != api.PlacementLost && p.isExclusive(pl)
}

// awaitsFence reports whether pl must wait for another replica to stop.
func (s *service) awaitsFence(pl *api.BlueprintPlacement) bool {
	_, waits := s.blockingReplica(pl)
	return waits
}

// blockingReplica returns a replica that may still be running, if starting pl would then exceed
// the module's replica count. The destination of a move may overlap with its source, unless the
// source's node is unreachable.
func (s *service) blockingReplica(pl *api.BlueprintPlacement) (first ref, waits bool) {
	k := s.k
	if s.takesOver(pl) {
		source := s.byID[pl.Replaces]
		return source, k.desired.StartsFirst() && s.p.isExclusiveAndUnreachable(s.p.at(source))
	}
	unstopped := slices.Clip(k.unfenced)
	if k.desired.StartsFirst() && k.desired.IsExclusive() { // otherwise mayRun counts them
		for _, r := range k.all {
			if n, other := s.p.at(r); !other.Declared() && other.ID != pl.ID && s.p.isExclusiveAndUnreachable(n, other) {
				unstopped = append(unstopped, r)
			}
		}
	}
	taken := len(unstopped)
	if taken == 0 {
		return first, false
	}
	for _, r := range k.all {
		_, other := s.p.at(r)
		returns := other.Held && other.Since > 0 && pl.Since == 0 && other.ID != pl.Replaces // a stopped replica keeps its place
		if (other.Declared() || returns) && !s.takesOver(other) && !slices.Contains(unstopped, r) {
			taken++
		}
	}
	return unstopped[0], taken >= k.desired.Place.Replicas
}

// takesOver reports whether pl is the destination of a move whose source is still declared.
func (s *service) takesOver(pl *api.BlueprintPlacement) bool {
	old := s.replacedBy(pl)
	return old != nil && old.Declared()
}

// blockingPinned is like blockingReplica, for a new placement of a pinned module.
func (p *plan) blockingPinned(k *moduleState) (first ref, waits bool) {
	pinned := k.desired.Place.Pinned
	if len(pinned) == 0 {
		return first, false
	}
	unstopped, staying := slices.Clip(k.unfenced), 0
	for _, r := range k.all {
		if n, pl := p.at(r); (pl.Declared() || pl.Held) && slices.Contains(pinned, n.now.ID) {
			staying++
		} else if p.isExclusiveAndUnreachable(n, pl) {
			unstopped = append(unstopped, r)
		}
	}
	if len(unstopped) == 0 {
		return first, false
	}
	return unstopped[0], len(unstopped)+staying >= len(pinned)
}
