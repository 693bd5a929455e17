package planner

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// This file is the disruption budget: how many placements of a module, and how many nodes, may be
// out of service at once. requestStop asks it.

// MaxEvidenceAge is how recently an agent must have confirmed a placement's health for
// the planner to stop another placement on the strength of it. See also Node.EvidenceLeeway.
const MaxEvidenceAge = 5 * time.Second

// evidence summarizes which placements of a module the planner can rely on.
type evidence struct {
	reliable  int          // up, verified and staying
	confirmed int          // reliable, with fresh health
	answering int          // doubtful, but staying, and with a fresh probe that passed
	silent    []*node      // nodes that must confirm such a probe, and have not been asked
	disrupted map[int]bool // nodes on which muster has taken a placement down for now
	underWay  bool         // before this plan's stops, too much of the last batch of restarts had yet to return
	waiting   int          // stops that lack only fresh health
	postponed bool         // the removal of a replaced replica waits for the rest of its batch
	probed    bool         // fresh health has been requested
	stale     []*node      // once probed: the asked nodes with reliable placements but no fresh health
}

// pace returns the pace of the desired version, which is too costly to work out for each placement.
func (k *moduleState) pace() module.Pace {
	if k.paceOf != k.desired {
		k.paceOf, k.cachedPace = k.desired, k.desired.Pace()
		k.cachedPace.Minimum = k.stopped.minimumOf(k.desired)
	}
	return k.cachedPace
}

// batchSize returns how many placements may be changed and not yet verified.
func (k *moduleState) batchSize() int { return k.pace().Batch.Of(k.progress.total) }

// discount takes a placement of module k out of the evidence e.
func (p *plan) discount(e *evidence, k *moduleState, n *node, at int) {
	if p.isReliable(k, n, at) {
		if e.reliable--; n.isFresh() {
			e.confirmed--
		}
	}
	if p.keepsAnswering(n, at) && n.isFresh() {
		e.answering--
	}
}

// isLeaving reports whether the budget has already given up a placement that still runs.
func (p *plan) isLeaving(n *node, at int) bool {
	return n.rebooting || n.isDrained() || p.isKeptOutOfDNS(&n.now.Placements[at])
}

func (p *plan) keepsAnswering(n *node, at int) bool { return n.answers(at) && !p.isLeaving(n, at) }

// isFresh reports whether the agent has just confirmed the health of its placements.
func (n *node) isFresh() bool { return n.in.HasAnswered() }

// isReliable reports whether a placement of a desired module can count toward its
// minimum. After an interruption that muster did not cause, such as a power cut, it must
// stay healthy for the minimum time again: a running process may not be serving yet.
func (p *plan) isReliable(k *moduleState, n *node, at int) bool {
	if !n.isVerified(at) || p.isLeaving(n, at) {
		return false
	}
	seen, period := n.in.Seen.findPlacement(n.now.Placements[at].ID, at), p.minHealthy(k.desired)
	// A report about a flapping neighbor does not start the time again.
	before := max(n.in.Seen.HealthClock.Sub(seen.Since), 0)
	return !seen.Failing && (seen.Since.IsZero() || seen.HealthyFor >= period || p.in.assumeVerified ||
		p.hasPassed(n.in.Seen.HealthAt.Add(period-before)))
}

// isServing reports whether a placement is available, or was when it was last seen.
func (n *node) isServing(at int) bool { return n.up[at] || n.mayServe(&n.now.Placements[at], at) }

// needsBudget reports whether stopping a placement could take it from its clients. A doubtful
// placement does not count as available, but it is not free to stop either.
func (n *node) needsBudget(at int) bool { return n.isServing(at) || n.isDoubtful(at) }

// isForced reports whether an operator exempted the node from the budget.
func (n *node) isForced() bool { return n.in != nil && n.in.Forced || n.forcedReboot }

// evidenceOf returns the evidence about a module, collecting it on first use.
func (p *plan) evidenceOf(k *moduleState) *evidence {
	if k.evidence != nil {
		return k.evidence
	}
	e, returning := &evidence{disrupted: map[int]bool{}}, 0
	for _, r := range k.all {
		n, pl := p.at(r)
		if p.keepsAnswering(n, r.at) {
			if n.isFresh() {
				e.answering++
			} else {
				e.silent = append(e.silent, n)
			}
		}
		if n.isReachable() && (p.isWithdrawn(pl, api.WithdrawForRestart) || pl.Declared() && k.isUpdated(pl) && p.isRestarting(k, n, r.at)) {
			returning++
		}
		switch {
		case p.isReliable(k, n, r.at):
			if e.reliable++; n.isFresh() {
				e.confirmed++
			}
		case n.rebooting && !pl.Gone():
			e.disrupted[r.node] = true
		case !n.isReachable() || k.desired.Place.Replicas > 0:
		case p.isLeavingDNS(pl):
			e.disrupted[r.node] = true
		case pl.IsSuspendedAfterStart() && (n.now.State != api.NodeQuiesced || !pl.StopConfirmed()),
			pl.Declared() && p.isRestarting(k, n, r.at):
			e.disrupted[r.node] = true
		}
	}
	e.underWay = isUnderWay(returning, min(e.reliable-k.pace().Minimum, k.batchSize()-returning))
	k.evidence = e
	return e
}

