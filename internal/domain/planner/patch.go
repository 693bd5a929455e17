package planner

import (
	"cmp"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// This file adds package updates to reboot rollouts. Every node first selects and downloads its
// updates, which needs no disruption budget. In its turn, the node is drained, installs the updates,
// applies its declaration, and reboots. The planner only records each node's next instruction in its
// NodePatch; the control plane sends it.

// maxPreparing limits how many nodes of a rollout download at once.
const maxPreparing = 200

// maxPatchNote limits the length of each text from a node's result that is stored in the blueprint.
const maxPatchNote = 300

// A PatchCommand is the state of a node's patch instruction. It is zero if there is none.
type PatchCommand struct {
	ID        string
	Delivered bool
	Result    *api.PatchResult // without its versions; nil until the agent answers
}

// instruct gives a node its next instruction.
func (b *reboot) instruct(entry *api.RolloutNode, stage api.PatchStage) {
	entry.Patch.Stage = stage
	entry.Patch.Instructions++
}

// commandOf returns the state of a node's current patch instruction. It is zero if the node has no
// instruction, or the control plane has not queued it yet.
func (b *reboot) commandOf(entry *api.RolloutNode, n *node) PatchCommand {
	if entry.Patch.Stage == "" || n.in.Boot.Patch.ID != b.r.Instruction(*entry).ID {
		return PatchCommand{}
	}
	return n.in.Boot.Patch
}

// keepsInstruction reports whether a node keeps its patch instruction when it moves from one step to
// another. A failed installation may be half done, so its instruction stays until the next attempt,
// and keeps the node drained.
func keepsInstruction(from, to api.RebootStep) bool {
	installationFails := from == api.RebootInstalling && to == api.RebootFailed
	isRetried := from == api.RebootFailed && to == api.RebootPending
	return to == api.RebootInstalling || installationFails || isRetried
}

// prepareNodes tells the reachable nodes of a patch rollout to select and download their updates. It
// reports whether any node is still doing that.
func (b *reboot) prepareNodes() (unfinished bool) {
	preparing := b.count(func(s api.RebootStep) bool { return s == api.RebootPreparing })
	if !b.r.State.Running() || b.r.Patch == nil {
		return preparing > 0
	}
	for i := range b.r.Nodes {
		entry := &b.r.Nodes[i]
		if entry.Step != api.RebootPending {
			continue
		}
		n := b.findNode(entry.ID)
		if alreadyRunsImage(entry, &n.in.Boot) && !n.in.Boot.changesImage() {
			// The image has nothing new for this node, but its package mirror may. So patch it instead.
			entry.Image = api.ImageRef{}
			b.rolloutsChanged = true
		}
		switch {
		case !b.r.Patches(*entry), b.deferral(n) != "":
		case n.in.Illumos:
			b.setStep(entry, api.RebootSkipped, "it has neither apt nor dnf")
		case n.in.Boot.changesImage():
			b.setStep(entry, api.RebootSkipped, "its next boot replaces its root with that of image "+
				n.in.Boot.Assigned.Name+", which would undo the updates; reboot it first")
		case b.turnOf(entry).unprepared && preparing < maxPreparing:
			b.setStep(entry, api.RebootPreparing, "")
			b.instruct(entry, api.PatchPrepare)
			preparing++
		}
	}
	return preparing > 0
}

// alreadyRunsImage reports whether the rollout has an image for a node, and the node was running
// that image before its turn began.
func alreadyRunsImage(entry *api.RolloutNode, boot *Boot) bool {
	return entry.Image.Digest != "" && entry.Image.Digest == boot.Running.Digest && entry.Previous.Digest == ""
}

// awaitResult returns the result of a node's patch instruction if that has succeeded, and otherwise
// nil. It fails the node if the instruction has failed or is overdue. doing describes the
// instruction, as in "installing its updates".
func (b *reboot) awaitResult(entry *api.RolloutNode, n *node, doing string) *api.PatchResult {
	switch result := b.commandOf(entry, n).Result; {
	case result == nil && b.isOverdue(entry):
		b.fail(entry, "it reported no result within %v, and may still be %s; see muster machine logs %s", b.r.Deadline(), doing, entry.ID)
	case result == nil:
		b.wait(entry, "is %s", doing)
	case result.Unsupported:
		b.setStep(entry, api.RebootSkipped, result.Error)
	case result.Error != "":
		b.fail(entry, "%s", result.Error)
	default:
		const maxSources = 64
		entry.Patch.Sources = display.Truncate(result.Sources, maxSources)
		entry.Patch.Updates = result.Updates
		entry.Patch.Skipped = display.Truncate(result.Skipped, maxPatchNote)
		return result
	}
	return nil
}

// followPatch moves a node through the steps of a turn that installs its updates.
func (b *reboot) followPatch(entry *api.RolloutNode, n *node) {
	if entry.Step == api.RebootDraining {
		b.awaitPatchDelivery(entry, n)
	}
	b.followUpdates(entry, n)
	if entry.Step == api.RebootRebooting && b.hasReturned(entry, n) {
		b.setStep(entry, api.RebootVerifying, "")
		b.instruct(entry, api.PatchVerify)
	}
	if entry.Step == api.RebootVerifying && b.isPatchVerified(entry, n) {
		b.verifyNode(entry, n)
	}
}

// awaitPatchDelivery waits for a draining node to receive the instruction to install its updates.
func (b *reboot) awaitPatchDelivery(entry *api.RolloutNode, n *node) {
	if b.commandOf(entry, n).Delivered {
		b.setStep(entry, api.RebootInstalling, "")
		return
	}
	if !b.endLostDrain(entry, n) {
		b.wait(entry, "is draining before its updates; see muster machine explain %s", entry.ID)
	}
}

// followUpdates follows the download and the installation of a node's updates, until its reboot is delivered.
func (b *reboot) followUpdates(entry *api.RolloutNode, n *node) {
	switch command := b.commandOf(entry, n); {
	case entry.Step == api.RebootPreparing && command.Result == nil && !n.isReachable():
		b.deferNode(entry, cmp.Or(b.deferral(n), api.DeferredDisconnected))
	case entry.Step == api.RebootPreparing:
		if result := b.awaitResult(entry, n, "downloading its updates"); result != nil && result.NeedsTurn {
			b.setStep(entry, api.RebootPending, "")
		} else if result != nil {
			b.setStep(entry, api.RebootUnchanged, "")
		}
	case entry.Step == api.RebootInstalling:
		result := b.awaitResult(entry, n, "installing its updates")
		if result == nil {
			return
		}
		entry.Patch.Reboot = display.Truncate(result.Reboot, maxPatchNote)
		if b.r.Patch.NoReboot {
			entry.Patch.DeclinedReboot = entry.Patch.Reboot
			entry.Patch.Reboot = ""
		}
		if entry.Patch.Reboot == "" {
			b.setStep(entry, api.RebootVerifying, "")
			return
		}
		entry.BootID, entry.Reboots = n.in.Boot.ID, n.in.Boot.Completed
		b.setStep(entry, api.RebootRebooting, "")
	case entry.Step == api.RebootRebooting:
		// The reboot command is queued when this step is stored. If it has then gone without completing, it
		// was canceled.
		hasNoCommand := !n.in.Boot.Queued && n.in.Boot.Completed == entry.Reboots
		if hasNoCommand && b.isStored(entry.StepAt) {
			b.setStep(entry, api.RebootSkipped, "its updates are installed, but its reboot was canceled")
		}
	}
}

// isPatchVerified reports whether a node has confirmed that its updates survived its reboot, if it
// had one. The control plane must also have removed the node's last instruction, because the node
// stays drained until then.
func (b *reboot) isPatchVerified(entry *api.RolloutNode, n *node) bool {
	if entry.Patch.Stage == api.PatchVerify && b.awaitResult(entry, n, "confirming its updates") != nil {
		entry.Patch.Stage, b.rolloutsChanged = "", true
		b.reportDone(subject{node: entry.ID}, "node %s has confirmed its updates", entry.Title)
	}
	return entry.Step == api.RebootVerifying && entry.Patch.Stage == "" && n.in.Boot.Patch.ID == ""
}
