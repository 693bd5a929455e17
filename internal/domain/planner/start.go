package planner

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// This file decides whether an exclusive placement, which must not run twice, may start. Only
// createPlacement and startSuspended declare a placement as running, and both ask startBlocker. An
// operator cannot override that check.

// A startWait says why a placement may not start. It is zero if it may.
type startWait struct {
	reason string
	remedy remedy // how an operator can end the wait, or zero
	node   string // ID of the node that the command acts on
	code   api.PlanReason
}

func (w startWait) String() string { return w.reason + w.remedy.withCommand() }

// startBlocker returns why pl, a new or suspended placement on node n, may not start because another
// copy may be running. The result is zero if pl may start.
func (p *plan) startBlocker(mod *moduleState, n *node, pl *api.BlueprintPlacement) startWait {
	m := mod.desired
	if m.Copies() == 0 || !m.IsExclusive() && !p.wasExclusive[mod.name] {
		return startWait{}
	}
	if m.IsExclusive() {
		// After a restore of the database, a node may run a copy that the blueprint does not know of.
		if id := p.strays.Blocker(&n.planned, pl, m); id != "" {
			return p.strayWait(id)
		}
	}
	if other, blocks := p.otherCopy(mod, pl); blocks {
		return p.copyWait(other)
	}
	return startWait{}
}

// otherCopy reports whether starting pl would exceed the number of copies that may run at once:
// the module's number of replicas or pinned nodes, or one if pl is a virtual machine (a guest). If so,
// it also returns the placement that best explains the wait.
func (p *plan) otherCopy(mod *moduleState, pl *api.BlueprintPlacement) (worst placementRef, blocks bool) {
	m := mod.desired
	limit := m.Copies()
	if pl.Guest != "" {
		limit = 1
	}
	all := p.placementsOfGuest(mod, pl.Guest)
	if len(all) < limit && pl.Replaces == "" {
		return worst, false
	}

	// If the module starts a replacement before it stops the original, the two count as one copy. That
	// is safe only while the original's node is reachable, and so can be told to stop the original.
	sources := map[string]bool{} // IDs of the placements that a running replacement may overlap with
	if m.StartsFirst() {
		for _, r := range all {
			n, other := p.resolve(r)
			if other.ID == pl.Replaces && other.Declared() {
				return r, !n.isReachable() && p.isExclusive(other)
			}
			sources[other.ID] = other.Declared() || other.ID == pl.ID
		}
	}

	copies, worstConcern := 0, noConcern
	for _, r := range all {
		n, other := p.resolve(r)
		if other.ID == pl.ID || other.Declared() && sources[other.Replaces] {
			continue
		}
		if !blueprint.MayRun(other) && !p.stillCountsAsCopy(mod, n, other, pl) {
			continue
		}
		copies++
		if c := p.concernAbout(mod, n, other, pl); c > worstConcern {
			worst, worstConcern = r, c
		}
	}
	return worst, copies >= limit && worstConcern > noConcern
}

// placementsOfGuest returns the module's placements of the virtual machine with the given ID. If the ID
// is "", it returns the placements that belong to no virtual machine.
func (p *plan) placementsOfGuest(mod *moduleState, guest string) []placementRef {
	if mod.byGuest == nil {
		mod.byGuest = map[string][]placementRef{}
	}
	// Placements are only ever appended, so index just those that are new since the last call.
	for ; mod.indexedByGuest < len(mod.placements); mod.indexedByGuest++ {
		r := mod.placements[mod.indexedByGuest]
		_, pl := p.resolve(r)
		mod.byGuest[pl.Guest] = append(mod.byGuest[pl.Guest], r)
	}
	return mod.byGuest[guest]
}

// stillCountsAsCopy reports whether otherPlacement, a stopped placement on node n, counts toward the
// module's limit on copies when pl starts for the first time. It normally does, because it is going to
// run again.
func (p *plan) stillCountsAsCopy(mod *moduleState, n *node, otherPlacement, pl *api.BlueprintPlacement) bool {
	switch {
	case !otherPlacement.IsSuspendedAfterStart() || pl.Since > 0:
		return false
	case otherPlacement.ID == pl.Replaces, len(mod.desired.Place.Pinned) > 0 && !isPinnedTo(mod.desired, n):
		// The stopped placement is going to be removed. If the module stops an old placement before it
		// starts a new one, pl still waits in two cases: the stopped placement must run again to hand over
		// its data, or its node is reachable and so can confirm the removal.
		if mod.desired.StartsFirst() {
			return false
		}
		return p.needsEvacuation(otherPlacement) || otherPlacement.DeclaredStopped() && n.isReachable()
	}
	return true
}

// A concern ranks a module's existing placements as reasons why another may not start yet. The plan
// report names the placement with the highest rank.
type concern int

