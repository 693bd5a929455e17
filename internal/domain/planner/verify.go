package planner

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// maxInterruptions is how often a placement may lose its health during verification
// before it counts as failed.
const maxInterruptions = 3

// reconnectTimeout is how long a node may be silent after a change before the change
// counts as failed. Restarting the network or the agent disconnects it briefly.
const reconnectTimeout = 2 * time.Minute

// minHealthy returns how long a placement of m must stay healthy to be verified.
func (p *plan) minHealthy(m *module.Module) time.Duration {
	return m.Rollout.MinHealthyTime(time.Duration(p.in.Budget.MinHealthySeconds) * time.Second)
}

// isVerified reports whether a placement is up and has stayed healthy for the minimum
// time since it was last started.
func (n *node) isVerified(at int) bool { return n.up[at] && n.now.Placements[at].Unverified == nil }

// isReachable reports whether the node can receive a declaration now.
func (n *node) isReachable() bool { return n.isAlive() && !n.in.Held }

// isAlive reports whether the node is approved and its agent is connected.
func (n *node) isAlive() bool { return !n.isFrozen() && !n.in.Disconnected }

// newVerification returns the verification of a placement that starts now. Its clock
// does not run until the node is reachable.
func (p *plan) newVerification(n *node, restarted bool) *api.Verification {
	switch {
	case !n.isReachable():
		return &api.Verification{Restarted: restarted}
	case restarted:
		return &api.Verification{StartedAt: p.in.CreatedAt, Restarted: true}
	case p.firstStart == nil:
		p.firstStart = &api.Verification{StartedAt: p.in.CreatedAt}
	}
	return p.firstStart
}

// restartPlacement returns a writable placement that the node's next declaration
// starts or restarts.
func (p *plan) restartPlacement(n *node, at int) *api.BlueprintPlacement {
	pl := &n.now.Placements[at]
	restarted := n.needsBudget(at) || pl.IsSuspendedAfterStart() || pl.Unverified != nil && pl.Unverified.Restarted
	// While it is still withdrawn, or the budget would give it up a second time.
	p.markDown(n, at)
	if p.isWithdrawn(pl, api.WithdrawForRestart) { // also if it was not serving
		p.recordOf(pl).Withdrawal = nil
	}
	pl = n.editPlacement(at)
	pl.Since, pl.Unverified, pl.Flaps = n.bumpGeneration(), p.newVerification(n, restarted), nil
	return pl
}

// verifyPlacement advances the verification of a declared placement.
func (p *plan) verifyPlacement(n *node, at int) {
	pl := &n.now.Placements[at]
	m := p.versionOf(pl)
	if !n.isFrozen() && n.in.Held && !pl.Unverified.StartedAt.IsZero() { // or its deadline would roll the other nodes back
		n.editPlacement(at).Unverified = p.newVerification(n, pl.Unverified.Restarted)
		p.countFlap(n, at)
		p.reportDone(n.subjectOf(pl), "%s on %s is not verified while its node is held", pl.Name, n.title())
	}
	if m == nil || !n.isReachable() {
		return
	}
	if n.isLocked(at) { // the deadline starts again when the disk opens
		if !pl.Unverified.StartedAt.IsZero() {
			n.editPlacement(at).Unverified = &api.Verification{Restarted: pl.Unverified.Restarted}
			p.countFlap(n, at)
			p.reportDone(n.subjectOf(pl), "%s on %s is not verified while its disk is locked", pl.Name, n.title())
		}
		return
	}
	p.clearAlreadyFailing(m, n, at)
	pl = &n.now.Placements[at]
	v, now, period := *pl.Unverified, p.in.CreatedAt, p.minHealthy(m)
	recovers := v.StartedAt.IsZero() || n.up[at] && (v.HealthyAt.IsZero() || !v.HealthySince.Equal(n.in.Seen.findPlacement(pl.ID, at).Since))
	if recovers && (!n.up[at] || period > 0) && p.isDamped(pl) {
		p.reportWait(n.subjectOf(pl), "%s on %s is not verified yet: %s", pl.Name, n.title(), describeFlaps(pl.Flaps))
		return
	}
	if v.StartedAt.IsZero() && (!n.up[at] || period > 0) {
		v.StartedAt = now
		n.editPlacement(at).Unverified = new(v)
		p.reportDone(n.subjectOf(pl), "%s on %s is starting: its node is reachable again", pl.Name, n.title())
	}
	if !n.up[at] {
		return
	}
	seen := n.in.Seen.findPlacement(pl.ID, at)
	due := v.HealthyAt.Add(period)
	switch {
	case period == 0 || p.in.assumeVerified:
		if n.editPlacement(at).Unverified = nil; pl.State != api.PlacementReserved { // markPlaced reports the others
			p.reportDone(n.subjectOf(pl), "%s on %s is up", pl.Name, n.title())
		} else if n.keepsPlacements() {
			p.reportDone(n.subjectOf(pl), "%s on %s is verified", pl.Name, n.title())
		}
		return
	case v.HealthyAt.IsZero() || !v.HealthySince.Equal(seen.Since):
		if !v.HealthyAt.IsZero() {
			v.Interruptions++
			if pl.Flaps == nil || !pl.Flaps.At.After(v.HealthyAt) { // or it was counted when it left DNS
				p.countFlap(n, at)
			}
		}
		v.HealthyAt, v.HealthySince, due = now, seen.Since, now.Add(period)
		n.editPlacement(at).Unverified = new(v)
		p.reportDone(n.subjectOf(pl), "%s on %s is healthy; verifying it for %v", pl.Name, n.title(), period)
	case !seen.Failing && !now.Add(-n.in.Seen.Age).Before(due):
		n.editPlacement(at).Unverified = nil
		p.reportDone(n.subjectOf(pl), "%s on %s is verified: it stayed healthy for %v", pl.Name, n.title(), period)
		return
	}
	if now.Before(due) {
		p.retryAt(due)
	} else {
		p.requestProbe(n)
	}
	if n.stopped != nil && n.stopped.ids[pl.Guest] { // its stop does not wait for this
		return
	}
	p.reportWait(n.subjectOf(pl), "%s on %s is not verified yet: it must stay healthy for %v", pl.Name, n.title(), period)
}

