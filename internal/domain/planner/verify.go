package planner

import (
	"cmp"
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
	return m.Rollout.MinHealthyTime(time.Duration(p.input.Budget.MinHealthySeconds) * time.Second)
}

// isVerified reports whether the node's placement at the given index is up, and has stayed healthy
// for the minimum time since it was last started.
func (n *node) isVerified(at int) bool { return n.up[at] && n.planned.Placements[at].Unverified == nil }

// isUnverifiedRestart reports whether pl was restarted after it had been up, and is not verified yet.
func isUnverifiedRestart(pl *api.BlueprintPlacement) bool {
	return pl.Unverified != nil && pl.Unverified.Restarted
}

// isInFirstStart reports whether pl has been started for the first time, and has not come up yet.
func isInFirstStart(pl *api.BlueprintPlacement) bool {
	return pl.State == api.PlacementReserved && pl.Unverified != nil && !pl.Unverified.Restarted
}

// isReachable reports whether the node can receive a declaration now: it is approved, connected, and
// not on hold for having a declaration that the database lost.
func (n *node) isReachable() bool { return n.isApprovedAndConnected() && !n.input.Held }

// isApprovedAndConnected reports whether the node's registration is approved and its agent is
// connected. The node may still have died unnoticed; see hasFreshProbe.
func (n *node) isApprovedAndConnected() bool { return !n.isUnapproved() && !n.input.Disconnected }

// newVerification returns the verification of a placement that starts now. isRestart is true if the
// placement was up before. If the node is unreachable, StartedAt stays zero, so that no deadline runs
// yet. All first starts in a pass share one value, which callers must not modify.
func (p *plan) newVerification(n *node, isRestart bool) *api.Verification {
	switch {
	case !n.isReachable():
		return &api.Verification{Restarted: isRestart}
	case isRestart:
		return &api.Verification{StartedAt: p.input.CreatedAt, Restarted: true}
	case p.firstStart == nil:
		p.firstStart = &api.Verification{StartedAt: p.input.CreatedAt}
	}
	return p.firstStart
}

// restartPlacement makes the node's next declaration start or restart its placement at the given
// index, which then has to be verified. It returns the writable placement.
func (p *plan) restartPlacement(n *node, at int) *api.BlueprintPlacement {
	pl := &n.planned.Placements[at]
	earlier := pl.Unverified
	restarted := n.needsBudget(at) || pl.IsSuspendedAfterStart() || isUnverifiedRestart(pl)
	// Call markDown before clearing the placement's withdrawal from DNS. The withdrawal has already removed
	// the placement from the module's count of reliable placements, and markDown must not remove it again.
	p.markDown(n, at)
	if p.isWithdrawn(pl, api.WithdrawForRestart) {
		p.recordOf(pl).Withdrawal = nil
	}
	pl = n.editPlacement(at)
	pl.Since = n.bumpGeneration()
	pl.Unverified = p.newVerification(n, restarted)
	pl.Flaps = nil
	if earlier == nil {
		pl.Dependents = nil // they were recorded for a change that is verified
	} else if earlier.Rollouts != nil {
		pl.Unverified = new(*pl.Unverified)
		pl.Unverified.Rollouts = earlier.Rollouts
	}
	return pl
}

