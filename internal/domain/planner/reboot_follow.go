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

// followNodes advances every unfinished node of the rollout, and cancels the drains that must not go on.
func (b *reboot) followNodes() {
	// A failure halts a rollout that is not forced. If it is running and has a failed node, it was
	// resumed since.
	wasResumed := b.r.State.Running() && !b.r.Forced
	for i := range b.r.Nodes {
		entry := &b.r.Nodes[i]
		if wasResumed && entry.Step == api.RebootFailed {
			b.retry(entry, b.findNode(entry.ID))
		}
		if !entry.Step.Finished() {
			b.followNode(entry, b.findNode(entry.ID))
		}
	}
	if !b.r.State.Running() {
		b.withdrawDrains()
	}
	b.withdrawLateDrains()
}

// isOverdue reports whether a node has been at its step for longer than the rollout's deadline.
// Resuming the rollout restarts that time.
func (b *reboot) isOverdue(entry *api.RolloutNode) bool {
	return b.hasMissed(entry.StepAt, b.r.Deadline()) && b.hasMissed(b.r.ResumedAt, b.r.Deadline())
}

// followNode moves a node of the rollout through the steps of its turn. n is nil if the node is no
// longer in the database.
func (b *reboot) followNode(entry *api.RolloutNode, n *node) {
	hasLeft := n == nil || n.isGone()
	if hasLeft || n.in.Policy == api.PolicyGracefulRemove && !n.in.Boot.Delivered {
		b.setStep(entry, api.RebootSkipped, "it is leaving the fleet")
		return
	}
	boot := &n.in.Boot
	if b.wasRestartedInstead(entry, boot) {
		if entry.Step == api.RebootPending || boot.ID != entry.BootID {
			b.setStep(entry, api.RebootSkipped, "it was restarted with --now or through its BMC instead")
			return
		}
		// The node has not come back from that restart yet. Its reboot command is canceled, but it must keep
		// its share of the budget until it returns.
		if entry.Step == api.RebootDraining {
			b.setStep(entry, api.RebootRebooting, "")
		}
	}
	b.turnOf(entry).follow(b, entry, n)
}

// followReboot moves a node through the steps of a turn that only reboots it.
func (b *reboot) followReboot(entry *api.RolloutNode, n *node) {
	if entry.Step == api.RebootDraining {
		b.awaitRebootDelivery(entry, n)
	}
	if entry.Step == api.RebootRebooting && b.hasReturned(entry, n) {
		b.checkImage(entry, &n.in.Boot)
	}
	if entry.Step == api.RebootVerifying {
		b.verifyNode(entry, n)
	}
}

// awaitRebootDelivery waits for a draining node to receive its reboot command.
func (b *reboot) awaitRebootDelivery(entry *api.RolloutNode, n *node) {
	boot := &n.in.Boot
	if boot.Delivered || boot.Completed > entry.Reboots {
		b.setStep(entry, api.RebootRebooting, "")
		return
	}
	if b.endLostDrain(entry, n) {
		return
	}
	// Even after the drain, the control plane withholds the command while a booter might not boot the
	// node correctly.
	isDrained := n.in.State == api.NodeQuiesced
	stale := slices.IndexFunc(b.in.Booters, func(booter Booter) bool {
		return booter.mayServe(boot) && booter.Seq < boot.RecordSeq
	})
	switch {
	case isDrained && stale >= 0:
		b.wait(entry, "cannot reboot yet: booter %s has not applied its boot record; see muster boot booter ls", b.in.Booters[stale].Name)
	case isDrained && boot.OnDisk.Digest == "" && b.booterBlocker(boot, boot.Assigned) != "":
		b.wait(entry, "cannot reboot yet: %s", b.booterBlocker(boot, boot.Assigned))
	default:
		b.wait(entry, "is draining before its reboot; see muster machine explain %s", entry.ID)
	}
}

// endLostDrain ends the turn of a draining node whose command was canceled, or that has disconnected.
// It reports whether it did.
func (b *reboot) endLostDrain(entry *api.RolloutNode, n *node) bool {
	hasCommand := n.in.Boot.Queued || b.commandOf(entry, n).ID != ""
	switch {
	case !hasCommand && b.isStored(entry.StepAt): // the command is queued only when the step is stored
		b.setStep(entry, api.RebootSkipped, "its drain was canceled")
	case !n.isReachable():
		b.deferNode(entry, api.DeferredDrainInterrupted)
	}
	return entry.Step != api.RebootDraining
}

// wasRestartedInstead reports whether a node's plain reboot has become unnecessary, because the node
// was restarted by other means after the rollout began and before it received its command.
func (b *reboot) wasRestartedInstead(entry *api.RolloutNode, boot *Boot) bool {
	onlyReboots := b.r.Patch == nil && entry.Image.Digest == "" && !entry.Repair
	received := boot.Delivered || boot.Completed > entry.Reboots
	hasBegun := entry.Step == api.RebootDraining || entry.Step == api.RebootRebooting
	waits := entry.Step == api.RebootPending || hasBegun && !received
	restarted := boot.RestartedAt.After(b.r.StartedAt) && !clock.IsFuture(boot.RestartedAt, b.in.CreatedAt)
	return onlyReboots && waits && restarted
}

