package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// This file decides whether the operation that a preview is about will finish or wait. That follows from
// the blueprint at the end of the simulation. The planner's lines only supply the reasons.

// unfinished holds the targets with which an operation has not finished in the end.
type unfinished struct{ nodes, disks, modules map[string]bool }

// addOutlook sorts the lines of the last plan that concern the change into p.
func (c *change) addOutlook(p *api.ImpactPreview, last *api.PlanReport) {
	affected := map[string]bool{}
	for _, i := range p.Modules {
		affected[i.Module] = true
	}
	open, drains := c.findUnfinished(p.Modules), c.Event == lifecycle.Quiesce || c.Event == WhatIfReboot
	for _, l := range slices.Concat(last.Refused, last.Waits) {
		isNamed := c.nodes[l.Node] || c.disks[l.Disk] || c.modules[l.Module]
		pl, existed := c.existing[l.Placement]
		isBystander := existed && !c.concerns(pl.node, pl.BlueprintPlacement)
		switch text := cmp.Or(l.Forecast, l.Text); {
		case c.awaitsTurn(l.Node): // the simulated turn never ends, so it would seem to wait forever
		case open.nodes[l.Node], open.disks[l.Disk], open.modules[l.Module] && !isBystander:
			p.Blocked = append(p.Blocked, text)
		case drains: // the rest ends with the drain, and the impact shows what is unavailable meanwhile
		case isNamed, affected[l.Module]:
			p.Afterwards = append(p.Afterwards, l.Text)
		}
	}
	for _, l := range last.Notes {
		if l.Forecast != "" && c.nodes[l.Node] && !c.awaitsTurn(l.Node) {
			p.Notes = append(p.Notes, l.Forecast)
		}
	}
}

// awaitsTurn reports whether a node is part of a reboot, and does not go first.
func (c *change) awaitsTurn(nodeID string) bool {
	return c.Event == WhatIfReboot && c.nodes[nodeID] && nodeID != c.Nodes[0]
}

// findUnfinished returns what the operation still waits for in the end. An expunge, a cordon and a new
// label, name or secret never wait: they are complete once they are stored.
func (c *change) findUnfinished(impacts []api.Impact) unfinished {
	open := unfinished{map[string]bool{}, map[string]bool{}, map[string]bool{}}
	for i := range c.final.Nodes {
		n := &c.final.Nodes[i]
		if c.nodes[n.ID] && !c.hasFinishedWith(n) {
			open.nodes[n.ID] = true
		}
		for _, d := range n.Disks {
			if c.Event == lifecycle.GracefulRemove && c.disks[d.ID] && !d.Ready {
				open.disks[d.ID] = true
			}
		}
		for at := range n.Placements {
			if pl := &n.Placements[at]; c.awaitsAgent(pl) {
				open.modules[pl.Module] = true
			}
		}
	}
	if len(open.nodes)+len(open.disks)+len(c.placements) > 0 {
		for _, i := range impacts {
			if i.Effect != nil && len(i.Effect.Waits) > 0 {
				open.modules[i.Module] = true
			}
		}
	}
	for id, pl := range c.outcome {
		if id == c.Release || slices.Contains(c.RemoveModules, pl.Module) {
			open.modules[pl.Module] = true
		}
	}
	for _, m := range c.AddModules {
		if !c.isRolledOut(m.Name) {
			open.modules[m.Name] = true
		}
	}
	return open
}

// awaitsAgent reports whether the change stops or removes pl, and its agent has not confirmed that in the end.
func (c *change) awaitsAgent(pl *api.BlueprintPlacement) bool {
	if pl.StopConfirmed() {
		return false
	}
	if c.Request == api.RequestStop && c.placements[pl.ID] {
		return pl.AsOf > 0 // otherwise it has never run
	}
	return pl.State == api.PlacementRemoved && slices.Contains(c.RemoveModules, pl.Module)
}

// hasFinishedWith reports whether a node that the change names has reached the state that it asks for.
func (c *change) hasFinishedWith(n *api.BlueprintNode) bool {
	switch c.Event {
	case lifecycle.Quiesce, WhatIfReboot:
		return n.State == api.NodeQuiesced || c.awaitsTurn(n.ID)
	case lifecycle.GracefulRemove:
		return n.State == api.NodeDecommissioned
	}
	return true
}

// isRolledOut reports whether the rollout of a module's desired version has completed in the end.
func (c *change) isRolledOut(name string) bool {
	desired := module.Find(c.after.Modules, name)
	return slices.ContainsFunc(c.final.Rollouts, func(r api.Rollout) bool {
		return r.Module == name && r.To.Version == desired.Version && r.State == api.RolloutCompleted
	})
}

// findFirstTurn moves the node that a reboot rollout would take first to the front of c.Nodes. The rollout
// puts drained nodes last, and passes over those that it cannot reach or that the budget cannot spare.
func (c *change) findFirstTurn() {
	if len(c.Nodes) < 2 {
		return
	}
	in := c.before
	b := &reboot{plan: loadPlan(&in, newInvalidDeclarations()), r: new(api.Rollout)}
	for _, drained := range []bool{false, true} {
		for i, id := range c.Nodes {
			n := b.findNode(id)
			if n == nil || drained != (n.in.Policy == api.PolicyQuiesce) {
				continue
			}
			if b.deferral(n) == "" && b.fleetBudgetBlocker(n) == "" {
				c.Nodes = slices.Concat(c.Nodes[i:i+1], c.Nodes[:i], c.Nodes[i+1:])
				return
			}
		}
	}
}

func isHeldBack(i api.Impact) bool { return i.Effect != nil && i.Effect.HeldBack }
