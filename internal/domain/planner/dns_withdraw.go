package planner

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
)

// Before a planned stop, a placement is withdrawn from DNS. requestStop does that last, once nothing
// else blocks the stop. From then on the placement uses the disruption budget as if it had stopped.
// The step that wants the stop repeats its request in each plan, until the DNS servers have dropped
// the record and its TTL has passed. A withdrawal that no step requests any more expires, so
// canceling a stop needs no code of its own.

const (
	// confirmTimeout is how long a DNS server that fails or hangs can delay a withdrawal.
	confirmTimeout = 30 * time.Second
	// confirmInterval is how often the planner checks for the DNS servers' acknowledgements, because
	// they do not trigger a plan.
	confirmInterval = time.Second
	// idleTimeout is how long a placement stays out of DNS after the planner last tried to stop it. The
	// disruption budget blocks a stop for a moment whenever it needs fresh health probes, and such a
	// pause must not restart the wait for the DNS record's TTL.
	idleTimeout = 2 * MaxEvidenceAge
)

// recordOf returns a placement's DNS record, or nil.
func (p *plan) recordOf(pl *api.BlueprintPlacement) *record {
	if p.zone == nil {
		return nil
	}
	return p.zone.records[pl.ID]
}

// isLeavingDNS reports whether a placement has been withdrawn from DNS for a stop that has not
// happened yet.
func (p *plan) isLeavingDNS(pl *api.BlueprintPlacement) bool {
	r := p.recordOf(pl)
	if r == nil || r.Withdrawal == nil {
		return false
	}
	return r.Since == pl.Since && pl.Declared() // a restart changes Since
}

// isWithdrawn reports whether a placement has been withdrawn from DNS, or from its clients' lists, for the
// given kind of stop, which has not happened yet.
func (p *plan) isWithdrawn(pl *api.BlueprintPlacement, cause api.WithdrawalCause) bool {
	return pl.Unlisted == cause || p.isLeavingDNS(pl) && p.recordOf(pl).Withdrawal.Cause == cause
}

// isKeptOutOfDNS reports whether a placement is left out of DNS even if it is healthy, because it
// was withdrawn for a stop, or because it keeps going up and down.
func (p *plan) isKeptOutOfDNS(pl *api.BlueprintPlacement) bool {
	r := p.recordOf(pl)
	return r != nil && (r.Withdrawal != nil || p.isFlapping(r))
}

// isWithdrawingForDrain reports whether one of the node's placements has been withdrawn for the node's drain
// or removal.
func (p *plan) isWithdrawingForDrain(n *node) bool {
	return (p.zone != nil || len(p.unlisted) > 0) && n.anyPlacement(func(pl *api.BlueprintPlacement) bool {
		return p.isWithdrawn(pl, api.WithdrawForDrain)
	})
}

// dnsBlocker withdraws the placements at the given indexes of node n from DNS. It returns the first
// reason why one of them may not be stopped yet, or "".
func (p *plan) dnsBlocker(n *node, cause api.WithdrawalCause, indexes ...int) (first string) {
	if !p.waitsForDNS(n) {
		return ""
	}
	for _, at := range indexes {
		if r := p.recordOf(&n.planned.Placements[at]); r != nil {
			first = cmp.Or(first, p.withdraw(r, cause))
		}
	}
	// Once a drain has withdrawn a placement, the node counts against the fleet's disruption budget.
	// A disconnected node is never marked here.
	drainHasBegun := first != "" && cause == api.WithdrawForDrain
	if drainHasBegun && n.input != nil && !n.input.Disconnected {
		p.markUnavailable(n)
	}
	return first
}

// waitsForDNS reports whether the placements of node n leave DNS before they stop.
func (p *plan) waitsForDNS(n *node) bool {
	if !p.zone.isServed() || n.isForced() || p.input.previewSkipsWaits {
		return false
	}
	// A node is held if its agent has a declaration that a restore of the database has lost. It receives
	// no new declaration, so a stop in the blueprint does not reach it yet.
	return n.isUnapproved() || !n.input.Held
}

