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
	e.awaited = true
	for _, i := range at {
		if r := p.recordOf(&n.now.Placements[i]); p.isWithdrawalRunning(n, i, idleTimeout) {
			if reason := p.withdraw(r, r.Withdrawal.Cause); reason != "" {
				return reason
			}
		}
	}
	if c.inRollout && c.effect == restart && p.isReliable(k, n, at[0]) && k.isBatchUnderWay(e) {
		return waitingForBatch
	}
	p.probeModule(k, e)
	return fmt.Sprintf("waiting for %s to confirm the health of %s", e.describeStale(n), k.name)
}

// isBatchUnderWay reports whether too many placements have yet to return for a new batch to be worth a round.
func (k *moduleState) isBatchUnderWay(e *evidence) bool {
	next := min(e.reliable-k.pace().Minimum, k.batchSize()-e.returning)
	return e.returning*stragglerShare > next+e.returning
}

// probeModule asks for the health of a module's placements, once in a plan. It asks the fresh nodes
// too, so that all the answers are fresh together, and those that are about to stop.
func (p *plan) probeModule(k *moduleState, e *evidence) {
	if e.probed {
		return
	}
	e.probed = true
	for _, r := range k.all {
		switch n, pl := p.at(r); {
		case p.isReliable(k, n, r.at):
			p.requestProbe(n)
			if last := len(e.stale) - 1; !n.isFresh() && (last < 0 || e.stale[last] != n) {
				e.stale = append(e.stale, n)
			}
		case p.isWithdrawn(pl, api.WithdrawForRestart) && n.isReachable():
			p.requestProbe(n)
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
