package planner

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
)

// This file decides when a node's turn in a reboot rollout begins.

// maxRebootProbes limits how many nodes a rollout asks, in one plan, to confirm that they are alive.
const maxRebootProbes = 8

// booterRecheck is how soon a rollout that waits for a booter is planned again. The planner has to
// poll, because a booter may report to another replica of the control plane.
const booterRecheck = 5 * time.Second

// startNodes begins to reboot or patch each pending node, as far as the disruption budget allows. Unless
// the rollout is forced, a first node (the canary) goes alone, and the others wait until it has succeeded.
func (rr *rebootRollout) startNodes() {
	r := rr.rollout
	preparing := rr.prepareNodes()
	// In a patch rollout, each group of nodes with the same package repositories needs its own canary.
	// canaryPassed holds the groups in which a node has already succeeded, keyed by Patch.Sources.
	canaryPassed := map[string]bool{}
	for i := range r.Nodes {
		if r.Nodes[i].Step == api.RebootDone {
			canaryPassed[r.Nodes[i].Patch.Sources] = true
		}
	}
	anyInTurn := rr.count(api.RebootStep.InFlight) > 0
	// The room in the budget that such a node has lent to the clients of its backend is not for another reboot.
	isRoomLent := slices.ContainsFunc(rr.nodes, func(n node) bool { return n.awaitsBackend })
	reportedWait := false
	groupWait, reportedGroup := rr.advanceGroups(), false
	for i := range r.Nodes {
		if !r.State.Running() { // the previous node may have halted the rollout
			break
		}
		entry := &r.Nodes[i]
		if entry.Step == api.RebootPreparing && entry.Check.BootID != "" {
			rr.isRechecking = true
		}
		if entry.Step != api.RebootPending {
			continue
		}
		n := rr.findNode(entry.ID)
		if d := rr.deferral(n); d != entry.Deferral {
			entry.Deferral, entry.Reason = d, d.Describe()
			rr.rolloutsChanged = true
			rr.reportDone(subject{node: entry.ID},
				nodeDeferralChanged, entry.Title, describeRollout(r), cmp.Or(entry.Reason, "it is reachable again"))
		}
		switch boot := &n.input.Boot; {
		case entry.Deferral != "":
		case n.rebooting || boot.Order.isUnstoppable():
			rr.wait(entry, earlierTurnUnfinished, entry.Title, entry.ID)
		case groupWait != "" && entry.Group > r.Group:
			if !reportedGroup { // report only the first of what may be many nodes
				rr.wait(entry, turnWaits, entry.Title, rr.turnOf(entry).verb, groupWait)
				reportedGroup = true
			}
		case !entry.Prepared:
		case preparing && len(canaryPassed) == 0:
			// Wait until all nodes are prepared, so that a failure on any of them halts the rollout before a
			// node has been drained.
		case boot.OtherWork != "":
			rr.wait(entry, turnWaits, entry.Title, rr.turnOf(entry).verb, boot.OtherWork)
		case anyInTurn && !r.Forced && !canaryPassed[entry.Patch.Sources]: // a canary takes its turn alone
		case isRoomLent && !r.Forced:
		default:
			if w := rr.reserveNode(entry, n); w.reason == "" {
				rr.startNode(entry, n)
				anyInTurn = true
			} else if !reportedWait && entry.Step == api.RebootPending { // report only the first of what may be many nodes
				rr.wait(entry, turnWaits, entry.Title, rr.turnOf(entry).verb, w.reason)
				rr.report.Waits[len(rr.report.Waits)-1].Rollout = w.rollout
				reportedWait = true
			}
		}
	}
	if !r.State.Running() { // one node has halted the rollout, so cancel the drains that others began in this loop
		rr.withdrawDrains()
	}
}

// maxPreparing limits how many nodes of a rollout prepare at once.
const maxPreparing = 200