// withdraw begins or continues the withdrawal of record r from DNS. It returns what the placement's
// stop still waits for, or "" if it may stop now.
func (p *plan) withdraw(r *record, cause api.WithdrawalCause) string {
	n, mod := &p.nodes[r.node], p.moduleStates[r.Module]
	if mod.desired != nil && mod.isForced() {
		return ""
	}
	if r.Withdrawal == nil {
		if !r.Published {
			return ""
		}
		// If r is the module's last record in DNS, wait for another placement that is restarting.
		records := p.zone.byModule[r.Module]
		otherStaysLive := func(other *record) bool { return other != r && p.staysLive(other) }
		if mod.desired != nil && !slices.ContainsFunc(records, otherStaysLive) {
			otherReturns := func(other *record) bool { return other != r && p.isReturning(other) }
			if i := slices.IndexFunc(records, otherReturns); i >= 0 && r.isLive() {
				return fmt.Sprintf("%s is the last placement of %s in DNS until %s has restarted",
					r.Name, r.Module, records[i].Name)
			}
			if cause == api.WithdrawForRestart {
				return "" // clients have nowhere else to go, so a withdrawal would only lengthen the outage
			}
		}

		// From now on, the placement uses the disruption budget.
		if e := mod.evidence; e != nil {
			p.excludeFromEvidence(e, mod, n, r.at)
			e.disrupted[r.node] = true
		}
		if cause == api.WithdrawForRemoval {
			mod.countRemoval(n)
		}
		r.Published = false
		r.Withdrawal = &api.Withdrawal{Cause: cause, At: p.input.CreatedAt}
	}

	// On the first call for r in this planning pass (r.needed is not set yet), mark the withdrawal as
	// active again, and give it this call's cause.
	if w := *r.Withdrawal; !r.needed && (w.Cause != cause || !w.IdleAt.IsZero()) {
		if w.Cause != cause && cause == api.WithdrawForRemoval {
			mod.countRemoval(n)
		}
		w.Cause, w.IdleAt = cause, time.Time{}
		r.Withdrawal = &w
	}
	r.needed = true

	switch w := r.Withdrawal; {
	case w.ConfirmedAt.IsZero():
		p.retryAt(p.confirmDeadline(w))
		if !p.zone.next.Isolated {
			p.retryAt(p.input.CreatedAt.Add(confirmInterval))
		}
		return fmt.Sprintf("waiting for %s to drop %s from DNS", p.describeUnconfirmed(w), r.Name)
	case !p.hasPassed(w.ConfirmedAt.Add(p.zone.ttl)):
		return fmt.Sprintf("%s has left DNS, and clients may have it cached for %v", r.Name, p.zone.ttl)
	}
	return ""
}

// staysLive reports whether the DNS record r is published for a placement that is believed to be
// serving, and that this planning pass has neither stopped nor restarted.
func (p *plan) staysLive(r *record) bool {
	_, pl := p.resolve(r.placementRef)
	return r.isLive() && pl.Declared() && !r.hasJustRestarted(pl)
}

// hasJustRestarted reports whether pl, the record's placement, has been restarted since
// refreshRecord last ran.
func (r *record) hasJustRestarted(pl *api.BlueprintPlacement) bool {
	return r.Since != pl.Since && pl.Unverified != nil
}

// isReturning reports whether a placement is out of DNS only for a restart.
func (p *plan) isReturning(r *record) bool {
	n, pl := p.resolve(r.placementRef)
	if !pl.Declared() || !n.isReachable() {
		return false
	}
	return r.condition == conditionRestarting || r.hasJustRestarted(pl) || p.isWithdrawn(pl, api.WithdrawForRestart)
}

// maxDNSWait returns how long a withdrawal can delay a stop.
func (p *plan) maxDNSWait() time.Duration {
	if p.zone == nil {
		return 0
	}
	return p.zone.maxWait
}

// confirmDeadline returns when withdrawal w stops waiting for the DNS servers to acknowledge it. The
// timeout starts over after a period in which the control plane was cut off from all nodes.
func (p *plan) confirmDeadline(w *api.Withdrawal) time.Time {
	from := w.At
	if z := &p.zone.next; z.Isolated {
		from = p.input.CreatedAt
	} else if z.ReconnectedAt.After(from) {
		from = z.ReconnectedAt
	}
	return p.input.Behind.Deadline(from, confirmTimeout+2*p.zone.changeInterval())
}

// unconfirmedServers returns up to limit nodes whose DNS server may still answer with the record
// that w withdraws. It leaves out nodes that cannot be expected to load a newer zone, such as
// unreachable ones.
func (p *plan) unconfirmedServers(w *api.Withdrawal, limit int) (all []*node) {
	z := p.zone
	reconnecting := z.next.Isolated || p.input.CreatedAt.Before(z.next.ReconnectedAt.Add(reconnectGrace))
	for _, server := range z.servers {
		if len(all) >= limit {
			break
		}
		n, pl := p.resolve(server)
		if n.isUnapproved() || n.hasLeftFleet() {
			continue
		}
		if !n.isReachable() && !reconnecting {
			continue
		}
		if s := n.input.Seen; s != nil {
			if p.hasLoaded(n, w) {
				continue
			}
			seen := s.findPlacement(pl.ID, server.at)
			if seen != nil && seen.Failed && pl.State == api.PlacementReserved {
				continue // this server has never come up, so it answers no client
			}
		}
		all = append(all, n)
	}
	return all
}

