package planner

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// This file is the gate for starting an exclusive placement. Only createPlacement and startSuspended
// declare a placement as running, and both ask startBlocker. No override applies to it.

// A startWait says why a placement may not start. It is zero if it may.
type startWait struct {
	reason  string
	command string // what a person can run to end the wait, or ""
	node    string // ID of the node that the command acts on
	code    api.PlanReason
}

func (w startWait) String() string {
	if w.command == "" {
		return w.reason
	}
	return w.reason + ": muster " + w.command
}

// startBlocker returns why pl, a new or suspended placement of module k on node n, may not start.
func (p *plan) startBlocker(k *moduleState, n *node, pl *api.BlueprintPlacement) startWait {
	m := k.desired
	if m.Copies() == 0 || !m.IsExclusive() && !p.wasExclusive[k.name] {
		return startWait{}
	}
	if m.IsExclusive() {
		if id := p.strays.Blocker(&n.now, pl, m); id != "" {
			return p.strayWait(id)
		}
	}
	if other, blocks := p.otherCopy(k, pl); blocks {
		return p.copyWait(other)
	}
	return startWait{}
}

// otherCopy returns a placement that may be running, if starting pl would then make one copy too
// many. The two ends of a hand-over count as one, as long as the source can be told to stop.
func (p *plan) otherCopy(k *moduleState, pl *api.BlueprintPlacement) (worst ref, blocks bool) {
	m, limit := k.desired, k.desired.Copies()
	if pl.Guest != "" {
		limit = 1
	}
	all := p.placementsOfGuest(k, pl.Guest)
	if len(all) < limit && pl.Replaces == "" {
		return worst, false
	}
	sources := map[string]bool{}
	for i := 0; m.StartsFirst() && i < len(all); i++ {
		n, other := p.at(all[i])
		if other.ID == pl.Replaces && other.Declared() {
			return all[i], !n.isReachable() && p.isExclusive(other)
		}
		sources[other.ID] = other.Declared() || other.ID == pl.ID
	}
	copies, worstDoubt := 0, noDoubt
	for _, r := range all {
		n, other := p.at(r)
		if other.ID == pl.ID || other.Declared() && sources[other.Replaces] {
			continue
		}
		if !blueprint.MayRun(other) && !p.keepsPlace(k, n, other, pl) {
			continue
		}
		copies++
		if d := p.doubtAbout(k, n, other, pl); d > worstDoubt {
			worst, worstDoubt = r, d
		}
	}
	return worst, copies >= limit && worstDoubt > noDoubt
}

// placementsOfGuest returns the placements of k that belong to a guest or, given "", to none.
func (p *plan) placementsOfGuest(k *moduleState, guest string) []ref {
	if k.byGuest == nil {
		k.byGuest = map[string][]ref{}
	}
	for ; k.indexedByGuest < len(k.all); k.indexedByGuest++ { // k.all only grows
		r := k.all[k.indexedByGuest]
		_, pl := p.at(r)
		k.byGuest[pl.Guest] = append(k.byGuest[pl.Guest], r)
	}
	return k.byGuest[guest]
}

// keepsPlace reports whether the stopped placement other, on node n, still counts against the
// first start of pl.
func (p *plan) keepsPlace(k *moduleState, n *node, other, pl *api.BlueprintPlacement) bool {
	switch {
	case !other.IsSuspendedAfterStart() || pl.Since > 0:
		return false
	case other.ID == pl.Replaces, len(k.desired.Place.Pinned) > 0 && !isPinnedTo(k.desired, n):
		// It must run even to leave, or it is about to be removed, which its agent has to confirm again.
		return !k.desired.StartsFirst() && (p.needsEvacuation(other) || other.DeclaredStopped() && n.isReachable())
	}
	return true
}

// A doubt ranks the copies that a start waits for. The report names the one with the most.
type doubt int

const (
	noDoubt doubt = iota // it may run beside others
	staying
	unreachable
	stopping
	replaced // by the placement that waits
)

