package planner

import (
	"fmt"
	"time"

	"muster.internal/api"
)

// This file decides when to probe the health of a module's placements. Before any placement may stop,
// recent probes must show that the module keeps its minimum number of healthy placements. A round of
// probes therefore costs as much for one stop as for a whole batch of stops, and is put off until a
// batch can use it. Nothing here permits a stop.

// stragglerShare lets the next round of probes begin while one in five placements of a batch is
// still unverified, so that a slow placement does not hold up the others.
const stragglerShare = 5

// awaitEvidence is called when the placements at the given indexes of node n could be stopped, except
// that the health probes of their module are too old. It requests new probes, unless the stop would
// afterwards still have to wait for the placements to leave DNS. It always returns a reason to wait.
// numNeeded is how many other placements must confirm their health.
func (p *plan) awaitEvidence(mod *moduleState, n *node, indexes []int, numNeeded int) string {
	e := p.evidenceOf(mod)
	e.waiting++
	for _, at := range indexes {
		if p.isWithdrawalRunning(n, at, idleTimeout) {
			r := p.recordOf(&n.planned.Placements[at])
			if reason := p.withdraw(r, r.Withdrawal.Cause); reason != "" {
				return reason
			}
		}
	}
	p.probeModule(mod, e, max(numNeeded, mod.pace().Minimum))
	// Before its update, node n itself has to answer a probe. If n is in the next batch, probe it now,
	// together with the module's other nodes.
	if p.isReliable(mod, n, indexes[0]) && e.waiting <= mod.batchSize() {
		p.requestProbe(n)
	}
	return fmt.Sprintf("waiting for %s to confirm the health of %s", e.describeStale(n), mod.name)
}

// awaitsBatch reports whether a stop should wait for the placements of the previous batch to be
// verified. Without that wait, the first placements to return would start a small batch of their
// own, with its own probes and DNS changes, and batches would stay fragmented until the rollout
// ends.
func (p *plan) awaitsBatch(mod *moduleState, n *node, cause stopCause, at int) bool {
	e := p.evidenceOf(mod)
	if !cause.batched || !p.isReliable(mod, n, at) {
		return false
	}
	if cause.effect == restart {
		return e.underWay
	}
	// The stop removes a replica that has been replaced. Count only as many unverified replacements as
	// fit into this batch.
	unverified := min(mod.progress.inFlight-mod.progress.down, mod.batchSize()-mod.replaced)
	waits := isUnderWay(unverified, mod.replaced)
	e.postponed = e.postponed || waits
	return waits
}

// isUnderWay reports whether too much of a batch is still unverified for the next stops to begin.
// next is the number of placements that could stop now.
func isUnderWay(unverified, next int) bool { return unverified*stragglerShare > unverified+next }

// probeModule requests probes of a module's placements, at most once in a pass. It asks the nodes
// that already have a fresh probe too, so that all answers are fresh at the same time. It also asks
// the nodes of placements that are about to restart.
//
// Among the nodes without a fresh probe, it asks at most twice numNeeded, the number of placements that
// must confirm their health, plus spareProbes. It needs the surplus because some nodes may not answer, or
// may have their own placements stopped. The selection rotates over time, so that silent nodes cannot
// block a stop that the other nodes would permit.
func (p *plan) probeModule(mod *moduleState, e *evidence, numNeeded int) {
	if e.probed {
		return
	}
	e.probed = true
	first, limit := 0, 2*numNeeded+spareProbes
	if limit < len(mod.placements) {
		// Advance the starting point by limit placements in each period of MaxEvidenceAge.
		round := uint64(p.input.CreatedAt.Unix()) / uint64(MaxEvidenceAge/time.Second)
		first = int(round * uint64(limit) % uint64(len(mod.placements)))
	}
	for i := range mod.placements {
		r := mod.placements[(first+i)%len(mod.placements)]
		switch n, pl := p.resolve(r); {
		case !p.isReliable(mod, n, r.at):
			if p.isWithdrawn(pl, api.WithdrawForRestart) && n.isReachable() {
				p.requestProbe(n)
			}
		case n.hasFreshProbe():
			p.requestProbe(n)
		case len(e.stale) > 0 && e.stale[len(e.stale)-1] == n: // already asked for its previous placement
		case len(e.stale) < limit:
			p.requestProbe(n)
			e.stale = append(e.stale, n)
		}
	}
}

// isWithdrawalRunning reports whether a placement has been withdrawn from DNS for a stop, and the
// wait for clients' caches is not over. grace extends that wait beyond the TTL.
func (p *plan) isWithdrawalRunning(n *node, at int, grace time.Duration) bool {
	pl := &n.planned.Placements[at]
	if !p.isLeavingDNS(pl) {
		return false
	}
	confirmedAt := p.recordOf(pl).Withdrawal.ConfirmedAt
	return p.waitsForDNS(n) && (confirmedAt.IsZero() || p.input.CreatedAt.Before(confirmedAt.Add(p.zone.ttl+grace)))
}
