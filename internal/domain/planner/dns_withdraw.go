package planner

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
)

// requestStop takes placements out of DNS last, once nothing else is in the way. The first request
// withdraws the placement, which then uses the disruption budget as if it had stopped. The step asks
// again in each plan until the TTL has passed. A withdrawal that no step asks for any more ends by
// itself, so canceling a stop needs no code of its own.

const (
	// confirmTimeout is how long a DNS server that fails or hangs can delay a withdrawal.
	confirmTimeout = 30 * time.Second
	// confirmInterval is how often the planner looks for the servers' acknowledgements, which do not wake it.
	confirmInterval = time.Second
	// idleTimeout is how long a withdrawal outlasts its stop. The budget blocks a stop for a moment
	// whenever its evidence is renewed, and that must not start the TTL again.
	idleTimeout = 2 * MaxEvidenceAge
)

// recordOf returns a placement's record, or nil.
func (p *plan) recordOf(pl *api.BlueprintPlacement) *record {
	if p.zone == nil {
		return nil
	}
	return p.zone.records[pl.ID]
}

// isLeavingDNS reports whether a placement has been withdrawn for a stop that has not happened yet.
func (p *plan) isLeavingDNS(pl *api.BlueprintPlacement) bool {
	r := p.recordOf(pl)
	return r != nil && r.Withdrawal != nil && r.Since == pl.Since && pl.Declared()
}

// isWithdrawn is like isLeavingDNS for one cause.
func (p *plan) isWithdrawn(pl *api.BlueprintPlacement, cause api.WithdrawalCause) bool {
	return p.isLeavingDNS(pl) && p.recordOf(pl).Withdrawal.Cause == cause
}

// isKeptOutOfDNS reports whether a placement gets no clients even if it is healthy.
func (p *plan) isKeptOutOfDNS(pl *api.BlueprintPlacement) bool {
	r := p.recordOf(pl)
	return r != nil && (r.Withdrawal != nil || p.isFlapping(r))
}

// isDrainingDNS reports whether a node's drain or removal has begun with a withdrawal.
func (p *plan) isDrainingDNS(n *node) bool {
	return p.zone != nil && slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool { return p.isWithdrawn(&pl, api.WithdrawForDrain) })
}

// dnsBlocker withdraws the given placements of node n from DNS. It returns why they may not be
// stopped yet, or "".
func (p *plan) dnsBlocker(n *node, cause api.WithdrawalCause, at ...int) (first string) {
	if !p.waitsForDNS(n) {
		return ""
	}
	for _, i := range at {
		if r := p.recordOf(&n.now.Placements[i]); r != nil {
			first = cmp.Or(first, p.withdraw(r, cause))
		}
	}
	if first != "" && cause == api.WithdrawForDrain && n.in != nil && !n.in.Disconnected { // as in fleetBudgetBlocker
		p.markUnavailable(n)
	}
	return first
}

// waitsForDNS reports whether the placements of node n leave DNS before they stop.
func (p *plan) waitsForDNS(n *node) bool {
	return p.zone.isServed() && !n.isForced() && !p.in.assumeVerified && (n.isFrozen() || !n.in.Held)
}

func (p *plan) withdraw(r *record, cause api.WithdrawalCause) string {
	n, k := &p.nodes[r.node], p.moduleStates[r.Module]
	if k.desired != nil && k.isForced() || !r.Published && r.Withdrawal == nil {
		return ""
	}
	if r.Withdrawal == nil {
		if others := p.zone.byModule[r.Module]; k.desired != nil && !slices.ContainsFunc(others, func(o *record) bool { return o != r && p.staysLive(o) }) {
			if i := slices.IndexFunc(others, func(o *record) bool { return o != r && p.isReturning(o) }); i >= 0 && r.isLive() {
				return fmt.Sprintf("%s is the last placement of %s in DNS until %s has restarted", r.Name, r.Module, others[i].Name)
			}
			if cause == api.WithdrawForRestart {
				return "" // clients have nowhere else to go, so a withdrawal would only lengthen the outage
			}
		}
		if e := k.evidence; e != nil {
			p.discount(e, k, n, r.at)
			e.disrupted[r.node] = true
		}
		if cause == api.WithdrawForRemoval {
			k.countRemoval(n)
		}
		r.Published, r.Withdrawal = false, &api.Withdrawal{Cause: cause, At: p.in.CreatedAt}
	}
	if w := *r.Withdrawal; !r.needed && (w.Cause != cause || !w.IdleAt.IsZero()) {
		if w.Cause != cause && cause == api.WithdrawForRemoval {
			k.countRemoval(n)
		}
		w.Cause, w.IdleAt = cause, time.Time{}
		r.Withdrawal = &w
	}
	r.needed = true
	switch w := r.Withdrawal; {
	case w.ConfirmedAt.IsZero():
		if p.retryAt(p.confirmDeadline(w)); !p.zone.now.Isolated {
			p.retryAt(p.in.CreatedAt.Add(confirmInterval))
		}
		return fmt.Sprintf("waiting for %s to drop %s from DNS", p.describeUnconfirmed(w), r.Name)
	case !p.hasPassed(w.ConfirmedAt.Add(p.zone.ttl)):
		return fmt.Sprintf("%s has left DNS, and clients may have it cached for %v", r.Name, p.zone.ttl)
	}
	return ""
}

// staysLive reports whether a record is live, and this plan has not stopped its placement.
func (p *plan) staysLive(r *record) bool {
	_, pl := p.at(r.ref)
	return r.isLive() && pl.Declared() && (r.Since == pl.Since || pl.Unverified == nil)
}