// verifyPlacement advances the verification of the node's placement at the given index, which is
// declared as running. The placement is verified once a probe shows that it has been healthy for the
// minimum time without interruption, together with its dependents.
func (p *plan) verifyPlacement(n *node, at int) {
	pl := &n.planned.Placements[at]
	m := p.versionOf(pl)
	// A node that is on hold receives no declarations, so it cannot apply the change. Stop the placement's
	// deadline, which would otherwise fail the rollout and roll back the other nodes.
	if !n.isUnapproved() && n.input.Held && !pl.Unverified.StartedAt.IsZero() {
		n.editPlacement(at).Unverified = p.newVerification(n, pl.Unverified.Restarted)
		p.countFlap(n, at)
		p.reportDone(n.subjectOf(pl), unverifiedWhileHeld, pl.Name, n.title())
	}
	if m == nil || !n.isReachable() {
		return
	}
	if n.isLocked(at) { // stop the deadline, which starts again once the encrypted disk is unlocked
		if !pl.Unverified.StartedAt.IsZero() {
			n.editPlacement(at).Unverified = &api.Verification{Restarted: pl.Unverified.Restarted}
			p.countFlap(n, at)
			p.reportDone(n.subjectOf(pl), unverifiedWhileLocked, pl.Name, n.title())
		}
		return
	}
	if n.isConfigPaused() && !n.up[at] { // stop the deadline, which starts again after the pause
		if !pl.Unverified.StartedAt.IsZero() {
			n.editPlacement(at).Unverified = &api.Verification{Restarted: pl.Unverified.Restarted}
			p.countFlap(n, at)
			p.reportDone(n.subjectOf(pl), unverifiedWhilePaused, pl.Name, n.title())
		}
		return
	}
	p.clearAlreadyFailing(m, n, at)
	pl = &n.planned.Placements[at]

	// The verification resumes when the node has become reachable, or a new healthy period has begun.
	// It resumes only after a delay if the placement keeps switching between healthy and unhealthy. If the
	// module sets no minimum healthy time, a placement that is up is verified at once.
	v := *pl.Unverified
	now, period := p.input.CreatedAt, p.minHealthy(m)
	seen, isUp := p.healthWithDependents(n, at)
	needsTime := !isUp || period > 0
	resumes := v.StartedAt.IsZero() || isUp && isNewHealthyPeriod(&v, &seen)
	if resumes && needsTime && p.isDamped(pl) {
		p.reportWait(n.subjectOf(pl), verificationAwaitsCalm, pl.Name, n.title(), describeFlaps(pl.Flaps))
		return
	}
	if v.StartedAt.IsZero() && needsTime {
		v.StartedAt = now
		n.editPlacement(at).Unverified = new(v)
		p.reportDone(n.subjectOf(pl), startingAfterReconnect, pl.Name, n.title())
	}
	if !isUp {
		return
	}
	due := v.HealthyAt.Add(period)
	switch {
	case period == 0 || p.input.previewSkipsWaits:
		n.editPlacement(at).Unverified = nil
		if pl.State != api.PlacementReserved { // markPlaced reports a reserved placement
			p.reportDone(n.subjectOf(pl), placementUp, pl.Name, n.title())
		} else if n.mustKeepPlacements() {
			p.reportDone(n.subjectOf(pl), placementVerified, pl.Name, n.title())
		}
		return
	case isNewHealthyPeriod(&v, &seen):
		if !v.HealthyAt.IsZero() {
			v.Interruptions++
			// Do not count the flap again if the placement's removal from DNS has already counted it.
			if pl.Flaps == nil || !pl.Flaps.At.After(v.HealthyAt) {
				p.countFlap(n, at)
			}
		}
		v.HealthyAt, v.HealthySince = now, seen.Since
		due = now.Add(period)
		n.editPlacement(at).Unverified = new(v)
		p.reportDone(n.subjectOf(pl), verificationStarted, pl.Name, n.title(), period)
	case !seen.Failing && !n.probedAt(now).Before(due):
		n.editPlacement(at).Unverified = nil
		p.reportDone(n.subjectOf(pl), verifiedAfterPeriod, pl.Name, n.title(), period)
		return
	}
	if now.Before(due) {
		p.retryAt(due)
	} else {
		p.requestProbe(n)
	}
	if n.stoppedGuests != nil && n.stoppedGuests.ids[pl.Guest] { // an operator's stop of the guest needs no verification
		return
	}
	p.reportWait(n.subjectOf(pl), verificationAwaitsPeriod, pl.Name, n.title(), period)
}

// isNewHealthyPeriod reports whether the agent's report on a healthy placement shows a period of health
// that the placement's verification v has not recorded yet.
func isNewHealthyPeriod(v *api.Verification, seen *SeenPlacement) bool {
	return v.HealthyAt.IsZero() || !v.HealthySince.Equal(seen.Since)
}

// currentReport returns the agent's report on the node's placement at the given index. It returns nil
// if the node is unreachable, or has not reported on the placement's current revision.
func (n *node) currentReport(at int) *SeenPlacement {
	pl, s := &n.planned.Placements[at], n.seen()
	if s == nil || !n.isReachable() {
		return nil
	}
	if s.Reconciled < pl.Since || n.isStartReverted(pl) {
		return nil
	}
	if seen := s.findPlacement(pl.ID, at); seen != nil && !seen.Outdated {
		return seen
	}
	return nil
}

// isRestarting reports whether muster has restarted the node's placement at the given index, and the
// placement is not back yet but still has time until its deadline.
func (p *plan) isRestarting(mod *moduleState, n *node, at int) bool {
	pl := &n.planned.Placements[at]
	if !isUnverifiedRestart(pl) || n.isDoubtfulButPassing(at) {
		return false
	}
	return !p.hasMissed(pl.Unverified.StartedAt, mod.desired.Rollout.DeadlineTime())
}

// isUnhealthy reports whether a placement's current revision is known to be unhealthy. The placement
// may still be serving clients: see needsBudget.
func (n *node) isUnhealthy(at int) bool {
	seen := n.currentReport(at)
	return seen != nil && !seen.Healthy
}

