package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// A pinned module without moves starts after a boot without asking the control plane; see
// module.Module.StartsUnasked. Its replacement still waits for fencing, but a fenced machine that boots
// while it is cut off starts a second copy.

// declareUnasked gives a new declaration to each node whose declaration does not say yet that a pinned
// placement starts without asking. That restarts nothing.
func (p *plan) declareUnasked() {
	for _, mod := range p.order {
		if !mod.desired.StartsUnasked() {
			continue
		}
		for _, r := range mod.placements {
			n, pl := p.resolve(r)
			isMissing := pl.Declared() && !pl.Unasked && p.versionOf(pl).StartsUnasked()
			if !isMissing || n.mustKeepPlacements() || n.awaitsRecovery() {
				continue
			}
			if n.newGeneration == 0 {
				p.reportDone(n.subjectOf(pl), startsUnasked, pl.Name, n.title())
			}
			n.editPlacement(r.at).Unasked = true
			n.bumpGeneration()
		}
	}
}

// secondCopyNotes returns a note for each module that starts without asking, and whose node the change
// expunges or no longer pins.
func (c *change) secondCopyNotes() (notes []string) {
	for i := range c.before.Modules {
		old := &c.before.Modules[i]
		if !old.StartsUnasked() {
			continue
		}
		nodeID, next := old.Place.Pinned[0], module.Find(c.after.Modules, old.Name)
		isExpunged := c.Event == lifecycle.Expunge && c.nodes[nodeID]
		isRepinned := next != nil && !slices.Contains(next.Place.Pinned, nodeID)
		if isExpunged || isRepinned {
			name := cmp.Or(c.nodeNames()[nodeID], "node "+api.ShortID(nodeID))
			notes = append(notes, name+" would start its copy of "+old.Name+" if it booted while cut off, "+
				"before it has learned of this change; a pinned module waits for the control plane only with moves: restart")
		}
	}
	return notes
}
