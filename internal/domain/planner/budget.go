package planner

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/clock"
)

// This file is the disruption budget, which limits how many placements of a module, and how many
// nodes, may be out of service at once. requestStop checks it before every voluntary stop.

// MaxEvidenceAge is how recently an agent must have confirmed that a placement is healthy, for the
// planner to rely on that placement when it stops another. See also Node.EvidenceLeeway.
const MaxEvidenceAge = 5 * time.Second

// evidence summarizes which placements of a module the planner can rely on while it stops others. It
// is kept up to date as the pass stops placements.
type evidence struct {
	reliable  int // placements that have stayed healthy for the minimum time and are not about to stop; see isReliable
	confirmed int // reliable placements whose agent has run its health probes within MaxEvidenceAge
	// passing counts the placements that are not available, but have passed a health probe within
	// MaxEvidenceAge; see countsAsPassing. If such a placement passed its probe longer ago, its node is in
	// unprobed instead, until countPassing requests a new probe.
	passing   int
	unprobed  []*node
	disrupted map[int]bool // indexes of the nodes on which muster has taken a placement down for now
	// underWay is true if, when the pass began, too many placements of the previous batch were still
	// restarting for the next batch to begin.
	underWay bool
	waiting  int // number of stops in this pass that wait only for recent health probes of other placements
	// postponed means that the removal of a replaced replica waits for the rest of its batch.
	postponed bool
	// probed is true once probeModule has run. stale then holds the nodes from which probeModule requested
	// a health probe because they have a reliable placement and no recent probe.
	probed bool
	stale  []*node
}

// pace returns, for the module's desired version, the minimum number of placements that must stay
// available, and how many may be changed at once. It caches the result, because computing it for each
// placement would be too slow.
func (mod *moduleState) pace() module.Pace {
	if mod.paceOf != mod.desired {
		mod.paceOf, mod.cachedPace = mod.desired, mod.desired.Pace()
		mod.cachedPace.Minimum = mod.minimum
	}
	return mod.cachedPace
}

// batchSize returns how many of the module's placements may, at any one time, have been changed without
// having proved healthy since.
func (mod *moduleState) batchSize() int { return mod.pace().Batch.Of(mod.progress.total) }

// excludeFromEvidence removes the node's placement at the given index from the counts in e, because that
// placement is about to stop.
func (p *plan) excludeFromEvidence(e *evidence, mod *moduleState, n *node, at int) {
	if p.isReliable(mod, n, at) {
		e.reliable--
		if n.hasFreshProbe() {
			e.confirmed--
		}
	}
	if p.countsAsPassing(n, at) && n.hasFreshProbe() {
		e.passing--
	}
}

// isLeavingService reports whether a placement must not count as available although it may still be
// running: its node is rebooting or drained, or the placement is kept out of DNS or of its clients' lists.
// A reboot that waits for a backend leaves its room to that backend's clients, and its drain asks for it again.
func (p *plan) isLeavingService(n *node, at int) bool {
	pl := &n.planned.Placements[at]
	isWithdrawn := pl.Unlisted != "" || p.isKeptOutOfDNS(pl)
	isRebooting := n.rebooting && !n.awaitsBackend
	return isRebooting || n.isDrained() || isWithdrawn
}

// countsAsPassing reports whether the node's placement at the given index still works, although it does
// not count as available. To be available, a placement must both pass its health probe and run as
// declared. This function finds the placements that only pass the probe: the agent has reverted their
// latest change, or their state is unclear, for example because a file could not be changed (see
// isDoubtful). It returns false for a placement that is being taken out of service.
func (p *plan) countsAsPassing(n *node, at int) bool {
	return n.isDoubtfulButPassing(at) && !p.isLeavingService(n, at)
}

// hasFreshProbe reports whether the agent has probed the node's placements within MaxEvidenceAge.
func (n *node) hasFreshProbe() bool { return n.input.HasAnswered() }

// probedAt returns when the agent last probed the node's placements, given the current time. The
// agent must have reported.
func (n *node) probedAt(now time.Time) time.Time { return now.Add(-n.input.Seen.Age) }