// currentState returns what the agent reports about a placement's current revision, or
// nil if that is unknown.
func (n *node) currentState(at int) *SeenPlacement {
	pl, s := &n.now.Placements[at], n.seen()
	if s == nil || !n.isReachable() || s.Reconciled < pl.Since || n.lacksStart(pl) {
		return nil
	}
	if seen := s.findPlacement(pl.ID, at); seen != nil && !seen.Outdated {
		return seen
	}
	return nil
}

// isRestarting reports whether muster has restarted a placement, and it may yet return by its deadline.
func (p *plan) isRestarting(k *moduleState, n *node, at int) bool {
	v := n.now.Placements[at].Unverified
	return v != nil && v.Restarted && !n.answers(at) && !p.hasMissed(v.StartedAt, k.desired.Rollout.DeadlineTime())
}

// isUnhealthy reports whether a placement's current revision is known to be unhealthy. It may still
// serve: see needsBudget.
func (n *node) isUnhealthy(at int) bool {
	seen := n.currentState(at)
	return seen != nil && !seen.Healthy
}

// isLocked reports whether a placement waits for the key of its disk, which says nothing about
// its revision.
func (n *node) isLocked(at int) bool {
	seen := n.currentState(at)
	return seen != nil && seen.Locked && !seen.Failed
}

// verificationFailure returns why an unverified placement of m has failed, or "" if it
// may still succeed.
func (p *plan) verificationFailure(m *module.Module, n *node, at int) string {
	pl := &n.now.Placements[at]
	v, seen, deadline := pl.Unverified, n.currentState(at), m.Rollout.DeadlineTime()
	revert := p.revertTimeout(n)
	since := func(r resource.Revert) bool { return r.Generation >= pl.Since }
	if s := n.seen(); s != nil && slices.ContainsFunc(s.Reverts, since) {
		deadline += 2 * revert // the node was cut off once with all changes, and once with the faulty one
	}
	if seen == nil { // the node's own report of a revert gives a better reason than a timeout
		deadline = max(deadline, revert)
	}
	switch {
	case n.wasReverted(pl):
		return describeRevert(n.revertOf(pl))
	case v.StartedAt.IsZero() || n.isFrozen():
		return ""
	case n.in.Disconnected && revert > 0:
		if p.hasMissed(v.StartedAt, revert) && p.hasMissed(n.in.LastContact, revert) {
			return fmt.Sprintf("its node disconnected after the change, and did not revert it and reconnect within %v; check its screen", revert)
		}
	case n.in.Disconnected:
		if limit := min(deadline, reconnectTimeout); p.hasMissed(v.StartedAt, limit) && p.hasMissed(n.in.LastContact, limit) {
			return "its node disconnected after the change"
		}
	case seen != nil && (seen.Failed || seen.Kept):
		return "it could not be applied" + reasonSuffix(seen.Reason)
	case n.isLocked(at):
	case seen != nil && !seen.Healthy && !v.HealthyAt.IsZero():
		return "it became unhealthy" + reasonSuffix(seen.Reason)
	case v.Interruptions >= maxInterruptions:
		return fmt.Sprintf("it restarted or failed its check %d times", v.Interruptions)
	case seen != nil && seen.Failing && p.hasMissed(v.StartedAt, deadline+p.minHealthy(m)):
		return fmt.Sprintf("its health check was still failing at times after %v", deadline)
	case seen != nil && v.Interruptions > 0 && p.hasMissed(v.StartedAt, deadline+p.minHealthy(m)):
		return fmt.Sprintf("it restarted or failed its check %s, and was not verified within %v", api.Times(v.Interruptions), deadline)
	case seen == nil && !p.hasPassed(p.in.Behind.QueueEnd()): // the node is connected, so its report may be waiting for a turn
	case !n.up[at] && (seen != nil || v.HealthyAt.IsZero()) && p.hasMissed(v.StartedAt, deadline):
		return fmt.Sprintf("it was not up within %v: %s", deadline, n.unavailableReason(pl, at))
	}
	return ""
}

// hasPassed reports whether t has passed. If not, it asks for another plan at t.
func (p *plan) hasPassed(t time.Time) bool {
	if p.in.CreatedAt.Before(t) {
		p.retryAt(t)
		return false
	}
	return true
}

// hasMissed is hasPassed for the end of a time limit that a node must meet. Time in which the control plane
// was behind does not count, because the node may have been waiting for it.
func (p *plan) hasMissed(start time.Time, limit time.Duration) bool {
	return p.hasPassed(p.in.Behind.Deadline(start, limit))
}

// retryAt asks for another plan at t.
func (p *plan) retryAt(t time.Time) {
	if p.report.RetryAt.IsZero() || t.Before(p.report.RetryAt) {
		p.report.RetryAt = t
	}
}

// requestProbe asks the node's agent for fresh health.
func (p *plan) requestProbe(n *node) {
	if !n.probed {
		n.probed, p.report.Probes = true, append(p.report.Probes, n.now.ID)
	}
}
