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
func (p *plan) awaitEvidence(k *moduleState, n *node, at []int) string {
	e := p.evidenceOf(k)
	e.waiting++
	for _, i := range at {
		if r := p.recordOf(&n.now.Placements[i]); p.isWithdrawalRunning(n, i, idleTimeout) {
			if reason := p.withdraw(r, r.Withdrawal.Cause); reason != "" {
				return reason
			}
		}
	}
	p.probeModule(k, e)
	if p.isReliable(k, n, at[0]) && e.waiting <= k.batchSize() { // it must show that it is alive, and should need no second round
		p.requestProbe(n)
	}
	return fmt.Sprintf("waiting for %s to confirm the health of %s", e.describeStale(n), k.name)
}

// awaitsBatch reports whether a stop waits for the placements of the last batch to be verified. Otherwise the first
// to return would form a batch of their own, with its own probes and changes of the zone, until the end of the rollout.
func (p *plan) awaitsBatch(k *moduleState, n *node, c stopCause, at int) bool {
	e := p.evidenceOf(k)
	if !c.batched || !p.isReliable(k, n, at) {
		return false
	}
	if c.effect == restart {
		return e.underWay
	}
	// Replacements beyond one batch belong to the next.
	waits := isUnderWay(min(k.progress.inFlight-k.progress.down, k.batchSize()-k.replaced), k.replaced)
	e.postponed = e.postponed || waits
	return waits
}

// isUnderWay reports whether a batch has too many unverified placements, beside those that could go next.
func isUnderWay(unverified, next int) bool { return unverified*stragglerShare > unverified+next }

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