// describeUnconfirmed names the nodes that have not acknowledged withdrawal w, if there are only a few.
func (p *plan) describeUnconfirmed(w *api.Withdrawal) string {
	const maxNames = 3
	nodes := p.unconfirmedServers(w, maxNames+1)
	if len(nodes) == 0 || len(nodes) > maxNames || w.At.Equal(p.input.CreatedAt) {
		return "the DNS servers"
	}
	var names []string
	for _, n := range nodes {
		names = append(names, n.title())
	}
	return api.JoinList(names)
}

// confirmWithdrawals sets ConfirmedAt for each withdrawn record that all DNS servers have dropped, or
// whose confirmDeadline has passed. That starts the wait for the record's TTL.
func (p *plan) confirmWithdrawals() {
	z := p.zone
	for i := range z.previous.Records {
		r := z.records[z.previous.Records[i].Placement]
		if r == nil || r.Withdrawal == nil || !r.Withdrawal.ConfirmedAt.IsZero() {
			continue
		}
		w := *r.Withdrawal
		if w.At.Equal(p.input.CreatedAt) { // it began in an earlier pass of this plan, so no server can have loaded it
			continue
		}
		if len(p.unconfirmedServers(&w, 1)) > 0 {
			if !p.hasPassed(p.confirmDeadline(&w)) {
				continue
			}
			n, pl := p.resolve(r.placementRef)
			p.reportNote(n.subjectOf(pl), dnsConfirmationGivenUp, p.describeUnconfirmed(&w), r.Name)
		}
		w.ConfirmedAt = p.input.CreatedAt
		r.Withdrawal = &w
	}
}

// expireWithdrawals marks a withdrawal from DNS as idle if this planning pass has not tried to stop its
// placement, because the stop was canceled or is blocked. It ends the withdrawals that have been idle
// for long enough.
func (p *plan) expireWithdrawals() {
	z := p.zone
	for i := range z.previous.Records {
		r := z.records[z.previous.Records[i].Placement]
		if r == nil || r.Withdrawal == nil || r.needed {
			continue
		}
		if w := *r.Withdrawal; w.IdleAt.IsZero() {
			w.IdleAt = p.input.CreatedAt
			r.Withdrawal = &w
		}
		if p.input.previewSkipsWaits || p.hasExpired(r) {
			r.Withdrawal = nil
		}
	}
}

// hasExpired reports whether the DNS record r, which was withdrawn for a stop that is no longer
// requested, may be published again. When idleTimeout first passes, it counts a flap of the placement.
// A placement that flaps repeatedly stays out of DNS for longer. So even if the disruption budget allows
// a stop only now and then, the record eventually stays withdrawn for a whole TTL, and the stop happens.
func (p *plan) hasExpired(r *record) bool {
	expiredAt := r.Withdrawal.IdleAt.Add(idleTimeout)
	if !p.hasMissed(r.Withdrawal.IdleAt, idleTimeout) {
		return false
	}
	n, pl := p.resolve(r.placementRef)
	if pl.Declared() && (pl.Flaps == nil || pl.Flaps.At.Before(expiredAt)) {
		p.countFlap(n, r.at)
		p.reportDone(n.subjectOf(pl), withdrawalCanceled, r.Withdrawal.Cause, pl.Name, n.title())
	}
	return !p.isDamped(&n.planned.Placements[r.at])
}

// withdrawUnwanted withdraws the placements of the named modules from DNS, because the modules are
// no longer desired. It returns, by name, why a module may not be removed yet. A module also waits
// for as long as a module that depends on it is still leaving DNS.
func (p *plan) withdrawUnwanted(names []string) map[string]string {
	if p.zone == nil {
		return nil
	}
	waits := map[string]string{}
	var postpone func(name, reason string)
	postpone = func(name, reason string) {
		if reason == "" || waits[name] != "" || !slices.Contains(names, name) {
			return
		}
		waits[name] = reason
		p.moduleStates[name].leavingDNS = true
		if m := p.newestVersion(name); m != nil {
			for _, dependency := range m.After {
				postpone(dependency, name+" depends on it and is leaving DNS")
			}
		}
	}
	for _, name := range names {
		for _, r := range p.moduleStates[name].placements {
			postpone(name, p.stopPlacement(forWithdrawal, r, ""))
		}
	}
	return waits
}
