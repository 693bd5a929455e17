package planner

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// This file follows a rollout to a module's placements, whatever it changes, until it completes or fails.

// minStallTime keeps a rollout with a very short deadline from counting as stalled while
// it only waits for agents to answer.
const minStallTime = 3 * MaxEvidenceAge

// detectFailures halts or rolls back a rollout if a placement that it changed has
// failed. After a resume, it first gives the failed placements another attempt.
func (p *plan) detectFailures(mr *moduleRollout) {
	mod, rollout := mr.mod, mr.rollout
	// While the new revision can still spread to more placements, the rollout also fails if a placement
	// that has already passed verification becomes unhealthy.
	canSpread := rollout.State == api.RolloutProgressing || rollout.State == api.RolloutStalled && mr.progress.outdated > 0
	watchVerified := canSpread && !rollout.Forced && p.changesWorkload(mr)
	// A failure on a node that was already failing is ignored only if the revision has been, or can
	// be, tested on another node.
	excusesFailingNodes := mr.progress.expectedFailures > 0 && (mr.canaryPassed() || p.hasWorkingNode(mod))

	failure, failedID := "", "" // the first failure that counts against the rollout
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if !pl.Declared() || !p.isJudged(mr, n, pl) || n.mustKeepPlacements() {
			continue
		}
		if n.rebooting || pl.InMigration() { // a reboot or migration has its own verification
			continue
		}
		if n.isConfigPaused() { // what happens there says nothing about the revision
			continue
		}
		reason := ""
		switch v := pl.Unverified; {
		case v == nil && watchVerified && n.wasReverted(pl): // a confirm period can outlast the verification
			reason = describeRevert(n.revertOf(pl))
			n.editPlacement(r.at).Unverified = p.newVerification(n, true)
		case v == nil:
			if watchVerified {
				reason = p.healthLoss(n, r.at)
			}
			if reason != "" {
				n.editPlacement(r.at).Unverified = p.newVerification(n, true)
			}
		case startedBeforeResume(v, rollout) && (!p.isUpWithDependents(n, r.at) || v.Interruptions > 0):
			if p.retryPlacement(rollout, r) {
				rollout.ProgressAt = p.input.CreatedAt // the rollout must not stall before this attempt's deadline
				p.rolloutsChanged = true
			}
		default:
			reason = p.verificationFailure(mod.desired, n, r.at)
		}
		switch {
		case reason == "":
		case excusesFailingNodes && p.failedAsExpected(mod, n, r.at):
			p.reportRefusal(mr.subjectOf(n, pl), failedOnFailingNode, pl.Name, n.title(), reason)
		case mr.wasNotWorking(n, pl) && mr.canaryPassed() && !n.wasReverted(pl):
			p.reportRefusal(mr.subjectOf(n, pl), failedAsBefore, pl.Name, n.title(), reason)
		case failure == "":
			failure = fmt.Sprintf("%s on %s failed: %s", n.nameOf(pl), n.title(), reason)
			failedID = pl.ID
		}
	}
	switch {
	case rollout.Forced || rollout.Revokes:
	case failure == "":
		p.resumeIfRecovered(mr)
	case rollout.State == api.RolloutProgressing && p.rollsBack(mr):
		rollout.FailedPlacement = failedID
		p.rollBack(mod, rollout, failure)
		p.haltGivers(rollout)
	case rollout.State != api.RolloutHalted:
		rollout.FailedPlacement = failedID
		p.transition(rollout, lifecycle.HaltRollout, failure)
	}
}

// isJudged reports whether what happens to placement pl, on node n, says something about the rollout.
func (p *plan) isJudged(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) bool {
	if !mr.covers(pl) || mr.isVerifyingOther(pl) || mr.isSpoiled(pl) {
		return false
	}
	if !mr.isAutomatic() {
		return mr.isUpdated(pl)
	}
	// A list often changes because something has failed. What was down before, and a node that falls
	// silent, must not hold up the other placements. The exception is a module that can cut its node off.
	isSilent := !n.isReachable() && !mr.mod.desired.IsConfirmed()
	isExcused := mr.wasNotWorking(n, pl) || mr.mod.isDownAfterChange(pl) || isSilent
	return !isExcused && (mr.isUpdated(pl) || mr.hasChanged(pl))
}