// hasReturned reports whether a rebooting node has connected from a new boot. If not, it reports the
// wait, or fails the node once it is overdue.
func (b *reboot) hasReturned(entry *api.RolloutNode, n *node) bool {
	boot := &n.in.Boot
	returned := boot.Completed > entry.Reboots && boot.ID != entry.BootID
	switch {
	case boot.Queued && !boot.Delivered && b.isOverdue(entry): // a patched node reaches this step before it gets the command
		b.fail(entry, "its reboot could not begin within %v; see muster boot booter ls, and muster machine explain %s", b.r.Deadline(), entry.ID)
	case !returned && b.isOverdue(entry):
		b.fail(entry, "it did not return within %v; check its screen and power-cycle it", b.r.Deadline())
	case !returned:
		b.wait(entry, "has not returned from its reboot yet")
	default:
		return true
	}
	return false
}

// checkImage begins the verification of a node that has returned, unless it booted the wrong image.
func (b *reboot) checkImage(entry *api.RolloutNode, boot *Boot) {
	switch want := entry.Image; {
	case want.Digest == "" || boot.Running.Digest == want.Digest:
		b.setStep(entry, api.RebootVerifying, "")
	case boot.Running.Digest == "":
		b.fail(entry, "it returned without reporting its image, so %s is not confirmed; see muster boot explain", want.Name)
	default:
		b.fail(entry, "it returned with image %s (%s) instead of %s (%s); see muster boot explain",
			boot.Running.Name, display.ShortDigest(boot.Running.Digest), want.Name, display.ShortDigest(want.Digest))
	}
}

// verifyNode finishes a node's turn once the node has stayed healthy for the minimum time, or fails
// it. The placements that the drain stopped have their own verification. This one also covers the
// node's other resources and services.
func (b *reboot) verifyNode(entry *api.RolloutNode, n *node) {
	problem, unverified := n.rebootProblem(entry)
	change := b.turnOf(entry).change
	services := b.checkServices(entry, n)
	if b.failForServices(entry, n, services, change) {
		return
	}
	if services.restarted { // the minimum healthy time begins again
		b.reportDone(subject{node: entry.ID}, "node %s after %s: %s", entry.Title, change, services.problem)
		entry.HealthyAt, b.rolloutsChanged = time.Time{}, true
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
		b.rolloutsChanged = true
		if isHealthy {
			entry.HealthyAt, entry.LastStart = b.in.CreatedAt, services.lastStart
		}
		b.reportDone(subject{node: entry.ID}, "node %s after %s: %s", entry.Title, change, cmp.Or(problem, "healthy"))
	}
	due := entry.HealthyAt.Add(time.Duration(b.in.Budget.MinHealthySeconds) * time.Second)
	switch {
	case problem != "" && b.isOverdue(entry):
		b.fail(entry, "it was not healthy within %v of returning: %s", b.r.Deadline(), problem)
	case problem != "":
		b.wait(entry, "is not healthy after %s yet: %s", change, problem)
	case unverified != nil:
		if m := b.versionOf(unverified); m != nil && unverified.Unverified.Interruptions >= maxInterruptions {
			b.fail(entry, "%s keeps restarting or failing its check", unverified.Name)
			return
		}
		b.wait(entry, "is waiting for %s to be verified", unverified.Name)
	case !b.hasPassed(due):
		b.wait(entry, "must stay healthy for %v after %s", due.Sub(entry.HealthyAt), change)
	case b.in.Budget.MinHealthySeconds > 0 && n.probedAt(b.in.CreatedAt).Before(due):
		b.requestProbe(n)
		b.wait(entry, "has to confirm its health")
	default:
		b.setStep(entry, api.RebootDone, verifiedReason(n))
	}
}

// rebootProblem returns what is wrong with a node that was not wrong before its reboot, or "". If
// nothing is wrong, it also returns one of the node's placements that is not verified yet, or nil.
func (n *node) rebootProblem(entry *api.RolloutNode) (problem string, unverified *api.BlueprintPlacement) {
	drained := n.in.Policy == api.PolicyQuiesce
	switch {
	case !n.isReachable() || n.in.Seen == nil:
		return "it is disconnected", nil
	case !drained && n.in.State == api.NodeQuiesced:
		return "it has not returned to service", nil
	}
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		shouldRestart := pl.IsSuspended() && !drained && !n.keepsStopped(pl)
		switch {
		case !pl.Declared() && !shouldRestart, slices.Contains(entry.AlreadyDown, pl.ID):
		case !n.up[at]:
			return pl.Name + " is not up: " + n.unavailableReason(pl, at), nil
		case !n.isVerified(at):
			unverified = pl
		}
	}
	if n.in.Boot.ApplyFailed && !entry.ApplyFailed && !n.in.Boot.failsOnlyIn(entry.GivenUp) {
		return "its declaration could not be applied; see muster machine config report", nil
	}
	return "", unverified
}