const (
	noConcern concern = iota // the copy may run beside others
	copyStays
	copyIsUnreachable
	copyIsStopping
	copyIsReplaced // the waiting placement replaces it
)

// concernAbout ranks otherPlacement, a placement on node n, as a reason for pl not to start.
func (p *plan) concernAbout(mod *moduleState, n *node, otherPlacement, pl *api.BlueprintPlacement) concern {
	switch runs := blueprint.MayRun(otherPlacement); {
	case !p.isExclusive(otherPlacement):
		return noConcern
	case runs && otherPlacement.ID == pl.Replaces:
		return copyIsReplaced
	case runs && !otherPlacement.Declared():
		return copyIsStopping
	case runs && !n.isReachable():
		return copyIsUnreachable
	case mod.desired.IsExclusive():
		return copyStays
	}
	return noConcern
}

// copyWait explains that a placement cannot start because placement r is another copy of it. The result
// includes a command with which an operator can end the wait, if there is one.
func (p *plan) copyWait(r placementRef) startWait {
	n, pl := p.resolve(r)
	text := fmt.Sprintf("%s must not run twice and may still be running on %s", n.nameOf(pl), n.title())
	w, id := startWait{node: n.planned.ID}, n.planned.ID
	switch {
	case !blueprint.MayRun(pl):
		w.reason = fmt.Sprintf("%s must not run twice, and keeps its place on %s although it is stopped", n.nameOf(pl), n.title())
	case n.hasLeftFleet():
		w.reason = text + "; waiting for the machine to be seen off or its agent to confirm"
		w.remedy = fenceRemedy(id)
	case n.isReachable() && pl.Declared():
		w.reason = fmt.Sprintf("%s must not run twice, and has not been stopped on %s yet", n.nameOf(pl), n.title())
	case n.isReachable():
		w.reason = text + "; waiting for its agent to confirm that it stopped"
	case !n.isUnapproved() && n.input.Held:
		w.reason = text + ", which is held"
		w.remedy = remedy{"release that node", "admin recovery accept " + id}
		w.code = api.PlanAwaitsAcceptance
	default:
		w.reason = text + "; waiting for its agent to reconnect"
		w.remedy = expungeRemedy(id)
	}
	return w
}

// strayWait explains that a placement cannot start because the given node may be running a copy of it,
// which the database has forgotten since it was restored from a backup.
func (p *plan) strayWait(nodeID string) startWait {
	n, title := p.findNode(nodeID), nodeID
	if n != nil {
		title = n.title()
	}
	w := startWait{node: nodeID}
	w.reason = "it must not run twice, and since the database was restored, " + title + " may be running it"
	switch lost := p.input.Lost[nodeID]; {
	case n == nil || n.input == nil || n.hasLeftFleet():
		w.remedy = fenceRemedy(nodeID)
	case n.input.Held && !lost.Accepted:
		w.remedy = remedy{"check muster admin recovery show, and then release that node", "admin recovery accept " + nodeID}
		w.code = api.PlanAwaitsAcceptance
	case lost.Accepted && !n.input.Disconnected:
		w.reason += "; waiting for its agent to confirm that it stopped"
	case !n.input.Disconnected:
		w.reason += "; waiting for its agent to report"
	default:
		w.reason += "; waiting for its agent to reconnect"
		w.remedy = expungeRemedy(nodeID)
	}
	return w
}

// reportStartWait reports why a placement or guest cannot start. It appends the reason in w to args, so
// the format of kind must end with a verb for that. If w has a command, the line is marked as needing an
// operator's attention, but only once for each pair of module and awaited node.
func (p *plan) reportStartWait(about subject, w startWait, kind lineKind, args ...any) {
	need := fenceWait{about.module, w.node}
	if w.remedy.command == "" || p.awaitedNodes[need] {
		p.reportWait(about, kind, append(args, w)...)
		return
	}
	p.awaitedNodes[need] = true
	about.node = w.node
	p.reportNeed(about.because(w.code), api.AttentionFenceWaiting, w.remedy, kind, append(args, w.reason)...)
}

// holdBackAccepted keeps placements from running twice after the database was restored from a backup. A
// node that differs from the restored state gets no declaration until an admin accepts the difference,
// and would then start its placements at once. So on each node that has just been accepted, this declares
// as stopped every exclusive placement that another node may be running. Those placements start later,
// once startBlocker allows it.
func (p *plan) holdBackAccepted() {
	if p.strays == nil {
		return
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if lost := p.input.Lost[n.planned.ID]; !lost.Accepted || lost.Released || n.mustKeepPlacements() {
			continue
		}
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			m := p.moduleState(pl.Module).desired
			if !pl.Declared() || pl.InMigration() || !m.IsExclusive() {
				continue
			}
			if p.strays.Blocker(&n.planned, pl, m) != "" {
				p.stopPlacement(forStray, placementRef{i, at}, "another node may be running it")
			}
		}
	}
}
