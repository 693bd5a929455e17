package planner

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/display"
)

// This file follows a node's turn in a reboot rollout, from its drain until it is verified.

// followNodes advances every unfinished node of the rollout. It cancels the drains in progress if the
// rollout is no longer running, or if the maintenance window has closed.
func (rr *rebootRollout) followNodes() {
	// A failed node halts a rollout that is not forced. So if such a rollout is running and has a failed
	// node, an operator has resumed it, and the node gets another attempt.
	wasResumed := rr.rollout.State.Running() && !rr.rollout.Forced
	for i := range rr.rollout.Nodes {
		entry := &rr.rollout.Nodes[i]
		rr.adoptOrder(entry)
		if wasResumed && entry.Step == api.RebootFailed {
			rr.retry(entry, rr.findNode(entry.ID))
		}
		if !entry.Step.Finished() {
			rr.followNode(entry, rr.findNode(entry.ID))
		}
	}
	if !rr.rollout.State.Running() {
		rr.withdrawDrains()
	}
	rr.withdrawLateDrains()
}

// isOverdue reports whether a node has been at its step for longer than its deadline.
// Resuming the rollout restarts that time.
func (rr *rebootRollout) isOverdue(entry *api.RolloutNode) bool {
	return rr.hasMissed(entry.StepAt, rr.deadlineOf(entry)) && rr.hasMissed(rr.rollout.ResumedAt, rr.deadlineOf(entry))
}

// deadlineOf returns how long a node may stay at its step. A short deadline for a reboot does not apply to its
// preparation, or else a node that has just died would halt the rollout instead of being deferred.
func (rr *rebootRollout) deadlineOf(entry *api.RolloutNode) time.Duration {
	if entry.Step == api.RebootPreparing && !rr.rollout.Patches(*entry) {
		return max(rr.rollout.Deadline(), api.DefaultRebootDeadline)
	}
	return rr.rollout.Deadline()
}

// followNode moves a node of the rollout through the steps of its turn. n is nil if the node is no
// longer in the database.
func (rr *rebootRollout) followNode(entry *api.RolloutNode, n *node) {
	hasLeft := n == nil || n.hasLeftFleet()
	if hasLeft || n.input.Policy == api.PolicyGracefulRemove && !n.input.Boot.Order.isRebooting() {
		rr.setStep(entry, api.RebootSkipped, "it is leaving the fleet")
		return
	}
	boot := &n.input.Boot
	if rr.wasRestartedInstead(entry, boot) {
		if entry.Step.AwaitsTurn() || boot.ID != entry.BootID {
			rr.setStep(entry, api.RebootSkipped, "it was restarted with --now or through its BMC instead")
			return
		}
		// The node has not come back from that restart yet. Its order is withdrawn, but the node
		// must count against the disruption budget until it returns.
		if entry.Step == api.RebootDraining {
			rr.setStep(entry, api.RebootRebooting, "")
		}
	}
	if entry.Step == api.RebootPreparing {
		rr.followPreparation(entry, n)
	}
	if entry.Step == api.RebootDraining {
		rr.followDrain(entry, n)
	}
	if entry.Step == api.RebootInstalling {
		rr.followInstallation(entry, n)
	}
	if entry.Step == api.RebootRebooting && rr.hasReturned(entry, n) {
		rr.beginVerification(entry, boot)
	}
	if entry.Step != api.RebootVerifying {
		return
	}
	if !rr.rollout.Patches(*entry) || rr.isPatchVerified(entry, n) {
		rr.verifyNode(entry, n)
	}
}

// followPreparation returns a node to the pending step once it is prepared.
func (rr *rebootRollout) followPreparation(entry *api.RolloutNode, n *node) {
	if rr.orderOf(entry, n).Result == nil && !n.isReachable() {
		rr.deferNode(entry, cmp.Or(rr.deferral(n), api.DeferredDisconnected))
		return
	}
	knewVersions := entry.Patch.Sources != ""
	result := rr.awaitResult(entry, n, rr.turnOf(entry).preparing)
	if result == nil {
		return
	}
	entry.Prepared = true
	rr.recordCheck(entry, n, result.Check, knewVersions)
	// A node that has failed must be verified, even if it has nothing left to install.
	if result.NeedsTurn || entry.Repair || !rr.rollout.Patches(*entry) {
		rr.setStep(entry, api.RebootPending, "")
	} else {
		rr.setStep(entry, api.RebootUnchanged, "")
	}
}

