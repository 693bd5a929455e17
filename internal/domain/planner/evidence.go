package planner

import (
	"fmt"
	"time"

	"muster.internal/api"
)

// This file decides when to probe a module's placements. A stop needs fresh health from all that make
// up the minimum, so a round of probes costs as much for one stop as for a batch, and is put off until
// a batch can use it. Nothing here permits a stop: every path returns a reason to wait.

// stragglerShare lets a round begin when one in five of a batch is not verified yet, so that a
// slow placement does not hold up the others.
const stragglerShare = 5

// awaitEvidence returns what the given placements of node n wait for, whose stop lacks only fresh
// health. It asks for that if the stop could follow at once.
func (p *plan) awaitEvidence(k *moduleState, n *node, c stopCause, at []int) string {
	e := p.evidenceOf(k)
	e.waiting++
	for _, i := range at {
		if r := p.recordOf(&n.now.Placements[i]); p.isWithdrawalRunning(n, i, idleTimeout) {
			if reason := p.withdraw(r, r.Withdrawal.Cause); reason != "" {
				return reason
			}
		}
	}
	reliable := p.isReliable(k, n, at[0])
	if c.batched && reliable && k.isBatchUnderWay(c, e) {
		e.postponed = e.postponed || c.effect == remove
		return waitingForBatch
	}
	p.probeModule(k, e)
	if reliable && e.waiting <= k.batchSize() { // it must show that it is alive, and should need no second round
		p.requestProbe(n)
	}
	return fmt.Sprintf("waiting for %s to confirm the health of %s", e.describeStale(n), k.name)
}

// isBatchUnderWay reports whether too many placements have yet to be verified for a round to be worth its cost.
func (k *moduleState) isBatchUnderWay(c stopCause, e *evidence) bool {
	missing, next := e.returning, k.freePlaces(e, e.returning)
	if c.effect == remove { // replacements beyond one batch belong to the next
		missing, next = min(k.progress.inFlight-k.progress.down, k.batchSize()-k.replaced), k.replaced
	}
	return missing*stragglerShare > next+missing
}

// freePlaces returns how many more placements of a module could restart while some have yet to return.
func (k *moduleState) freePlaces(e *evidence, returning int) int {
	return min(e.reliable-k.pace().Minimum, k.batchSize()-returning)
}

// awaitsNextBatch reports whether a restart that has its evidence waits all the same, because only a few places are
// free. Those would form a batch of their own until the end of the rollout, and change the zone twice as often.
func (p *plan) awaitsNextBatch(k *moduleState, n *node, c stopCause, at int) bool {
	e := p.evidenceOf(k)
	if e.batchBegun || !c.batched || c.effect != restart || !p.isReliable(k, n, at) {
		return false
	}
	free := k.freePlaces(e, e.lastBatch)
	e.batchBegun = free <= 0 || free*stragglerShare >= free+e.lastBatch // without a free place, the pace decides
	return !e.batchBegun
}

// probeModule asks for the health of a module's placements, once in a plan. It asks the fresh nodes
// too, so that all the answers are fresh together, and those that are about to stop.
//
// Of the others, it asks twice the minimum and a few more, because some may be silent or stop themselves.
// Those take turns, so that silent nodes cannot hold up a stop that the rest would permit.
func (p *plan) probeModule(k *moduleState, e *evidence) {
	if e.probed {
		return
	}
	e.probed = true
	first, limit := 0, 2*k.pace().Minimum+spareProbes
	if limit < len(k.all) {
		turn := uint64(p.in.CreatedAt.Unix()) / uint64(MaxEvidenceAge/time.Second)
		first = int(turn * uint64(limit) % uint64(len(k.all)))
	}
	for i := range k.all {
		r := k.all[(first+i)%len(k.all)]
		switch n, pl := p.at(r); {
		case !p.isReliable(k, n, r.at):
			if p.isWithdrawn(pl, api.WithdrawForRestart) && n.isReachable() {
				p.requestProbe(n)
			}
		case n.isFresh():
			p.requestProbe(n)
		case len(e.stale) < limit && (len(e.stale) == 0 || e.stale[len(e.stale)-1] != n):
			p.requestProbe(n)
			e.stale = append(e.stale, n)
		}
	}
}

// isWithdrawalRunning reports whether a placement has left DNS for a stop, and clients may still
// have it cached, or could until less than grace ago.
func (p *plan) isWithdrawalRunning(n *node, at int, grace time.Duration) bool {
	pl := &n.now.Placements[at]
	if !p.isLeavingDNS(pl) {
		return false
	}
	confirmedAt := p.recordOf(pl).Withdrawal.ConfirmedAt
	return p.waitsForDNS(n) && (confirmedAt.IsZero() || p.in.CreatedAt.Before(confirmedAt.Add(p.zone.ttl+grace)))
}