// prepareNodes gives the reachable nodes the order to prepare their turn, which needs no disruption budget. It
// reports whether any node is still doing that.
func (rr *rebootRollout) prepareNodes() (unfinished bool) {
	rr.preparing = rr.count(func(s api.RebootStep) bool { return s == api.RebootPreparing })
	if !rr.rollout.State.Running() {
		return rr.preparing > 0
	}
	for i := range rr.rollout.Nodes {
		entry := &rr.rollout.Nodes[i]
		if entry.Step != api.RebootPending {
			continue
		}
		n := rr.findNode(entry.ID)
		boot := &n.input.Boot
		if rr.rollout.Patch != nil && alreadyRunsImage(entry, boot) && !boot.changesImage() {
			// The node already runs the rollout's image, but the package repositories may have updates for
			// it. So drop the image from its entry, and install package updates instead.
			entry.Image, entry.Prepared = api.ImageRef{}, false
			rr.rolloutsChanged = true
		}
		switch patches := rr.rollout.Patches(*entry); {
		case rr.deferral(n) != "", boot.Order.isUnstoppable():
		case patches && n.input.Illumos:
			rr.setStep(entry, api.RebootSkipped, "it has neither apt nor dnf")
		case patches && boot.changesImage():
			rr.setStep(entry, api.RebootSkipped, "its next boot replaces its root with that of image "+
				boot.Assigned.Name+", which would undo the updates; reboot it first")
		case alreadyRunsImage(entry, boot):
			rr.setStep(entry, api.RebootUnchanged, "it already runs "+entry.Image.Name)
		case !entry.Prepared && rr.preparing < maxPreparing:
			rr.beginPreparation(entry)
		}
	}
	return rr.preparing > 0
}

func (rr *rebootRollout) beginPreparation(entry *api.RolloutNode) {
	if rr.rollout.Recurring { // it has no preview that could name the old kernels
		entry.Remove.Kernels = rr.findNode(entry.ID).input.Boot.Services.Leftovers.Kernels
	}
	rr.setStep(entry, api.RebootPreparing, "")
	rr.giveOrder(entry, api.OrderPrepare)
	rr.preparing++
}

// alreadyRunsImage reports whether the rollout has an image for a node, and the node was running
// that image before the rollout reached it.
func alreadyRunsImage(entry *api.RolloutNode, boot *Boot) bool {
	return entry.Image.Digest != "" && entry.Image.Digest == boot.Running.Digest && entry.Previous.Digest == ""
}

// deferral returns why a node is left out of the rollout for now, or "".
func (rr *rebootRollout) deferral(n *node) api.Deferral {
	switch {
	case n.input.Boot.Order.isRebooting() && rr.rollout.RollbackOf != "" && !rr.hasMissed(rr.rollout.StartedAt, rr.rollout.Deadline()):
		return "" // it is still rebooting into the image that is being rolled back, so wait for it to return
	case n.isUnapproved():
		return api.DeferredNotApproved
	case n.input.Disconnected:
		return api.DeferredDisconnected
	case n.input.Held:
		return api.DeferredHeld
	case n.input.Paused:
		return api.DeferredPaused
	case n.input.State == api.NodeInitializing || n.input.Seen == nil:
		return api.DeferredNotInService
	}
	return ""
}

// reserveNode asks the disruption budget for permission to take a reachable node down. It returns what
// the node must still wait for, or the zero value if its drain can begin.
func (rr *rebootRollout) reserveNode(entry *api.RolloutNode, n *node) stopWait {
	// Even a forced rollout waits for the booters, because the node would not come back without them. A
	// node that has the image on its own disk does not need them.
	image := cmp.Or(entry.Image, n.input.Boot.Assigned)
	hasLocalCopy := image.Digest != "" && image.Digest == n.input.Boot.OnDisk.Digest
	if reason := rr.booterBlocker(&n.input.Boot, image); reason != "" && !hasLocalCopy {
		rr.retryAt(rr.input.CreatedAt.Add(booterRecheck))
		return stopWait{reason: reason}
	}
	n.forcedReboot = rr.rollout.Forced
	// Select the placements that would stop with the node, to check them against the budget. Leave out
	// those that move to another node first, because they are checked when they move: virtual machines,
	// and replicas of a movable module that must keep all its replicas running.
	stopping := n.selectPlacements(func(pl *api.BlueprintPlacement) bool {
		mod := rr.moduleState(pl.Module)
		if !pl.Declared() || mod.desired == nil || pl.Guest != "" {
			return false
		}
		mustMove := mod.desired.Movable() && mod.pace().Minimum == mod.desired.Place.Replicas
		return !mustMove
	})
	cause := forReboot
	if entry.Repair || !rr.rollout.FollowsWindows() {
		cause = forUrgentReboot
	}
	ready := func() string {
		if wait := rr.responseWait(n); wait != "" {
			return wait
		}
		// Check that the reboot stops no workload that nothing would start again. This comes after
		// responseWait, because the agent's answer includes the node's current services.
		if loss := rr.lossBlocker(entry, n); loss != "" {
			return loss
		}
		return rr.checkWait(entry, n)
	}
	return rr.requestStop(stop{cause: cause, n: n, indexes: stopping, rollout: rr.rollout.ID, ready: ready})
}

