package planner

import "muster.internal/api"

// Removing a module stops its placements without a drain or a migration. That must not complete a
// graceful removal that was waiting for their data, because an approved erasure may follow. A
// removal that begins later is a decision about data that the operator has already abandoned.

// wouldStrand reports whether a removal is waiting for the data of pl to move. Other data cannot
// move, and removing its module is the way to give it up.
func (p *plan) wouldStrand(n *node, pl *api.BlueprintPlacement) bool {
	return n.in != nil && n.isRemovingDataOf(pl) && (p.needsDrain(pl) || p.hasLocalGuest(pl))
}

// isRemovingDataOf reports whether a graceful removal of the node or of a disk takes away the data of pl.
func (n *node) isRemovingDataOf(pl *api.BlueprintPlacement) bool {
	d := n.disk(pl.Disk)
	if n.isGone() || d != nil && d.Policy == api.DiskPolicyExpunged {
		return false
	}
	return n.in.Policy == api.PolicyGracefulRemove || d != nil && d.Policy == api.DiskPolicyGracefulRemove
}

// releaseStranded stops protecting data whose removal was canceled or became an expunge.
func (p *plan) releaseStranded(n *node) {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.Stranded && n.in != nil && !(pl.Retained && n.isRemovingDataOf(pl)) {
			n.editPlacement(at).Stranded = false
			p.reportDone(n.subjectOf(pl), "the data that %s left on %s no longer holds up a removal", pl.Name, n.title())
		}
	}
}

// strandedBlocker returns which stranded data blocks the removal of a disk, or "". An empty disk
// means the whole node. It reports a refusal, because only an operator can end the wait.
func (p *plan) strandedBlocker(n *node, disk string) string {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; pl.Stranded && (disk == "" || pl.Disk == disk) {
			reason := "module " + pl.Module + " was removed before the data of " + pl.Name + " had moved"
			p.reportRefusal(subject{node: n.now.ID, disk: disk}, "a removal on %s cannot finish: %s; restore the module with muster module set-desired, "+
				"or give up the data: cancel the removal and start it again", n.title(), reason)
			return reason
		}
	}
	return ""
}