// isSpoiled reports whether pl can say nothing about a rollout of inputs, because it has failed with a version
// whose rollout, or rollback, is halted.
func (mr *moduleRollout) isSpoiled(pl *api.BlueprintPlacement) bool {
	version := mr.mod.rollout
	if mr.changesVersion() || version == nil || version.State != api.RolloutHalted {
		return false
	}
	v := pl.Unverified
	if v == nil || pl.Version == version.From.Version {
		return false
	}
	return len(v.Rollouts) == 0 || slices.Contains(v.Rollouts, version.ID) // otherwise it had worked with its version
}

// isDownAfterChange reports whether pl has yet to come up with a change that an operator has made.
func (mod *moduleState) isDownAfterChange(pl *api.BlueprintPlacement) bool {
	v := pl.Unverified
	if v == nil || !v.HealthyAt.IsZero() {
		return false
	}
	return slices.ContainsFunc(v.Rollouts, func(id string) bool {
		mr := mod.findRollout(id)
		return mr != nil && mr.isRollingOut() && !mr.isAutomatic()
	})
}

// hasChanged reports whether the rollout has changed inputs of pl, even if to values that are outdated by now.
func (mr *moduleRollout) hasChanged(pl *api.BlueprintPlacement) bool {
	return !mr.changedAt(pl).IsZero()
}

// changedAt returns when the rollout last changed inputs of pl, or zero.
func (mr *moduleRollout) changedAt(pl *api.BlueprintPlacement) (latest time.Time) {
	for _, c := range pl.Changes {
		if mr.owns(c) && c.AppliedAt.After(latest) {
			latest = c.AppliedAt
		}
	}
	return latest
}

// isVerifyingOther reports whether pl is being verified, but only for the changes of other rollouts that
// still exist.
func (mr *moduleRollout) isVerifyingOther(pl *api.BlueprintPlacement) bool {
	v := pl.Unverified
	if v == nil || mr.rollout == nil || slices.Contains(v.Rollouts, mr.rollout.ID) {
		return false
	}
	return len(v.Rollouts) > 0 && !slices.ContainsFunc(v.Rollouts, func(id string) bool { return mr.mod.findRollout(id) == nil })
}

// rollsBack reports whether the planner undoes the rollout if it fails, instead of halting it.
func (p *plan) rollsBack(mr *moduleRollout) bool {
	r := mr.rollout
	if !mr.mod.desired.RollsBack() {
		return false
	}
	// An earlier secret may have leaked, and an earlier list names members that are gone.
	isSafe := !r.Automatic && !mr.changesSecret()
	return isSafe && r.CanBeUndone() && p.changesWorkload(mr)
}

// resumeIfRecovered continues a halted automatic rollout once the placement that failed is verified or gone.
func (p *plan) resumeIfRecovered(mr *moduleRollout) {
	r := mr.rollout
	if !r.Automatic || r.State != api.RolloutHalted {
		return
	}
	stillFails := func(pl *api.BlueprintPlacement) bool {
		isVerified := pl.Declared() && pl.Unverified == nil && mr.isUpdated(pl)
		return pl.ID == r.FailedPlacement && !pl.HasEnded() && !isVerified
	}
	if !p.anyPlacement(mr.mod.placements, stillFails) {
		p.transition(r, lifecycle.ResumeRollout, "")
	}
}