// followDrain moves a draining node on once it has the permission for its order. Until then the turn can still
// be called off, and followDrain reports what the node is waiting for.
func (rr *rebootRollout) followDrain(entry *api.RolloutNode, n *node) {
	o, next, doing := rr.orderOf(entry, n), api.RebootRebooting, "rebooting"
	if rr.rollout.Patches(*entry) {
		next, doing = api.RebootInstalling, "installing its updates"
	}
	hasRebooted := next == api.RebootRebooting && n.input.Boot.Completed > entry.Reboots
	switch {
	// An earlier attempt may have left the node half patched, so it stays drained if a repair fails.
	case o.Begun, hasRebooted, o.Result != nil && (o.Result.Error == "" || entry.Repair):
		rr.setStepWithOrder(entry, next, "")
	case o.Result != nil:
		rr.awaitResult(entry, n, doing)
	case rr.isCanceled(entry, n):
		rr.setStep(entry, api.RebootSkipped, "its drain was canceled")
	case !n.isReachable():
		rr.deferNode(entry, api.DeferredDrainInterrupted)
	case rr.noteObstacle(entry, o, doing):
	case next == api.RebootInstalling:
		rr.wait(entry, drainingBeforePatch, entry.Title, entry.ID)
	default:
		rr.reportRebootWait(entry, n)
	}
}

// reportRebootWait reports why a draining node does not have the permission to reboot yet.
func (rr *rebootRollout) reportRebootWait(entry *api.RolloutNode, n *node) {
	boot := &n.input.Boot
	// Even after the drain, the control plane withholds the order while a booter might not boot the
	// node correctly.
	isDrained := n.input.State == api.NodeQuiesced
	stale := slices.IndexFunc(rr.input.Booters, func(booter Booter) bool {
		return booter.mayServe(boot) && booter.Seq < boot.RecordSeq
	})
	switch {
	case isDrained && stale >= 0:
		rr.wait(entry, rebootAwaitsBootRecord, entry.Title, rr.input.Booters[stale].Name)
	case isDrained && boot.OnDisk.Digest == "" && rr.booterBlocker(boot, boot.Assigned) != "":
		rr.wait(entry, rebootAwaitsBooter, entry.Title, rr.booterBlocker(boot, boot.Assigned))
	default:
		rr.wait(entry, drainingBeforeReboot, entry.Title, entry.ID)
	}
}

// wasRestartedInstead reports whether a node's plain reboot has become unnecessary, because the node
// was restarted by other means after the rollout began and before it got the permission to reboot.
func (rr *rebootRollout) wasRestartedInstead(entry *api.RolloutNode, boot *Boot) bool {
	onlyReboots := rr.rollout.Patch == nil && entry.Image.Digest == "" && !entry.Repair
	permitted := boot.Order.isRebooting() || boot.Completed > entry.Reboots
	hasBegun := entry.Step == api.RebootDraining || entry.Step == api.RebootRebooting
	waits := entry.Step.AwaitsTurn() || hasBegun && !permitted
	restarted := boot.RestartedAt.After(rr.rollout.StartedAt) && !clock.IsFuture(boot.RestartedAt, rr.input.CreatedAt)
	return onlyReboots && waits && restarted
}

// hasReturned reports whether a rebooting node has connected from a new boot. If not, it adds the wait
// to the plan's report, or marks the node as failed once it is overdue.
func (rr *rebootRollout) hasReturned(entry *api.RolloutNode, n *node) bool {
	boot, o := &n.input.Boot, rr.orderOf(entry, n)
	switch {
	case boot.Completed > entry.Reboots && boot.ID != entry.BootID:
		return true
	case o.Result != nil:
		rr.failOrder(entry, o.Result)
	case rr.isCanceled(entry, n): // in a patch rollout, this step begins before the permission to reboot
		rr.setStep(entry, api.RebootSkipped, "its updates are installed, but its reboot was canceled")
	case rr.noteObstacle(entry, o, "rebooting"):
	case !rr.isOverdue(entry):
		rr.wait(entry, rebootUnderWay, entry.Title)
	case o.ID != "" && !o.Begun:
		rr.fail(entry, "its reboot could not begin within %v; see muster boot booter ls, and muster machine explain %s",
			rr.rollout.Deadline(), entry.ID)
	case !n.input.Disconnected:
		rr.fail(entry, "it did not return within %v, and is still connected from its earlier boot; "+
			"muster machine logs %s may show what holds up its shutdown", rr.rollout.Deadline(), entry.ID)
	default:
		rr.fail(entry, "it did not return within %v; check its screen and power-cycle it", rr.rollout.Deadline())
	}
	return false
}

