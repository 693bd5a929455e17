package planner

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// This file is the disruption budget, which limits how many placements of a module, and how many
// nodes, may be out of service at once. requestStop checks it before every voluntary stop.

// MaxEvidenceAge is how recently an agent must have confirmed that a placement is healthy, for the
// planner to rely on that placement when it stops another. See also Node.EvidenceLeeway.
const MaxEvidenceAge = 5 * time.Second

// evidence summarizes which placements of a module the planner can rely on while it stops others. It
// is kept up to date as the pass stops placements.
type evidence struct {
	reliable  int // placements that are up, verified and not about to stop; see isReliable
	confirmed int // reliable placements whose node has a fresh probe
	// answering counts the doubtful or reverted placements that have just passed a probe. unprobed holds
	// the nodes of those whose passed probe is too old, until countAnswering asks for a new one.
	answering int
	unprobed  []*node
	disrupted map[int]bool // indexes of the nodes on which muster has taken a placement down for now
	// underWay means that too many restarts of the previous batch were unverified when the pass began.
	underWay bool
	waiting  int // number of stops in this pass that lack only fresh probes
	// postponed means that the removal of a replaced replica waits for the rest of its batch.
	postponed bool
	// probed means that probeModule has run. stale then holds the nodes that it asked because they have
	// a reliable placement and no fresh probe.
	probed bool
	stale  []*node
}

// pace returns the minimum and the batch size of the module's desired version. It caches them,
// because computing them for each placement would be too slow.
func (k *moduleState) pace() module.Pace {
	if k.paceOf != k.desired {
		k.paceOf, k.cachedPace = k.desired, k.desired.Pace()
		k.cachedPace.Minimum = k.stopped.minimumOf(k.desired)
	}
	return k.cachedPace
}

// batchSize returns how many placements may be changed and not yet verified.
func (k *moduleState) batchSize() int { return k.pace().Batch.Of(k.progress.total) }

// discount removes the node's placement at the given index from the counts in e, because that
// placement is about to stop.
func (p *plan) discount(e *evidence, k *moduleState, n *node, at int) {
	if p.isReliable(k, n, at) {
		e.reliable--
		if n.isFresh() {
			e.confirmed--
		}
	}
	if p.keepsAnswering(n, at) && n.isFresh() {
		e.answering--
	}
}

// isLeaving reports whether a placement must not count as available although it may still be
// running: its node is rebooting or drained, or it is kept out of DNS.
func (p *plan) isLeaving(n *node, at int) bool {
	return n.rebooting || n.isDrained() || p.isKeptOutOfDNS(&n.now.Placements[at])
}

// keepsAnswering reports whether a doubtful or reverted placement passes its probe and is not about
// to stop.
func (p *plan) keepsAnswering(n *node, at int) bool { return n.answers(at) && !p.isLeaving(n, at) }

// isFresh reports whether the agent has probed the node's placements within MaxEvidenceAge.
func (n *node) isFresh() bool { return n.in.HasAnswered() }

// probedAt returns when the agent last probed the node's placements, given the current time. The
// agent must have reported.
func (n *node) probedAt(now time.Time) time.Time { return now.Add(-n.in.Seen.Age) }

// isReliable reports whether the node's placement at the given index can count toward the minimum of
// its module, which must be desired. After an interruption that muster did not cause, such as a
// power cut, the placement must stay healthy for the minimum time again, because a running process
// may not be serving yet.
func (p *plan) isReliable(k *moduleState, n *node, at int) bool {
	if !n.isVerified(at) || p.isLeaving(n, at) {
		return false
	}
	seen, period := n.in.Seen.findPlacement(n.now.Placements[at].ID, at), p.minHealthy(k.desired)
	if seen.Failing {
		return false
	}
	if seen.Since.IsZero() || seen.HealthyFor >= period || p.in.assumeVerified {
		return true
	}
	// HealthAt moves whenever the health of any placement on the node changes. Credit the time for which
	// this placement was already healthy then, so that a flapping neighbor does not restart the wait.
	alreadyHealthy := max(n.in.Seen.HealthClock.Sub(seen.Since), 0)
	return p.hasPassed(n.in.Seen.HealthAt.Add(period - alreadyHealthy))
}

// isServing reports whether the node's placement at the given index is available, or was healthy
// before a change that its agent has not applied yet.
func (n *node) isServing(at int) bool { return n.up[at] || n.mayServe(&n.now.Placements[at], at) }