// responseWait returns "" if a node's agent has just confirmed that it is alive, or the rollout is forced.
// Otherwise it asks the agent for such a confirmation (a probe), and returns a text that says what the
// rollout is waiting for.
func (rr *rebootRollout) responseWait(n *node) string {
	if rr.rollout.Forced || n.hasFreshProbe() {
		return ""
	}
	// Being connected is not proof enough, because a node that died a moment ago still counts as connected.
	rr.probes++
	if rr.probes <= maxRebootProbes {
		rr.requestProbe(n)
	}
	return "waiting for its agent to confirm that it is alive"
}

// booterBlocker returns why a node might not be able to boot image from the network now, or "". Any
// running booter of the node's networks may answer it, so all of them need the image.
func (rr *rebootRollout) booterBlocker(boot *Boot, image api.ImageRef) string {
	if boot.Unserved && boot.OnDisk.Digest == "" {
		return "it has no enrolled boot record with an image; see muster status"
	}
	if image.Digest == "" || len(rr.input.Booters) == 0 {
		return ""
	}
	reason := "no booter is running; see muster boot booter ls"
	for _, booter := range rr.input.Booters {
		if !booter.mayServe(boot) {
			continue
		}
		if booter.Offline {
			return "booter " + booter.Name + " is offline; see muster boot booter ls, and repair or stop it"
		}
		reason = ""
		if slices.Contains(booter.Staged, image.Digest) {
			continue
		}
		if cause, failed := booter.StagingErrors[image.Digest]; failed {
			return "booter " + booter.Name + ": " + cause
		}
		return "booter " + booter.Name + " has not staged image " + image.Name + " yet"
	}
	return reason
}

// mayServe reports whether the booter is running, and may answer the node's network boot.
func (b Booter) mayServe(boot *Boot) bool {
	return b.Running && !api.IsElsewhere(b.Networks, boot.Networks...)
}

// startNode begins to reboot or patch a node, starting with its drain. It first records the node's present
// state in entry, so that the rollout can later tell whether it broke something, and can roll back.
func (rr *rebootRollout) startNode(entry *api.RolloutNode, n *node) {
	boot := &n.input.Boot
	if entry.Image.Digest == "" && !rr.rollout.KeepsImages && boot.changesImage() {
		// An operator has assigned another image with "muster boot set". Verify it and roll it back like an
		// upgrade.
		entry.Image = boot.Assigned
	}
	if entry.Image.Digest != "" && rr.rollout.RollbackOf == "" {
		entry.Previous = cmp.Or(entry.Previous, boot.Running, boot.Assigned)
	}
	// Record what is already broken, so that the rollout is not blamed for it. A retry after a failure
	// (entry.Repair) keeps the first attempt's record, because a new record would excuse what that
	// attempt broke. After a canceled drain, the record may be days old, so it is made again.
	if entry.BootID == "" || !entry.Repair {
		entry.ApplyFailed, entry.AlreadyDown = boot.ApplyFailed, nil
		for at := range n.planned.Placements {
			pl := &n.planned.Placements[at]
			isDown := !pl.Gone() && !n.isServing(at) && pl.Unverified == nil
			isStoppedForDrain := pl.IsSuspended() && n.input.Policy == api.PolicyQuiesce
			if isDown && !isStoppedForDrain {
				entry.AlreadyDown = append(entry.AlreadyDown, pl.ID)
			}
		}
	}
	entry.BootID, entry.Reboots = boot.ID, boot.Completed
	rr.setStep(entry, api.RebootDraining, "")
	rr.giveOrder(entry, rr.turnOf(entry).firstOrder)
}