// markDown records that a placement stops being available in this plan.
func (p *plan) markDown(n *node, at int) {
	k := p.moduleState(n.now.Placements[at].Module)
	k.tasks.disrupted = k.tasks.disrupted || n.now.Placements[at].Declared()
	if p.indexed {
		if n.up[at] {
			k.available--
		}
		if e := k.evidence; e != nil {
			if n.needsBudget(at) {
				e.disrupted[n.index] = true
			}
			p.discount(e, k, n, at)
		}
	}
	n.up[at] = false
}

// disruptionBlocker returns why the given placements of a module, all on node n, may
// not be stopped or restarted now, or "" if they may.
func (p *plan) disruptionBlocker(k *moduleState, n *node, c stopCause, at ...int) string {
	if k.desired == nil {
		return ""
	}
	reason, asked := p.stopCheckBlocker(k, n, at, c.effect)
	if reason == "" && slices.ContainsFunc(at, n.needsBudget) {
		asDeclared := func(at int) bool { return n.isServing(at) && !n.servesAsBefore(at) }
		reason = p.availabilityBlocker(k, n, c, at, !c.wholeNode && !slices.ContainsFunc(at, asDeclared))
	}
	if reason == "" && asked {
		return p.confirmAnswers(n)
	}
	return reason
}

// availabilityBlocker returns why too few placements of a module would remain available without
// the given ones, or "". repair means that they are doubtful or reverted, and are restarted or replaced.
func (p *plan) availabilityBlocker(k *moduleState, n *node, c stopCause, at []int, repair bool) string {
	if reason := p.agentRestartBlocker(k, n); reason != "" {
		return reason
	}
	if least := k.pace().Minimum; least > 0 {
		need := least
		if repair {
			need -= p.countAnswering(k, n, at)
		}
		switch have, reason := p.countOthers(k, n, c, at, need); {
		case reason != "":
			return reason
		case have < need:
			return fmt.Sprintf("%s has %d available and needs at least %d", k.name, k.available, least)
		}
	}
	if k.desired.Place.Minimum != nil || k.desired.Place.Replicas > 0 || p.in.Budget.MaxUnavailable == "" {
		return ""
	}
	// Without a minimum, failures do not count, so that one bad node blocks nothing.
	limit := max(k.pace().Batch.Of(len(k.all)), p.maxUnavailable())
	if e := p.evidenceOf(k); !e.disrupted[n.index] && len(e.disrupted) >= limit {
		return fmt.Sprintf("%s is already restarting on %s", k.name, api.Count(len(e.disrupted), "node"))
	}
	return ""
}

// countAnswering returns how many doubtful placements of a module besides the given ones have just
// passed a probe, and requests the missing probes. They count only for each other's repair, which
// could otherwise never begin once an apply has failed on several nodes.
func (p *plan) countAnswering(k *moduleState, n *node, at []int) int {
	e := p.evidenceOf(k)
	for _, other := range e.silent {
		p.requestProbe(other)
	}
	e.silent = nil
	others := *e
	for _, i := range at {
		p.discount(&others, k, n, i)
	}
	return others.answering
}

// countOthers returns how many placements of a module are up besides the given ones.
// If at least need are, but not enough of them can be relied on yet, it also returns the
// reason.
func (p *plan) countOthers(k *moduleState, n *node, c stopCause, at []int, need int) (up int, reason string) {
	e := p.evidenceOf(k)
	up, others := k.available, *e
	for _, i := range at {
		if n.up[i] {
			up--
		}
		p.discount(&others, k, n, i)
	}
	switch {
	case up < need:
		return up, ""
	case others.reliable < need:
		return up, fmt.Sprintf("%s needs %d other verified placements and has %d", k.name, need, others.reliable)
	case p.awaitsBatch(k, n, c, at[0]):
		return up, waitingForBatch
	case others.confirmed >= need:
		return up, ""
	}
	return up, p.awaitEvidence(k, n, at)
}