// needsBudget reports whether stopping the node's placement at the given index could interrupt its
// clients. That includes a doubtful placement, which does not count as available but may still be
// serving.
func (n *node) needsBudget(at int) bool { return n.isServing(at) || n.isDoubtful(at) }

// isForced reports whether an operator exempted the node from the budget.
func (n *node) isForced() bool { return n.in != nil && n.in.Forced || n.forcedReboot }

// evidenceOf returns the evidence about a module, collecting it on first use.
func (p *plan) evidenceOf(k *moduleState) *evidence {
	if k.evidence != nil {
		return k.evidence
	}
	e := &evidence{disrupted: map[int]bool{}}
	returning := 0 // placements that are being restarted, and should be back soon
	for _, r := range k.all {
		n, pl := p.at(r)
		if p.keepsAnswering(n, r.at) {
			if n.isFresh() {
				e.answering++
			} else {
				e.unprobed = append(e.unprobed, n)
			}
		}
		if n.isReachable() {
			if p.isWithdrawn(pl, api.WithdrawForRestart) {
				returning++
			} else if pl.Declared() && k.isUpdated(pl) && p.isRestarting(k, n, r.at) {
				returning++
			}
		}
		switch {
		case p.isReliable(k, n, r.at):
			e.reliable++
			if n.isFresh() {
				e.confirmed++
			}
		case n.rebooting && !pl.Gone():
			e.disrupted[r.node] = true
		case !n.isReachable() || k.desired.Place.Replicas > 0:
			// An unreachable node is not muster's doing, and only the minimum limits stops of replicas.
		case p.isLeavingDNS(pl):
			e.disrupted[r.node] = true
		case pl.IsSuspendedAfterStart() && (n.now.State != api.NodeQuiesced || !pl.StopConfirmed()),
			pl.Declared() && p.isRestarting(k, n, r.at):
			e.disrupted[r.node] = true
		}
	}
	nextBatch := min(e.reliable-k.pace().Minimum, k.batchSize()-returning)
	e.underWay = isUnderWay(returning, nextBatch)
	k.evidence = e
	return e
}