// isLocked reports whether a placement is waiting for the key of its encrypted disk. That is no
// fault of its revision.
func (n *node) isLocked(at int) bool {
	seen := n.currentReport(at)
	return seen != nil && seen.Locked && !seen.Failed
}

// verificationFailure returns why an unverified placement of m has failed, or "" if it
// may still succeed.
func (p *plan) verificationFailure(m *module.Module, n *node, at int) string {
	pl := &n.planned.Placements[at]
	v, seen := pl.Unverified, n.currentReport(at)
	deadline, revertTimeout := m.Rollout.DeadlineTime(), p.revertTimeout(n)
	isSinceStart := func(r resource.Revert) bool { return r.Generation >= pl.Since }
	if s := n.seen(); s != nil && slices.ContainsFunc(s.Reverts, isSinceStart) {
		// The agent has reverted a change that cut the node off from the control plane. Allow for two such
		// outages: one with all its changes applied, and one more with the faulty change alone.
		deadline += 2 * revertTimeout
	}
	if seen == nil { // wait for the node to report a revert, which gives a better reason than a timeout
		deadline = max(deadline, revertTimeout)
	}
	switch {
	case n.wasReverted(pl):
		return describeRevert(n.revertOf(pl))
	case v.StartedAt.IsZero() || n.isUnapproved():
		return ""
	case n.input.Disconnected && revertTimeout > 0:
		if p.hasMissed(v.StartedAt, revertTimeout) && p.hasMissed(n.input.LastContact, revertTimeout) {
			return fmt.Sprintf("its node disconnected after the change, and did not revert it and reconnect within %v; "+
				"check its screen", revertTimeout)
		}
	case n.input.Disconnected:
		limit := min(deadline, reconnectTimeout)
		if p.hasMissed(v.StartedAt, limit) && p.hasMissed(n.input.LastContact, limit) {
			return "its node disconnected after the change"
		}
	case seen != nil && (seen.Failed || seen.Kept):
		return cmp.Or(seen.Reason, "it could not be applied")
	case n.isLocked(at):
	case seen != nil && !seen.Healthy && !v.HealthyAt.IsZero():
		return "it became unhealthy" + reasonSuffix(seen.Reason)
	case p.dependentFailure(n, at, deadline) != "":
		return p.dependentFailure(n, at, deadline)
	case v.Interruptions >= maxInterruptions:
		return fmt.Sprintf("it restarted or failed its check %d times", v.Interruptions)
	case seen != nil && seen.Failing && p.hasMissed(v.StartedAt, deadline+p.minHealthy(m)):
		return fmt.Sprintf("its health check was still failing at times after %v", deadline)
	case seen != nil && v.Interruptions > 0 && p.hasMissed(v.StartedAt, deadline+p.minHealthy(m)):
		return fmt.Sprintf("it restarted or failed its check %s, and was not verified within %v",
			api.Times(v.Interruptions), deadline)
	case seen == nil && !p.hasPassed(p.input.Behind.QueueEnd()):
		// No failure: the node is connected, and its report may be queued at an overloaded control plane.
	case seen == nil && !v.HealthyAt.IsZero():
		// No failure: the placement has been healthy, and only lacks a current report.
	case !n.up[at] && p.hasMissed(v.StartedAt, deadline):
		return fmt.Sprintf("it was not up within %v: %s", deadline, n.unavailableReason(pl, at))
	}
	return ""
}

// startedBeforeResume reports whether verification v began before an operator last resumed the rollout.
func startedBeforeResume(v *api.Verification, rollout *api.Rollout) bool {
	return !v.StartedAt.IsZero() && v.StartedAt.Before(rollout.ResumedAt)
}

// hasPassed reports whether t has passed. If not, it also asks for another plan at t, so that the
// caller's wait ends on time.
func (p *plan) hasPassed(t time.Time) bool {
	if p.input.CreatedAt.Before(t) {
		p.retryAt(t)
		return false
	}
	return true
}

// hasMissed reports whether a time limit that began at start has passed, and otherwise asks for
// another plan when it does. It is for limits that a node must meet. Time in which the control plane
// was overloaded does not count, because the node may have been waiting for it.
func (p *plan) hasMissed(start time.Time, limit time.Duration) bool {
	return p.hasPassed(p.input.Behind.Deadline(start, limit))
}

// retryAt asks for another plan at t.
func (p *plan) retryAt(t time.Time) {
	if p.report.RetryAt.IsZero() || t.Before(p.report.RetryAt) {
		p.report.RetryAt = t
	}
}

// requestProbe asks the control plane to have the node's agent probe its placements and report at once.
func (p *plan) requestProbe(n *node) {
	if !n.probed {
		n.probed = true
		p.report.Probes = append(p.report.Probes, n.planned.ID)
	}
}