func (p *plan) doubtAbout(k *moduleState, n *node, other, pl *api.BlueprintPlacement) doubt {
	switch runs := blueprint.MayRun(other); {
	case !p.isExclusive(other):
		return noDoubt
	case runs && other.ID == pl.Replaces:
		return replaced
	case runs && !other.Declared():
		return stopping
	case runs && !n.isReachable():
		return unreachable
	case k.desired.IsExclusive():
		return staying
	}
	return noDoubt
}

// copyWait says what a start waits for while placement r counts as a copy.
func (p *plan) copyWait(r ref) startWait {
	n, pl := p.at(r)
	text := fmt.Sprintf("%s must not run twice and may still be running on %s", pl.Name, n.title())
	w, id := startWait{node: n.now.ID}, n.now.ID
	switch {
	case !blueprint.MayRun(pl):
		w.reason = fmt.Sprintf("%s must not run twice, and keeps its place on %s although it is stopped", pl.Name, n.title())
	case n.isGone():
		w.reason = text + "; waiting for the machine to be seen off or its agent to confirm; if you know that it is off"
		w.command = api.FenceCommand(n.now.ID)
	case n.isReachable() && pl.Declared():
		w.reason = fmt.Sprintf("%s must not run twice, and has not been stopped on %s yet", pl.Name, n.title())
	case n.isReachable():
		w.reason = text + "; waiting for its agent to confirm that it stopped"
	case !n.isFrozen() && n.in.Held:
		w.reason, w.command = text+", which is held; to release it", "admin recovery accept "+id
		w.code = api.PlanAwaitsAcceptance
	default:
		w.reason = text + "; waiting for its agent to reconnect; if the machine is off for good"
		w.command = "machine expunge " + id + " --confirm-off --reason REASON"
	}
	return w
}

// strayWait says what a start waits for while a node may run a copy that the database has lost.
func (p *plan) strayWait(nodeID string) startWait {
	n, title := p.findNode(nodeID), nodeID
	if n != nil {
		title = n.title()
	}
	w := startWait{node: nodeID, reason: "it must not run twice, and since the database was restored, " + title + " may be running it"}
	switch lost := p.in.Lost[nodeID]; {
	case n == nil || n.in == nil || n.isGone():
		w.reason, w.command = w.reason+"; if you know that it is off", api.FenceCommand(nodeID)
	case n.in.Held && !lost.Accepted:
		w.reason, w.command = w.reason+"; check muster admin recovery show, and then", "admin recovery accept "+nodeID
		w.code = api.PlanAwaitsAcceptance
	case lost.Accepted && !n.in.Disconnected:
		w.reason += "; waiting for its agent to confirm that it stopped"
	case !n.in.Disconnected:
		w.reason += "; waiting for its agent to report"
	default:
		w.reason += "; waiting for its agent to reconnect; if the machine is off for good"
		w.command = "machine expunge " + nodeID + " --confirm-off --reason REASON"
	}
	return w
}

// reportStartWait reports w after the given beginning of a sentence.
func (p *plan) reportStartWait(about subject, w startWait, format string, args ...any) {
	text, need := fmt.Sprintf(format, args...), [2]string{about.module, w.node}
	if w.command == "" || p.awaitedNodes[need] {
		p.reportWait(about, "%s: %s", text, w)
		return
	}
	p.awaitedNodes[need], about.node = true, w.node
	p.reportNeed(about.because(w.code), api.AttentionFenceWaiting, w.command, "%s: %s", text, w.reason)
}

// holdBackAccepted undeclares the exclusive placements that a held node would start as soon as it is
// released, while another node may run them. They then pass the gate like any other start.
func (p *plan) holdBackAccepted() {
	for i := 0; p.strays != nil && i < len(p.nodes); i++ {
		n := &p.nodes[i]
		if lost := p.in.Lost[n.now.ID]; !lost.Accepted || lost.Released || n.keepsPlacements() {
			continue
		}
		for at := range n.now.Placements {
			pl := &n.now.Placements[at]
			m := p.moduleState(pl.Module).desired
			if pl.Declared() && !pl.InMigration() && m.IsExclusive() && p.strays.Blocker(&n.now, pl, m) != "" {
				p.stopPlacement(forStray, ref{i, at}, "another node may be running it")
			}
		}
	}
}