// markDown records that the node's placement at the given index stops being available in this pass,
// and updates the counts of its module.
func (p *plan) markDown(n *node, at int) {
	k := p.moduleState(n.now.Placements[at].Module)
	k.tasks.disrupted = k.tasks.disrupted || n.now.Placements[at].Declared()
	if p.indexed { // until then, the module's counts do not include the placement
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

// disruptionBlocker returns why the module's budget does not allow its placements at the given
// indexes of node n to stop or restart now, or "" if it does.
func (p *plan) disruptionBlocker(k *moduleState, n *node, cause stopCause, indexes ...int) string {
	if k.desired == nil {
		return ""
	}
	reason, asked := p.stopCheckBlocker(k, n, indexes, cause.effect)
	if reason != "" {
		return reason
	}
	if slices.ContainsFunc(indexes, n.needsBudget) {
		servesAsDeclared := func(at int) bool { return n.isServing(at) && !n.servesAsBefore(at) }
		isRepair := !cause.wholeNode && !slices.ContainsFunc(indexes, servesAsDeclared)
		if reason := p.availabilityBlocker(k, n, cause, indexes, isRepair); reason != "" {
			return reason
		}
	}
	if asked { // the application has agreed, but its answer must be recent
		return p.confirmAnswers(n)
	}
	return ""
}

// availabilityBlocker returns why too few placements of a module would remain available without
// those at the given indexes of node n, or "". isRepair means that none of those placements works as
// declared, and that the stop restarts or replaces them.
func (p *plan) availabilityBlocker(k *moduleState, n *node, cause stopCause, indexes []int, isRepair bool) string {
	if reason := p.agentRestartBlocker(k, n); reason != "" {
		return reason
	}
	if minimum := k.pace().Minimum; minimum > 0 {
		need := minimum
		if isRepair {
			need -= p.countAnswering(k, n, indexes)
		}
		have, reason := p.countOthers(k, n, cause, indexes, need)
		if reason != "" {
			return reason
		}
		if have < need {
			return fmt.Sprintf("%s has %d available and needs at least %d", k.name, k.available, minimum)
		}
	}
	if k.desired.Place.Minimum != nil || k.desired.Place.Replicas > 0 || p.in.Budget.MaxUnavailable == "" {
		return ""
	}
	// A module without replicas or a minimum is limited only in how many nodes muster disrupts at once.
	// Placements that have failed by themselves do not count, so that one bad node blocks nothing.
	limit := max(k.pace().Batch.Of(len(k.all)), p.maxUnavailable())
	if e := p.evidenceOf(k); !e.disrupted[n.index] && len(e.disrupted) >= limit {
		return fmt.Sprintf("%s is already restarting on %s", k.name, api.Count(len(e.disrupted), "node"))
	}
	return ""
}

// countAnswering returns how many doubtful or reverted placements of a module have just passed a
// probe, besides those at the given indexes of node n. It also requests the probes that are missing.
// Such placements count toward the minimum only while another of them is being repaired. Otherwise
// no repair could begin once an apply has failed on several nodes.
func (p *plan) countAnswering(k *moduleState, n *node, indexes []int) int {
	e := p.evidenceOf(k)
	for _, other := range e.unprobed {
		p.requestProbe(other)
	}
	e.unprobed = nil
	others := *e
	for _, at := range indexes {
		p.discount(&others, k, n, at)
	}
	return others.answering
}

// countOthers returns how many placements of a module are up, besides those at the given indexes of
// node n. If at least need are up but the stop must still wait, it also returns the reason. The stop
// waits until need placements are verified and have a fresh probe.
func (p *plan) countOthers(k *moduleState, n *node, cause stopCause, indexes []int, need int) (up int, reason string) {
	e := p.evidenceOf(k)
	up, others := k.available, *e
	for _, at := range indexes {
		if n.up[at] {
			up--
		}
		p.discount(&others, k, n, at)
	}
	switch {
	case up < need:
		return up, ""
	case others.reliable < need:
		return up, fmt.Sprintf("%s needs %d other verified placements and has %d", k.name, need, others.reliable)
	case p.awaitsBatch(k, n, cause, indexes[0]):
		return up, waitingForBatch
	case others.confirmed >= need:
		return up, ""
	}
	return up, p.awaitEvidence(k, n, indexes)
}

// describeStale names up to three nodes that have no fresh probe. It leaves out n, unless n is the
// only one.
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

// anyPlacement reports whether one of the node's placements matches.
func (n *node) anyPlacement(match func(*api.BlueprintPlacement) bool) bool {
	for at := range n.now.Placements {
		if match(&n.now.Placements[at]) {
			return true
		}
	}
	return false
}

// anyPlacement reports whether one of the placements that refs locate matches.
func (p *plan) anyPlacement(refs []ref, match func(*api.BlueprintPlacement) bool) bool {
	for _, r := range refs {
		if _, pl := p.at(r); match(pl) {
			return true
		}
	}
	return false
}

func isNotGone(pl *api.BlueprintPlacement) bool { return !pl.Gone() }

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
			unavailable = unavailable || n.now.State == api.NodeQuiesced || n.anyPlacement(n.isStoppedForDrain)
		case api.PolicyGracefulRemove:
			// An empty node may have to wait for its trust quorum, which in turn waits for the removal of other
			// nodes. It must not use the budget that those removals need.
			onlyAwaitsQuorum := n.in.QuorumWait != "" && !n.anyPlacement(isNotGone)
			isDrained := n.now.State == api.NodeQuiesced && !onlyAwaitsQuorum
			unavailable = isDrained || n.isReachable() && p.isBeingEmptied(n)
		}
		if unavailable || !n.in.Disconnected && p.isDrainingDNS(n) {
			p.markUnavailable(n)
		}
	}
}

// isBeingEmptied reports whether a node's removal is in its last stage: all its placements have
// ended, and the agent is still removing at least one that is not a replica, and so has no
// replacement.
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

// markUnavailable counts the node against the fleet's limit on unavailable nodes.
func (p *plan) markUnavailable(n *node) {
	if !n.unavailable {
		n.unavailable = true
		p.unavailable = append(p.unavailable, n)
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
	if budget.Domain == "" {
		return ""
	}
	domain := n.in.Labels[budget.Domain]
	for _, other := range p.unavailable {
		// A node without the label could be anywhere, so it counts as a failure domain of its own.
		if domain == "" || domain != other.in.Labels[budget.Domain] {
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
		if k.desired == nil || k.available >= k.pace().Minimum {
			continue
		}
		if p.anyPlacement(k.all, func(pl *api.BlueprintPlacement) bool { return pl.State == api.PlacementPlaced }) {
			p.reportNote(subject{module: k.name}, "%s is below its minimum: %d available, %d required", k.name, k.available, k.pace().Minimum)
		}
	}
}