// retryPlacement restarts the unverified placement r for another attempt, because its rollout was
// resumed. It returns false if the restart has to wait.
func (p *plan) retryPlacement(rollout *api.Rollout, r placementRef) bool {
	n, pl := p.resolve(r)
	restarted := pl.Unverified.Restarted
	if reason := p.stopPlacement(forRetry, r, ""); reason != "" {
		p.reportWait(n.subjectOf(pl), reapplyWaits, pl.Name, n.title(), reason)
		return false
	}
	pl = n.editPlacement(r.at)
	// ResumedAt may come from another musterd replica whose clock is ahead. If the new attempt seemed to
	// start before the resume, detectFailures would restart the placement once more.
	if n.isReachable() && p.input.CreatedAt.Before(rollout.ResumedAt) {
		pl.Unverified = &api.Verification{StartedAt: rollout.ResumedAt, Restarted: restarted, Rollouts: pl.Unverified.Rollouts}
	}
	n.noteFailingNode(pl)
	p.reportDone(n.subjectOf(pl), reappliedAfterResume, pl.Name, n.title())
	return true
}

// wasNotWorking reports whether an unverified placement was down or absent before it got its
// revision, and has not been up since. Its node is then a likelier cause than a revision that works
// elsewhere, so the placement neither slows nor fails the rollout. It only keeps the rollout from
// completing. This does not apply to a module's first rollout, or to the replacement of a replica.
func (mr *moduleRollout) wasNotWorking(n *node, pl *api.BlueprintPlacement) bool {
	if mr.isFirst() {
		return false
	}
	v := pl.Unverified
	hasNotBeenUp := v != nil && !v.Restarted && v.HealthyAt.IsZero()
	isReplacement := pl.Replaces != "" && pl.State == api.PlacementReserved
	return hasNotBeenUp && !isReplacement && n.isReachable()
}

// progress counts the placements that a rollout covers, by how far it has come. A placement is updated if
// it has everything that the rollout gives it, and otherwise outdated.
type progress struct {
	total            int      // placements that run or should run
	serving          int      // placements of any revision that may have clients
	outdated         int      // placements that have yet to be updated or started, and are not deferred (see below)
	failed           int      // outdated placements that have not been serving since their last change
	updated          int      // updated placements whose node was reachable to start them
	verified         int      // updated placements that are verified
	proven           int      // outdated placements that are verified with an earlier list of the same rollout
	revisited        int      // outdated placements that are being verified with such a list
	inFlight         int      // updated placements that are not verified yet
	down             int      // placements in flight that were not working before, and do not count toward the batch size
	expectedFailures int      // placements in flight that have failed on a node that was already failing
	reverted         int      // updated placements whose node has reverted the update
	lost             int      // placements in flight whose node has disconnected since their update
	stopped          int      // guests that an operator has stopped; a rollout does not wait for them
	stopping         int      // updated placements that are being stopped for a drain
	deferred         []string // IDs of the nodes whose placements cannot be updated now
	mixed            bool     // some placement has another revision, even if its node is deferred
}

// passed returns how many placements have been verified with a change of the rollout.
func (c *progress) passed() int { return c.verified + c.proven }

// lacksCanary reports whether no running placement has tried the rollout's change, or can try it.
func (c *progress) lacksCanary() bool { return c.outdated+c.updated == 0 }

