package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// This file predicts whether a previewed operation will finish or will be left waiting. That follows
// from the blueprint at the end of the simulation. The lines of the plan report only supply the
// reasons.

// unfinished holds the nodes, disks and modules for which a previewed operation has not finished by
// the end of the simulation.
type unfinished struct{ nodes, disks, modules map[string]bool }

// addOutlook takes the report of the simulation's last plan, and copies its lines that concern the
// change to the preview p. A line that says why the operation cannot finish goes to p.Blocked, and any
// other to p.Afterwards or p.Notes.
func (c *change) addOutlook(p *api.ImpactPreview, last *api.PlanReport) {
	affected := map[string]bool{}
	for _, i := range p.Modules {
		affected[i.Module] = true
	}
	open := c.findUnfinished(p.Modules)
	isDrain := c.Event == lifecycle.Quiesce || c.Event == WhatIfReboot
	for _, line := range slices.Concat(last.Refused, last.Waits) {
		isNamed := c.nodes[line.Node] || c.disks[line.Disk] || c.modules[line.Module]
		pl, existed := c.existing[line.Placement]
		isBystander := existed && !c.concerns(pl.node, pl.BlueprintPlacement)
		switch text := cmp.Or(line.Forecast, line.Text); {
		case c.awaitsTurn(line.Node):
			// Skip the line. The simulation never completes the first node's reboot, so a node that
			// reboots later would seem to wait forever.
		case open.nodes[line.Node], open.disks[line.Disk], open.modules[line.Module] && !isBystander:
			p.Blocked = append(p.Blocked, text)
		case isDrain:
			// Skip the line. Such a wait ends when the drained node returns to service, and the preview
			// already shows what is unavailable until then.
		case (isNamed || affected[line.Module]) && !c.waitsAnyway(line):
			p.Afterwards = append(p.Afterwards, line.Text)
		}
	}
	for _, line := range last.Notes {
		if line.Forecast != "" && c.nodes[line.Node] && !c.awaitsTurn(line.Node) {
			p.Notes = append(p.Notes, line.Forecast)
		}
	}
}

// addOrders says in p in which order the change reaches the nodes of each module that it updates. It also warns of
// empty groups, even if they were empty before the change.
func (c *change) addOrders(p *api.ImpactPreview) {
	var after *outcome
	for i := range p.Modules {
		impact := &p.Modules[i]
		m, e := module.Find(c.after.Modules, impact.Module), impact.Effect
		if m == nil || e == nil || !c.modules[m.Name] {
			continue
		}
		if len(m.Rollout.Order) == 0 || len(e.Restarts)+len(e.Changes)+len(e.Moves)+len(e.Waits) == 0 {
			continue
		}
		if after == nil {
			after = findOutcome(c.after)
		}
		impact.EmptyGroups = after.emptyGroups(m, after.modules[m.Name].staying)
		p.Notes = append(p.Notes, "order of "+m.Name+": "+strings.Join(m.Rollout.Order, ", then ")+", then the rest")
	}
}

// awaitsTurn reports whether the change is a reboot of several nodes, and the given node is one of them
// but not the first to reboot.
func (c *change) awaitsTurn(nodeID string) bool {
	return c.Event == WhatIfReboot && c.nodes[nodeID] && nodeID != c.Nodes[0]
}

// findUnfinished returns the nodes, disks and modules that the operation still waits for at the end
// of the simulation. An expunge, a cordon and a new label, name or secret never wait: they are
// complete once they are stored.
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
	// If a node or disk is unfinished, or the change targets placements, count each affected module
	// that has waits as unfinished too.
	if len(open.nodes)+len(open.disks)+len(c.placements) > 0 {
		for _, i := range impacts {
			if i.Effect != nil && len(i.Effect.Waits) > 0 {
				open.modules[i.Module] = true
			}
		}
	}
	// A placement should have ended if the change gives up its data or removes its module.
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

// awaitsAgent reports whether the change stops or removes pl, a placement of the final blueprint,
// and its agent has not confirmed that.
func (c *change) awaitsAgent(pl *api.BlueprintPlacement) bool {
	if pl.StopConfirmed() {
		return false
	}
	if c.Request == api.RequestStop && c.placements[pl.ID] {
		return pl.AsOf > 0 // otherwise it has never run
	}
	return pl.State == api.PlacementRemoved && slices.Contains(c.RemoveModules, pl.Module)
}

// hasFinishedWith reports whether n, a target of the change, has reached the state that the change
// asks for.
func (c *change) hasFinishedWith(n *api.BlueprintNode) bool {
	switch c.Event {
	case lifecycle.Quiesce, WhatIfReboot:
		return n.State == api.NodeQuiesced || c.awaitsTurn(n.ID)
	case lifecycle.GracefulRemove:
		return n.State == api.NodeDecommissioned
	}
	return true
}

// isRolledOut reports whether the rollout of a module's desired version has completed by the end of
// the simulation.
func (c *change) isRolledOut(name string) bool {
	desired := module.Find(c.after.Modules, name)
	return slices.ContainsFunc(c.final.Rollouts, func(r api.Rollout) bool {
		return r.Module == name && r.To.Version == desired.Version && r.State == api.RolloutCompleted
	})
}

// findFirstTurn moves the node that a reboot rollout would take first to the front of c.Nodes. The
// rollout takes drained nodes last, and skips nodes that it cannot reach or that the disruption
// budget does not allow to become unavailable.
func (c *change) findFirstTurn() {
	if len(c.Nodes) < 2 {
		return
	}
	c.Nodes = slices.Clone(c.Nodes)
	slices.SortStableFunc(c.Nodes, func(a, b string) int { return cmp.Compare(c.Groups[a], c.Groups[b]) })
	firstGroup := c.Groups[c.Nodes[0]]
	in := c.before
	rr := &rebootRollout{plan: loadPlan(&in, newInvalidDeclarations()), rollout: new(api.Rollout)}
	for _, drained := range []bool{false, true} {
		for i, id := range c.Nodes {
			n := rr.findNode(id)
			if n == nil || c.Groups[id] > firstGroup || drained != (n.input.Policy == api.PolicyQuiesce) {
				continue
			}
			if rr.deferral(n) == "" && rr.fleetBudgetBlocker(n) == "" {
				c.Nodes = slices.Concat(c.Nodes[i:i+1], c.Nodes[:i], c.Nodes[i+1:])
				return
			}
		}
	}
}

func isHeldBack(i api.Impact) bool { return i.Effect != nil && i.Effect.HeldBack }