// describeStale names the first nodes without fresh health. It prefers those other than n.
func (e *evidence) describeStale(n *node) string {
	const maxNames = 3
	var names []string
	for _, other := range e.stale {
		switch {
		case other == n && len(e.stale) > 1:
		case len(names) == maxNames:
			return api.JoinList(names) + " and others"
		default:
			names = append(names, other.title())
		}
	}
	return api.JoinList(names)
}

// selectPlacements returns the indexes of the node's placements that match.
func (n *node) selectPlacements(match func(*api.BlueprintPlacement) bool) (all []int) {
	for at := range n.now.Placements {
		if match(&n.now.Placements[at]) {
			all = append(all, at)
		}
	}
	return all
}

// countUnavailable finds the nodes that use the fleet's budget: those that muster has
// drained, is rebooting or is emptying for removal. A node that is merely disconnected
// does not use it, although its placements count as unavailable for their modules.
func (p *plan) countUnavailable() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.in == nil || n.isGone() || n.now.State == api.NodeDecommissioned {
			continue
		}
		p.fleetSize++
		unavailable := n.rebooting
		switch n.in.Policy {
		case api.PolicyQuiesce:
			unavailable = unavailable || n.now.State == api.NodeQuiesced || slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool { return n.isStoppedForDrain(&pl) })
		case api.PolicyGracefulRemove:
			// An empty node that waits for its quorum must not hold up the removals that it waits for.
			waits := n.in.QuorumWait != "" && !slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool { return !pl.Gone() })
			unavailable = n.now.State == api.NodeQuiesced && !waits || n.isReachable() && p.isBeingEmptied(n)
		}
		if unavailable || !n.in.Disconnected && p.isDrainingDNS(n) {
			p.markUnavailable(n)
		}
	}
}

// isBeingEmptied reports whether a node's removal is in its last stage: it has lost all
// its placements, and the agent is still removing some that have no replacement.
func (p *plan) isBeingEmptied(n *node) (emptying bool) {
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if !pl.HasEnded() {
			return false
		}
		emptying = emptying || !pl.Gone() && !p.isReplica(pl)
	}
	return emptying
}

func (p *plan) markUnavailable(n *node) {
	if !n.unavailable {
		n.unavailable, p.unavailable = true, append(p.unavailable, n)
	}
}

func (p *plan) maxUnavailable() int { return p.in.Budget.MaxUnavailable.Of(p.fleetSize) }

// fleetBudgetBlocker returns why the fleet's budget does not allow node n to become
// unavailable now, or "".
func (p *plan) fleetBudgetBlocker(n *node) string {
	budget := p.in.Budget
	if n.unavailable || n.in.Disconnected || len(p.unavailable) == 0 {
		return ""
	}
	if limit := p.maxUnavailable(); budget.MaxUnavailable != "" && len(p.unavailable) >= limit {
		others := ""
		if len(p.unavailable) > 1 {
			others = fmt.Sprintf(" and %d more", len(p.unavailable)-1)
		}
		return fmt.Sprintf("the disruption budget allows %s, and is in use by %s%s", api.Count(limit, "unavailable node"), p.unavailable[0].title(), others)
	}
	for i := 0; budget.Domain != "" && i < len(p.unavailable); i++ {
		// A node without the label could be anywhere, so it is a domain of its own.
		if other, own := p.unavailable[i], n.in.Labels[budget.Domain]; own == "" || own != other.in.Labels[budget.Domain] {
			return fmt.Sprintf("the disruption budget allows one %s at a time, and %s is unavailable in another", budget.Domain, other.title())
		}
	}
	return ""
}

// takeNode reserves the budget for rebooting node i. Its placements no longer count
// toward their modules' minimums.
func (p *plan) takeNode(i int) {
	n := &p.nodes[i]
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		k := p.moduleState(pl.Module)
		k.tasks.disrupted = k.tasks.disrupted || pl.Declared()
		if k.evidence != nil && !pl.Gone() {
			k.evidence.disrupted[i] = true
			p.discount(k.evidence, k, n, at)
		}
	}
	n.rebooting = true
	p.markUnavailable(n)
}

// noteBelowMinimum reports each module that has been up and is now below its minimum.
func (p *plan) noteBelowMinimum() {
	for _, k := range p.order {
		if k.desired != nil && k.available < k.pace().Minimum && slices.ContainsFunc(k.all, func(r ref) bool { _, pl := p.at(r); return pl.State == api.PlacementPlaced }) {
			p.reportNote(subject{module: k.name}, "%s is below its minimum: %d available, %d required", k.name, k.available, k.pace().Minimum)
		}
	}
}