// measureProgress sets and returns mr.progress.
func (p *plan) measureProgress(mr *moduleRollout) progress {
	var c progress
	for _, r := range mr.mod.placements {
		n, pl := p.resolve(r)
		if pl.HasEnded() || !mr.covers(pl) {
			continue
		}
		if pl.State != api.PlacementMoving {
			c.total++
		}
		if pl.IsIncoming() {
			continue // the source of the migration is counted instead
		}
		if n.needsBudget(r.at) { // it may have clients, so stopping it would use the disruption budget
			c.serving++
		}
		updated := mr.isUpdated(pl)
		c.mixed = c.mixed || !updated
		isUnverified := pl.Unverified != nil && !mr.isVerifyingOther(pl)
		switch v := pl.Unverified; {
		case n.isStoppedByOperator(pl):
			c.stopped++
		case updated && !pl.IsSuspended() && !isUnverified:
			c.updated++
			c.verified++
		case updated && mr.isSpoiled(pl):
			c.deferred = append(c.deferred, n.planned.ID)
		case updated && !pl.IsSuspended() && hasBegunVerification(n, v):
			p.countUnverified(&c, mr, r)
		case updated && pl.IsSuspended() && p.deferReason(mr, n, pl) == "": // it has yet to start
			c.outdated++
		case updated || p.deferReason(mr, n, pl) != "":
			c.deferred = append(c.deferred, n.planned.ID)
			if updated && pl.IsStopping() && n.isReachable() {
				c.stopping++
			}
		default:
			c.outdated++
			if v != nil && !n.isServing(r.at) {
				c.failed++
			}
			if mr.isAutomatic() && p.isJudged(mr, n, pl) {
				if isUnverified {
					c.revisited++
				} else {
					c.proven++
				}
			}
		}
	}
	mr.progress = c
	return c
}

// hasBegunVerification reports whether the deadline of verification v, for a placement on node n, has
// begun to run. It has not if the node has been unreachable since the placement was changed, is no
// longer approved, or is paused.
func hasBegunVerification(n *node, v *api.Verification) bool {
	return !v.StartedAt.IsZero() && !n.isUnapproved() && !n.isConfigPaused()
}

// countUnverified adds placement r, which has the desired revision and is being verified, to the counts in c.
func (p *plan) countUnverified(c *progress, mr *moduleRollout, r placementRef) {
	mod := mr.mod
	n, pl := p.resolve(r)
	if mr.isAutomatic() && !p.isJudged(mr, n, pl) {
		return
	}
	c.updated++
	// Once the rollout has ended, an unverified placement delays the updates of other placements only if
	// it was up until muster restarted it.
	if mr.isRollingOut() || pl.Unverified.Restarted && n.isReachable() {
		c.inFlight++
		if p.failedAsExpected(mod, n, r.at) {
			c.expectedFailures++
			if n.wasReverted(pl) || !p.isRestarting(mod, n, r.at) {
				c.down++
			}
		} else if mr.wasNotWorking(n, pl) {
			c.down++
		}
	}
	if n.isStartReverted(pl) {
		c.reverted++
	}
	if mr.isRollingOut() && n.input.Disconnected {
		c.lost++
	}
}

// deferReason returns why a placement is left out of the rollout for now, or "".
func (p *plan) deferReason(mr *moduleRollout, n *node, pl *api.BlueprintPlacement) string {
	switch {
	case n.mustKeepPlacements():
		return "its node's declaration cannot be changed"
	case n.isUnapproved():
		return "its node's registration is not approved"
	}
	// On a node that is being removed, a placement that must be evacuated is still updated, because the
	// update may repair a stalled evacuation. A replica is replaced instead. The others catch up after the
	// rollout, because the removal may keep them running for days.
	isDrained := n.input.Policy == api.PolicyQuiesce && !p.runsWhileDrained(pl)
	isUpdatedAnyway := p.needsEvacuation(pl) || pl.Declared() && !mr.isRollingOut()
	isRemoved := n.input.Policy == api.PolicyGracefulRemove && (!isUpdatedAnyway || p.isReplica(pl))
	isStillReached := pl.Declared() && mr.reachesLeavers()
	switch {
	case (isDrained || isRemoved) && !isStillReached:
		return "its node is " + describePolicy(n.input.Policy)
	case n.input.Disconnected:
		return "its node is disconnected"
	case n.input.Paused:
		return configPausedReason
	}
	return ""
}

// finishRollouts records each rollout's progress, and completes or stalls it.
func (p *plan) finishRollouts() {
	for _, mod := range p.order {
		if mod.desired == nil {
			continue
		}
		for _, mr := range mod.rollouts() {
			if mr.isRollingOut() || mr.isCatchingUp() {
				p.advanceGroups(mr)
				p.finishRollout(mr)
			}
		}
	}
}