// beginVerification begins the verification of a node that has returned, unless it booted the wrong image.
func (rr *rebootRollout) beginVerification(entry *api.RolloutNode, boot *Boot) {
	switch want := entry.Image; {
	case runsWantedImage(entry, boot):
		rr.setStep(entry, api.RebootVerifying, "")
		if rr.rollout.Patches(*entry) {
			rr.giveOrder(entry, api.OrderVerify)
		}
	case boot.Running.Digest == "":
		rr.fail(entry, "it returned without reporting its image, so %s is not confirmed; see muster boot explain", want.Name)
	default:
		rr.fail(entry, "it returned with image %s (%s) instead of %s (%s); see muster boot explain",
			boot.Running.Name, display.ShortDigest(boot.Running.Digest), want.Name, display.ShortDigest(want.Digest))
	}
}

// verifyNode finishes a node's turn once the node has stayed healthy for the minimum time, or marks
// the node as failed. It waits until the placements that the drain stopped have been verified, which
// happens elsewhere, and it also checks the node's other resources and services.
func (rr *rebootRollout) verifyNode(entry *api.RolloutNode, n *node) {
	problem, unverified := n.rebootProblem(entry)
	change := rr.turnOf(entry).change
	services := rr.checkServices(entry, n)
	if rr.failForServices(entry, n, services, change) {
		return
	}
	if services.restarted { // the minimum healthy time begins again
		rr.reportDone(subject{node: entry.ID}, healthAfterTurnChanged, entry.Title, change, services.problem)
		entry.HealthyAt, rr.rolloutsChanged = time.Time{}, true
		services = serviceVerdict{lastStart: services.lastStart}
	}
	if problem != "" && len(services.units) > 0 {
		problem += "; " + services.problem
	}
	problem = cmp.Or(problem, services.problem)

	// Record the start or the end of a healthy period.
	isHealthy, wasHealthy := problem == "", !entry.HealthyAt.IsZero()
	if isHealthy != wasHealthy {
		entry.HealthyAt = time.Time{}
		rr.rolloutsChanged = true
		if isHealthy {
			entry.HealthyAt, entry.LastStart = rr.input.CreatedAt, services.lastStart
		}
		rr.reportDone(subject{node: entry.ID}, healthAfterTurnChanged, entry.Title, change, cmp.Or(problem, "healthy"))
	}
	due := entry.HealthyAt.Add(time.Duration(rr.input.Budget.MinHealthySeconds) * time.Second)
	switch {
	case problem != "" && rr.isOverdue(entry):
		rr.fail(entry, "it was not healthy within %v of returning (a rollout's --deadline sets that limit): %s", rr.rollout.Deadline(), problem)
	case problem != "":
		rr.wait(entry, unhealthyAfterTurn, entry.Title, change, problem)
	case unverified != nil:
		if m := rr.versionOf(unverified); m != nil && unverified.Unverified.Interruptions >= maxInterruptions {
			rr.fail(entry, "%s keeps restarting or failing its check", unverified.Name)
			return
		}
		rr.wait(entry, turnAwaitsVerification, entry.Title, unverified.Name)
	case !rr.hasPassed(due):
		rr.wait(entry, turnAwaitsHealthyPeriod, entry.Title, due.Sub(entry.HealthyAt), change)
	case rr.input.Budget.MinHealthySeconds > 0 && n.probedAt(rr.input.CreatedAt).Before(due):
		rr.requestProbe(n)
		rr.wait(entry, turnAwaitsProbe, entry.Title)
	default:
		rr.setStep(entry, api.RebootDone, verifiedReason(n))
	}
}

// rebootProblem returns what is wrong with a node that was not wrong before its reboot, or "". If
// nothing is wrong, it also returns one of the node's placements that is not verified yet, or nil.
func (n *node) rebootProblem(entry *api.RolloutNode) (problem string, unverified *api.BlueprintPlacement) {
	drained := n.input.Policy == api.PolicyQuiesce
	switch {
	case !n.isReachable() || n.input.Seen == nil:
		return "it is disconnected", nil
	case !drained && n.input.State == api.NodeQuiesced:
		return "it has not returned to service", nil
	}
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		shouldRestart := pl.IsSuspended() && !drained && !n.isStoppedByOperator(pl)
		switch {
		case !pl.Declared() && !shouldRestart, slices.Contains(entry.AlreadyDown, pl.ID):
			// The placement is not meant to run, or was down before the reboot.
		case !n.up[at]:
			return n.nameOf(pl) + " is not up: " + n.unavailableReason(pl, at), nil
		case !n.isVerified(at):
			unverified = pl
		case n.hasFailedLatestProbe(at): // the next node's turn could begin before further probes make it unhealthy
			return n.nameOf(pl) + " has failed its latest health check", nil
		}
	}
	if n.input.Boot.ApplyFailed && !entry.ApplyFailed && !n.input.Boot.failsOnlyIn(entry.GivenUp) {
		return "its declaration could not be applied; see muster machine config report", nil
	}
	return "", unverified
}
