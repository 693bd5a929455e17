package planner

import (
	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// This file adds package updates to reboot rollouts. Every node selects and downloads its updates while it
// prepares. When the rollout reaches a node (the node's turn), the node is drained, installs the updates,
// applies its declaration, and reboots.

// maxPatchNote limits the length of each text that is copied from an agent's patch result into the
// blueprint.
const maxPatchNote = 300

// recordUpdates copies what a successful order has found out about a node's updates into its entry.
func recordUpdates(entry *api.RolloutNode, result *api.OrderResult) {
	const maxSources = 64
	entry.Patch.Sources = display.Truncate(result.Sources, maxSources)
	entry.Patch.Updates = result.Updates
	entry.Patch.Skipped = display.Truncate(result.Skipped, maxPatchNote)
}

// followInstallation advances a node to its reboot or its verification once it has installed its updates.
func (rr *rebootRollout) followInstallation(entry *api.RolloutNode, n *node) {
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
	rr.giveOrder(entry, api.OrderReboot)
}

// isPatchVerified reports whether a node has confirmed that its updates survived its reboot, if it
// had one. The control plane must also have removed the node's last order, because the node
// stays drained until then.
func (rr *rebootRollout) isPatchVerified(entry *api.RolloutNode, n *node) bool {
	if entry.Order.Stage == api.OrderVerify && rr.awaitResult(entry, n, "confirming its updates") != nil {
		entry.Order.Stage, entry.Reason, rr.rolloutsChanged = "", "", true
		rr.reportDone(subject{node: entry.ID}, updatesConfirmed, entry.Title)
	}
	return entry.Step == api.RebootVerifying && entry.Order.Stage == "" && n.input.Boot.Order.ID == ""
}