// finishRollout stores the counts of a rollout, and completes, advances or stalls it.
func (p *plan) finishRollout(mr *moduleRollout) {
	mod, r, c := mr.mod, mr.rollout, p.measureProgress(mr)
	// Only the rollout of a version waits for placements to be created or removed.
	missing, unremoved, wasRefused := 0, 0, false
	if mr.changesVersion() {
		missing = max(mod.desired.Place.Replicas-c.total, 0) + mod.unplaced
		unremoved, wasRefused = mod.unremoved, mod.refused
		c.deferred = append(c.deferred, mod.deferred...)
	}
	total := c.total - c.stopped + missing
	started := c.updated + c.proven + c.revisited - c.reverted
	deferred := slices.Compact(slices.Sorted(slices.Values(c.deferred)))

	advanced := started > r.Started || c.passed() > r.Verified
	countsChanged := total != r.Total || started != r.Started || c.passed() != r.Verified
	// A rollout can be paused or halted for days. Do not create a blueprint each time that a node
	// connects or disconnects during that time.
	deferredChanged := r.State != api.RolloutPaused && r.State != api.RolloutHalted && !slices.Equal(deferred, r.Deferred)
	if countsChanged || deferredChanged {
		r.Total, r.Started, r.Verified = total, started, c.passed()
		r.Deferred = deferred
		p.rolloutsChanged = true
		p.reportIfUnexplained(subject{module: mod.name, rollout: r.ID}, rolloutProgressed, describeRollout(r), r.Verified, r.Total)
	}

	// A completed rollout makes its revision count as known to work. So a rollout must not complete
	// without a verified placement just because no node could take the revision.
	awaitsNodes := len(deferred) > 0 && !r.Automatic
	wasPrevented := awaitsNodes || wasRefused || r.State == api.RolloutHalted
	untested := c.verified == 0 && wasPrevented
	remaining := c.outdated + c.inFlight + missing + unremoved
	timeout := max(mod.desired.Rollout.DeadlineTime()+p.minHealthy(mod.desired), minStallTime) + p.maxDNSWait()
	switch {
	case remaining == 0 && !untested && !p.invalid.modules[mod.name]:
		p.transition(r, lifecycle.CompleteRollout, "")
	case advanced && r.State.Running():
		r.ProgressAt = p.input.CreatedAt
		p.transition(r, lifecycle.AdvanceRollout, "")
		p.retryAt(r.ProgressAt.Add(timeout))
	case r.State == api.RolloutProgressing && p.hasMissed(r.ProgressAt, timeout):
		p.transition(r, lifecycle.StallRollout, fmt.Sprintf("no progress for %v: %s", timeout, p.firstObstacle(mr)))
	}
	if r.State == api.RolloutHalted {
		p.reportHalt(mod, r)
	}
}

// firstObstacle returns the text of the first refused or postponed step of a rollout in the plan's report.
func (p *plan) firstObstacle(mr *moduleRollout) string {
	text := ""
	for _, lines := range [][]api.PlanLine{p.report.Refused, p.report.Waits} {
		if i := slices.IndexFunc(lines, mr.isAbout); i >= 0 {
			text = cmp.Or(text, lines[i].Text)
		}
	}
	return cmp.Or(text, "no placement can be updated")
}

// subjectOf returns the report subject for a step of the rollout on placement pl of node n.
func (mr *moduleRollout) subjectOf(n *node, pl *api.BlueprintPlacement) subject {
	about := n.subjectOf(pl)
	if !mr.changesVersion() {
		about.rollout = mr.rollout.ID
	}
	return about
}

// isAbout reports whether a line of the plan's report concerns the rollout. A line about a module that
// names no rollout concerns the rollout of the module's version.
func (mr *moduleRollout) isAbout(l api.PlanLine) bool {
	if l.Rollout != "" && mr.rollout != nil {
		return l.Rollout == mr.rollout.ID
	}
	return l.Module == mr.mod.name && mr.changesVersion()
}