// isReliable reports whether the node's placement at the given index can count toward its module's
// minimum of available placements. mod.desired must not be nil.
//
// After an interruption that muster did not cause, such as a power cut, the placement must stay healthy
// for the minimum healthy time again, because a running process may not be serving yet.
func (p *plan) isReliable(mod *moduleState, n *node, at int) bool {
	if !n.isVerified(at) || p.isLeavingService(n, at) {
		return false
	}
	seen, period := n.input.Seen.findPlacement(n.planned.Placements[at].ID, at), p.minHealthy(mod.desired)
	if seen.Failing {
		return false
	}
	if seen.Since.IsZero() || seen.HealthyFor >= period || p.input.previewSkipsWaits {
		return true
	}
	if clock.IsFuture(n.input.Seen.HealthAt, p.input.CreatedAt) {
		return true // the report is older than a correction of the control plane's clock, which could make the wait last for years
	}
	// HealthAt moves whenever the health of any placement on the node changes. Credit the time for which
	// this placement was already healthy then, so that a flapping neighbor does not restart the wait.
	alreadyHealthy := max(n.input.Seen.HealthClock.Sub(seen.Since), 0)
	return p.hasPassed(n.input.Seen.HealthAt.Add(period - alreadyHealthy))
}

// isServing reports whether the node's placement at the given index is available, or was healthy
// before a change that its agent has not applied yet.
func (n *node) isServing(at int) bool {
	return n.up[at] || n.wasLastSeenHealthy(&n.planned.Placements[at], at)
}

// needsBudget reports whether stopping the node's placement at the given index could interrupt its
// clients. That includes a placement that is neither healthy nor known to be down (see isDoubtful),
// because it may still be serving.
func (n *node) needsBudget(at int) bool { return n.isServing(at) || n.isDoubtful(at) }

// isForced reports whether an operator exempted the node from the budget.
func (n *node) isForced() bool { return n.input != nil && n.input.Forced || n.forcedReboot }

// evidenceOf returns the counts of a module's placements that the planner can rely on while it stops
// others. It computes them on first use.
func (p *plan) evidenceOf(mod *moduleState) *evidence {
	if mod.evidence != nil {
		return mod.evidence
	}
	e := &evidence{disrupted: map[int]bool{}}
	returning := 0 // placements that are being restarted, and should be back soon
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if p.countsAsPassing(n, r.at) {
			if n.hasFreshProbe() {
				e.passing++
			} else {
				e.unprobed = append(e.unprobed, n)
			}
		}
		if n.isReachable() {
			if p.isWithdrawn(pl, api.WithdrawForRestart) {
				returning++
			} else if pl.Declared() && mod.isUpdated(pl) && p.isRestarting(mod, n, r.at) {
				returning++
			}
		}
		switch {
		case p.isReliable(mod, n, r.at):
			e.reliable++
			if n.hasFreshProbe() {
				e.confirmed++
			}
		case n.rebooting && !pl.Gone():
			e.disrupted[r.node] = true
		case !n.isReachable() || mod.desired.Place.Replicas > 0:
			// Do not count the node as disrupted. An unreachable node is not muster's doing, and a module with
			// replicas is limited by its minimum of available placements, not by the number of disrupted nodes.
		case p.isLeavingDNS(pl) || pl.Unlisted != "":
			e.disrupted[r.node] = true
		case pl.IsSuspendedAfterStart() && (n.planned.State != api.NodeQuiesced || !pl.StopConfirmed()),
			pl.Declared() && p.isRestarting(mod, n, r.at):
			e.disrupted[r.node] = true
		}
	}
	nextBatch := min(e.reliable-mod.pace().Minimum, mod.batchSize()-returning)
	e.underWay = isUnderWay(returning, nextBatch)
	mod.evidence = e
	return e
}

// markDown records that the node's placement at the given index stops being available in this pass,
// and updates the counts of its module.
func (p *plan) markDown(n *node, at int) {
	mod := p.moduleState(n.planned.Placements[at].Module)
	mod.tasks.disrupted = mod.tasks.disrupted || n.planned.Placements[at].Declared()
	if p.indexed { // before each module has listed its placements, it has no counts to correct
		if n.up[at] {
			mod.available--
		}
		if e := mod.evidence; e != nil {
			if n.needsBudget(at) {
				e.disrupted[n.index] = true
			}
			p.excludeFromEvidence(e, mod, n, at)
		}
	}
	n.up[at] = false
}