// isReturning reports whether a placement is out of DNS only for a restart.
func (p *plan) isReturning(r *record) bool {
	n, pl := p.at(r.ref)
	return pl.Declared() && n.isReachable() && (r.condition == conditionRestarting || r.Since != pl.Since && pl.Unverified != nil || p.isWithdrawn(pl, api.WithdrawForRestart))
}

// maxDNSWait returns how long a withdrawal can delay a stop.
func (p *plan) maxDNSWait() time.Duration {
	if p.zone == nil {
		return 0
	}
	return p.zone.maxWait
}

// confirmDeadline returns when a withdrawal stops waiting for the servers.
func (p *plan) confirmDeadline(w *api.Withdrawal) time.Time {
	from := w.At
	if z := &p.zone.now; z.Isolated {
		from = p.in.CreatedAt
	} else if z.ReconnectedAt.After(from) {
		from = z.ReconnectedAt
	}
	return p.in.Behind.Deadline(from, confirmTimeout+2*p.zone.changeInterval())
}

// unconfirmedServers returns the nodes that may still answer with the record that w withdraws, and can
// be expected to load a newer zone.
func (p *plan) unconfirmedServers(w *api.Withdrawal, limit int) (all []*node) {
	z := p.zone
	reconnecting := z.now.Isolated || p.in.CreatedAt.Before(z.now.ReconnectedAt.Add(reconnectGrace))
	for i := 0; i < len(z.servers) && len(all) < limit; i++ {
		n, pl := p.at(z.servers[i])
		if n.isFrozen() || n.isGone() || !n.isReachable() && !reconnecting {
			continue
		}
		if s := n.in.Seen; s == nil {
			all = append(all, n)
		} else if p.hasLoaded(n, w) {
			continue
		} else if seen := s.findPlacement(pl.ID, z.servers[i].at); seen == nil || !seen.Failed || pl.State != api.PlacementReserved { // one that was never up answers nobody
			all = append(all, n)
		}
	}
	return all
}

func (p *plan) describeUnconfirmed(w *api.Withdrawal) string {
	const maxNames = 3
	nodes := p.unconfirmedServers(w, maxNames+1)
	if len(nodes) == 0 || len(nodes) > maxNames || w.At.Equal(p.in.CreatedAt) {
		return "the DNS servers"
	}
	var names []string
	for _, n := range nodes {
		names = append(names, n.title())
	}
	return api.JoinList(names)
}

// confirmWithdrawals starts the TTL of the withdrawals that the servers have loaded.
func (p *plan) confirmWithdrawals() {
	z := p.zone
	for i := range z.was.Records {
		r := z.records[z.was.Records[i].Placement]
		if r == nil || r.Withdrawal == nil || !r.Withdrawal.ConfirmedAt.IsZero() {
			continue
		}
		w := *r.Withdrawal
		if w.At.Equal(p.in.CreatedAt) { // an earlier pass of this plan began it, so no server can have loaded it
			continue
		}
		if len(p.unconfirmedServers(&w, 1)) > 0 {
			if !p.hasPassed(p.confirmDeadline(&w)) {
				continue
			}
			n, pl := p.at(r.ref)
			p.reportNote(n.subjectOf(pl), "no longer waiting for %s to drop %s from DNS; clients there may see errors", p.describeUnconfirmed(&w), r.Name)
		}
		w.ConfirmedAt = p.in.CreatedAt
		r.Withdrawal = &w
	}
}

// expireWithdrawals ends the withdrawals whose stop has been canceled or blocked. That counts as an
// interruption, so a stop that is allowed only at times outlasts the TTL after a few attempts.
func (p *plan) expireWithdrawals() {
	z := p.zone
	for i := range z.was.Records {
		r := z.records[z.was.Records[i].Placement]
		if r == nil || r.Withdrawal == nil || r.needed {
			continue
		}
		if w := *r.Withdrawal; w.IdleAt.IsZero() {
			w.IdleAt = p.in.CreatedAt
			r.Withdrawal = &w
		}
		if p.in.assumeVerified || p.hasExpired(r) {
			r.Withdrawal = nil
		}
	}
}

// hasExpired reports whether an idle withdrawal is over, and counts the interruption once.
func (p *plan) hasExpired(r *record) bool {
	due := r.Withdrawal.IdleAt.Add(idleTimeout)
	if !p.hasMissed(r.Withdrawal.IdleAt, idleTimeout) {
		return false
	}
	n, pl := p.at(r.ref)
	if pl.Declared() && (pl.Flaps == nil || pl.Flaps.At.Before(due)) {
		p.countFlap(n, r.at)
		p.reportDone(n.subjectOf(pl), "the %s of %s on %s is canceled or delayed", r.Withdrawal.Cause, pl.Name, n.title())
	}
	return !p.isDamped(&n.now.Placements[r.at])
}

// withdrawUnwanted withdraws the placements of the named modules, which are no longer desired. It
// returns why each module may not be removed yet. A module waits with those that depend on it.
func (p *plan) withdrawUnwanted(names []string) map[string]string {
	if p.zone == nil {
		return nil
	}
	waits := map[string]string{}
	var hold func(name, reason string)
	hold = func(name, reason string) {
		if reason == "" || waits[name] != "" || !slices.Contains(names, name) {
			return
		}
		waits[name], p.moduleStates[name].leavingDNS = reason, true
		if m := p.newestVersion(name); m != nil {
			for _, dependency := range m.After {
				hold(dependency, name+" depends on it and is leaving DNS")
			}
		}
	}
	for _, name := range names {
		for _, r := range p.moduleStates[name].all {
			hold(name, p.stopPlacement(forWithdrawal, r, ""))
		}
	}
	return waits
}
