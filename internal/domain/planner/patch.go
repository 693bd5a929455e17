package planner

import (
	"cmp"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// This file adds package updates to reboot rollouts. Every node first selects and downloads its
// updates, which needs no disruption budget. When the rollout reaches a node (the node's turn), the node
// is drained, installs the updates, applies its declaration, and reboots. The planner only records each
// node's next instruction in the node's NodePatch; the control plane sends the instruction to the agent.

// maxPreparing limits how many nodes of a rollout download at once.
const maxPreparing = 200

// maxPatchNote limits the length of each text that is copied from an agent's patch result into the
// blueprint.
const maxPatchNote = 300

// A PatchCommand is the state of the instruction that tells a node's agent to download, install or verify
// package updates. It is zero if the node has no such instruction.
type PatchCommand struct {
	ID        string
	Delivered bool
	Result    *api.OrderResult // nil until the agent answers; its list of package versions is left out
}

// instruct records in a node's rollout entry the stage of the patch that its agent must carry out next.
func (rr *rebootRollout) instruct(entry *api.RolloutNode, stage api.OrderStage) {
	entry.Patch.Stage = stage
	entry.Patch.Instructions++
}

// commandOf returns the state of a node's current patch instruction. It is zero if the node has no
// instruction, or the control plane has not queued it yet.
func (rr *rebootRollout) commandOf(entry *api.RolloutNode, n *node) PatchCommand {
	if entry.Patch.Stage == "" || n.input.Boot.Patch.ID != rr.rollout.Instruction(*entry).ID {
		return PatchCommand{}
	}
	return n.input.Boot.Patch
}

// keepsInstruction reports whether a node keeps its patch instruction when it moves from one step to
// another in a rollout. A failed installation may be half done, so the instruction to install stays until
// the next attempt. The node remains drained for as long as it has that instruction.
func keepsInstruction(from, to api.RebootStep) bool {
	installationFails := from == api.RebootInstalling && to == api.RebootFailed
	isRetried := from == api.RebootFailed && to == api.RebootPending
	return to == api.RebootInstalling || installationFails || isRetried
}

// prepareNodes tells the reachable nodes of a patch rollout to select and download their updates. It
// reports whether any node is still doing that.
func (rr *rebootRollout) prepareNodes() (unfinished bool) {
	preparing := rr.count(func(s api.RebootStep) bool { return s == api.RebootPreparing })
	if !rr.rollout.State.Running() || rr.rollout.Patch == nil {
		return preparing > 0
	}
	for i := range rr.rollout.Nodes {
		entry := &rr.rollout.Nodes[i]
		if entry.Step != api.RebootPending {
			continue
		}
		n := rr.findNode(entry.ID)
		if alreadyRunsImage(entry, &n.input.Boot) && !n.input.Boot.changesImage() {
			// The node already runs the rollout's image, but the package repositories may have updates for
			// it. So drop the image from its entry, and install package updates instead.
			entry.Image = api.ImageRef{}
			rr.rolloutsChanged = true
		}
		switch {
		case !rr.rollout.Patches(*entry), rr.deferral(n) != "":
		case n.input.Illumos:
			rr.setStep(entry, api.RebootSkipped, "it has neither apt nor dnf")
		case n.input.Boot.changesImage():
			rr.setStep(entry, api.RebootSkipped, "its next boot replaces its root with that of image "+
				n.input.Boot.Assigned.Name+", which would undo the updates; reboot it first")
		case rr.turnOf(entry).unprepared && preparing < maxPreparing:
			rr.setStep(entry, api.RebootPreparing, "")
			rr.instruct(entry, api.OrderPrepare)
			preparing++
		}
	}
	return preparing > 0
}

// alreadyRunsImage reports whether the rollout has an image for a node, and the node was running
// that image before the rollout reached it.
func alreadyRunsImage(entry *api.RolloutNode, boot *Boot) bool {
	return entry.Image.Digest != "" && entry.Image.Digest == boot.Running.Digest && entry.Previous.Digest == ""
}

// awaitResult returns the result of a node's patch instruction if that has succeeded, and otherwise
// nil. It marks the node as failed in the rollout if the instruction has failed or is overdue. The argument
// doing describes the instruction for messages, as in "installing its updates".
func (rr *rebootRollout) awaitResult(entry *api.RolloutNode, n *node, doing string) *api.OrderResult {
	switch result := rr.commandOf(entry, n).Result; {
	case result == nil && rr.isOverdue(entry):
		rr.fail(entry, "it reported no result within %v, and may still be %s; see muster machine logs %s",
			rr.rollout.Deadline(), doing, entry.ID)
	case result == nil:
		rr.wait(entry, patchUnderWay, entry.Title, doing)
	case result.Unsupported:
		rr.setStep(entry, api.RebootSkipped, result.Error)
	case result.Error != "":
		rr.fail(entry, "%s", result.Error)
	default:
		const maxSources = 64
		entry.Patch.Sources = display.Truncate(result.Sources, maxSources)
		entry.Patch.Updates = result.Updates
		entry.Patch.Skipped = display.Truncate(result.Skipped, maxPatchNote)
		return result
	}
	return nil
}

// followPatch advances a node through the rollout steps that install its package updates: downloading,
// draining, installing, rebooting and verifying.
func (rr *rebootRollout) followPatch(entry *api.RolloutNode, n *node) {
	if entry.Step == api.RebootDraining {
		rr.awaitPatchDelivery(entry, n)
	}
	rr.followUpdates(entry, n)
	if entry.Step == api.RebootRebooting && rr.hasReturned(entry, n) {
		rr.setStep(entry, api.RebootVerifying, "")
		rr.instruct(entry, api.OrderVerify)
	}
	if entry.Step == api.RebootVerifying && rr.isPatchVerified(entry, n) {
		rr.verifyNode(entry, n)
	}
}

// awaitPatchDelivery waits for a draining node to receive the instruction to install its updates.
func (rr *rebootRollout) awaitPatchDelivery(entry *api.RolloutNode, n *node) {
	if rr.commandOf(entry, n).Delivered {
		rr.setStep(entry, api.RebootInstalling, "")
		return
	}
	if !rr.endLostDrain(entry, n) {
		rr.wait(entry, drainingBeforePatch, entry.Title, entry.ID)
	}
}

// followUpdates advances a node's rollout step when its agent has downloaded or installed the updates. It
// also notices if the reboot after the installation is canceled.
func (rr *rebootRollout) followUpdates(entry *api.RolloutNode, n *node) {
	switch command := rr.commandOf(entry, n); {
	case entry.Step == api.RebootPreparing && command.Result == nil && !n.isReachable():
		rr.deferNode(entry, cmp.Or(rr.deferral(n), api.DeferredDisconnected))
	case entry.Step == api.RebootPreparing:
		if result := rr.awaitResult(entry, n, "downloading its updates"); result != nil && result.NeedsTurn {
			rr.setStep(entry, api.RebootPending, "")
		} else if result != nil {
			rr.setStep(entry, api.RebootUnchanged, "")
		}
	case entry.Step == api.RebootInstalling:
		result := rr.awaitResult(entry, n, "installing its updates")
		if result == nil {
			return
		}
		entry.Patch.Reboot = display.Truncate(result.Reboot, maxPatchNote)
		if rr.rollout.Patch.NoReboot {
			entry.Patch.DeclinedReboot = entry.Patch.Reboot
			entry.Patch.Reboot = ""
		}
		if entry.Patch.Reboot == "" {
			rr.setStep(entry, api.RebootVerifying, "")
			return
		}
		// Remember the boot ID and the count of completed reboots, to recognize later that the node rebooted.
		entry.BootID, entry.Reboots = n.input.Boot.ID, n.input.Boot.Completed
		rr.setStep(entry, api.RebootRebooting, "")
	case entry.Step == api.RebootRebooting:
		// The control plane queues the reboot command when it saves the plan that enters this step. If that
		// plan has been saved, and the command is neither queued nor completed, the reboot was canceled.
		hasNoCommand := !n.input.Boot.Queued && n.input.Boot.Completed == entry.Reboots
		if hasNoCommand && rr.isStored(entry.StepAt) {
			rr.setStep(entry, api.RebootSkipped, "its updates are installed, but its reboot was canceled")
		}
	}
}

// isPatchVerified reports whether a node has confirmed that its updates survived its reboot, if it
// had one. The control plane must also have removed the node's last instruction, because the node
// stays drained until then.
func (rr *rebootRollout) isPatchVerified(entry *api.RolloutNode, n *node) bool {
	if entry.Patch.Stage == api.OrderVerify && rr.awaitResult(entry, n, "confirming its updates") != nil {
		entry.Patch.Stage, rr.rolloutsChanged = "", true
		rr.reportDone(subject{node: entry.ID}, updatesConfirmed, entry.Title)
	}
	return entry.Step == api.RebootVerifying && entry.Patch.Stage == "" && n.input.Boot.Patch.ID == ""
}