// disruptionBlocker returns why the module's budget does not allow its placements at the given
// indexes of node n to stop or restart now, or "" if it does.
func (p *plan) disruptionBlocker(mod *moduleState, n *node, cause stopCause, indexes ...int) string {
	if mod.desired == nil {
		return ""
	}
	// First ask the application itself, through the module's ok_to_stop command.
	reason, asked := p.stopCheckBlocker(mod, n, indexes, cause.effect)
	if reason != "" {
		return reason
	}
	if slices.ContainsFunc(indexes, n.needsBudget) {
		servesAsDeclared := func(at int) bool { return n.isServing(at) && !n.servesInRevertedForm(at) }
		isRepair := !cause.wholeNode && !slices.ContainsFunc(indexes, servesAsDeclared)
		if reason := p.availabilityBlocker(mod, n, cause, indexes, isRepair); reason != "" {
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
func (p *plan) availabilityBlocker(mod *moduleState, n *node, cause stopCause, indexes []int, isRepair bool) string {
	if reason := p.agentRestartBlocker(mod, n); reason != "" {
		return reason
	}
	if cause.isSurplus {
		if reason := p.scaleDownBlocker(mod, n, cause, indexes[0]); reason != "" {
			return reason
		}
	}
	if minimum := mod.pace().Minimum; minimum > 0 {
		need := minimum
		if isRepair {
			need -= p.countPassing(mod, n, indexes)
		}
		have, reason := p.countOthers(mod, n, cause, indexes, need)
		if reason != "" {
			return reason
		}
		if have < need {
			return fmt.Sprintf("%s has %d available and needs at least %d", mod.name, mod.available, minimum)
		}
	} else if cause.reliesOnOthers {
		// The replica that stays may be on a node that has just died, and has not been missed yet.
		if _, reason := p.countOthers(mod, n, cause, indexes, 1); reason != "" {
			return reason
		}
	}
	hasOwnLimit := mod.desired.Place.Minimum != nil || mod.desired.Place.Replicas > 0
	if hasOwnLimit || cause.skipNodeLimit || p.input.Budget.MaxUnavailable == "" {
		return ""
	}
	// A module without replicas or a minimum is limited only in how many nodes muster disrupts at once.
	// Placements that have failed by themselves do not count, so that one bad node blocks nothing.
	limit := max(mod.pace().Batch.Of(len(mod.placements)), p.maxUnavailable())
	if e := p.evidenceOf(mod); !e.disrupted[n.index] && len(e.disrupted) >= limit {
		return fmt.Sprintf("%s is already restarting on %s", mod.name, api.Count(len(e.disrupted), "node"))
	}
	return ""
}

// countPassing returns how many placements of a module are not available but have just passed a health
// probe (see countsAsPassing), besides those at the given indexes of node n. It also requests new probes
// where the last one is too old.
//
// Such placements count toward the module's minimum only when a broken placement is stopped to repair it.
// If they never counted, no repair could begin once an apply has failed on several nodes.
func (p *plan) countPassing(mod *moduleState, n *node, indexes []int) int {
	e := p.evidenceOf(mod)
	for _, other := range e.unprobed {
		p.requestProbe(other)
	}
	e.unprobed = nil
	others := *e
	for _, at := range indexes {
		p.excludeFromEvidence(&others, mod, n, at)
	}
	return others.passing
}

// countOthers returns how many placements of a module are up, besides those at the given indexes of node
// n. numNeeded is how many must remain. If enough are up but the stop must still wait, countOthers also
// returns the reason. The stop waits until enough placements have stayed healthy for the minimum healthy
// time, and have had a recent health probe.
func (p *plan) countOthers(mod *moduleState, n *node, cause stopCause, indexes []int, numNeeded int) (up int, reason string) {
	e := p.evidenceOf(mod)
	up, others := mod.available, *e
	for _, at := range indexes {
		if n.up[at] {
			up--
		}
		p.excludeFromEvidence(&others, mod, n, at)
	}
	switch {
	case up < numNeeded:
		return up, ""
	case others.reliable < numNeeded:
		return up, fmt.Sprintf("%s needs %d other verified placements and has %d", mod.name, numNeeded, others.reliable)
	case p.awaitsBatch(mod, n, cause, indexes[0]):
		return up, waitingForBatch
	case others.confirmed >= numNeeded:
		return up, ""
	}
	return up, p.awaitEvidence(mod, n, indexes, numNeeded)
}

// describeStale names up to three nodes whose health probe the planner is waiting for. It leaves out n,
// unless n is the only one.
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
	for at := range n.planned.Placements {
		if match(&n.planned.Placements[at]) {
			all = append(all, at)
		}
	}
	return all
}

// anyPlacement reports whether one of the node's placements matches.
func (n *node) anyPlacement(match func(*api.BlueprintPlacement) bool) bool {
	for at := range n.planned.Placements {
		if match(&n.planned.Placements[at]) {
			return true
		}
	}
	return false
}

// anyPlacement reports whether one of the placements that refs locate matches.
func (p *plan) anyPlacement(refs []placementRef, match func(*api.BlueprintPlacement) bool) bool {
	for _, r := range refs {
		if _, pl := p.resolve(r); match(pl) {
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
		if n.input == nil || n.hasLeftFleet() || n.planned.State == api.NodeDecommissioned {
			continue
		}
		p.fleetSize++
		unavailable := n.rebooting
		switch n.input.Policy {
		case api.PolicyQuiesce:
			unavailable = unavailable || n.planned.State == api.NodeQuiesced || n.anyPlacement(n.isStoppedForDrain)
		case api.PolicyGracefulRemove:
			// An empty node may have to wait for its trust quorum, which in turn waits for the removal of other
			// nodes. It must not use the budget that those removals need.
			onlyAwaitsQuorum := n.input.QuorumWait != "" && !n.anyPlacement(isNotGone)
			isDrained := n.planned.State == api.NodeQuiesced && !onlyAwaitsQuorum
			isEmptying := n.isReachable() && p.isBeingEmptied(n)
			unavailable = unavailable || isDrained || isEmptying
		}
		if unavailable || !n.input.Disconnected && p.isWithdrawingForDrain(n) {
			p.markUnavailable(n)
		}
	}
}

// isBeingEmptied reports whether a node's removal is in its last stage: all its placements have
// ended, and the agent is still removing at least one that is not a replica, and so has no
// replacement.
func (p *plan) isBeingEmptied(n *node) (emptying bool) {
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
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

func (p *plan) maxUnavailable() int { return p.input.Budget.MaxUnavailable.Of(p.fleetSize) }

// fleetBudgetBlocker returns why the fleet's budget does not allow node n to become
// unavailable now, or "".
func (p *plan) fleetBudgetBlocker(n *node) string {
	budget := p.input.Budget
	if n.unavailable || n.input.Disconnected || len(p.unavailable) == 0 {
		return ""
	}
	if limit := p.maxUnavailable(); budget.MaxUnavailable != "" && len(p.unavailable) >= limit {
		others := ""
		if len(p.unavailable) > 1 {
			others = fmt.Sprintf(" and %d more", len(p.unavailable)-1)
		}
		return fmt.Sprintf("the disruption budget allows %s, and is in use by %s%s",
			api.Count(limit, "unavailable node"), p.unavailable[0].title(), others)
	}
	if budget.Domain == "" {
		return ""
	}
	domain := n.input.Labels[budget.Domain]
	for _, other := range p.unavailable {
		// A node without the label could be anywhere, so it counts as a failure domain of its own.
		if domain == "" || domain != other.input.Labels[budget.Domain] {
			return fmt.Sprintf("the disruption budget allows one %s at a time, and %s is unavailable in another",
				budget.Domain, other.title())
		}
	}
	return ""
}

// reserveForReboot counts the node with index i against the disruption budget, because it is about to
// reboot. Its placements no longer count toward their modules' minimums of available placements.
func (p *plan) reserveForReboot(i int) {
	n := &p.nodes[i]
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		mod := p.moduleState(pl.Module)
		mod.tasks.disrupted = mod.tasks.disrupted || pl.Declared()
		if mod.evidence != nil && !pl.Gone() {
			mod.evidence.disrupted[i] = true
			p.excludeFromEvidence(mod.evidence, mod, n, at)
		}
	}
	n.rebooting = true
	p.markUnavailable(n)
}

// noteBelowMinimum adds a note to the plan's report for each module that has been up, and now has fewer
// available placements than its minimum.
func (p *plan) noteBelowMinimum() {
	for _, mod := range p.order {
		if mod.desired == nil || mod.available >= mod.pace().Minimum {
			continue
		}
		if p.anyPlacement(mod.placements, func(pl *api.BlueprintPlacement) bool { return pl.State == api.PlacementPlaced }) {
			p.reportNote(subject{module: mod.name}, moduleBelowMinimum, mod.name, mod.available, mod.pace().Minimum)
		}
	}
}
