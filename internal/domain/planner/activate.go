package planner

import (
	"cmp"

	"muster.internal/api"
	"muster.internal/api/module"
)

// This file decides when a node enters service, and what waits for that.

// activateNodes puts a new node in service once all its base modules are up. It also returns a drained
// node to service when the drain is ended, or when its placements must run to hand over their data.
func (p *plan) activateNodes() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.input == nil || n.hasLeftFleet() {
			continue
		}
		resumes := n.planned.State == api.NodeQuiesced &&
			(n.input.Policy == api.PolicyInService || n.input.Policy == api.PolicyNoProvision)
		switch {
		case resumes && n.input.FirstBootWait != "":
			p.reportWait(subject{node: n.planned.ID}, serviceEntryWaits, n.title(), n.input.FirstBootWait)
		case resumes:
			n.planned.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.planned.ID}, nodeBackInService, n.title())
		case n.planned.State == api.NodeQuiesced && p.runsToEvacuate(n):
			n.planned.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.planned.ID}, undrainedForHandover, n.title())
		case n.planned.State == api.NodeInitializing:
			if reason := p.initializationWait(n); reason != "" {
				p.reportWait(subject{node: n.planned.ID}, serviceEntryWaits, n.title(), reason)
				continue
			}
			n.planned.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.planned.ID}, nodeEnteredService, n.title())
		}
	}
}

// initializationWait returns what a new node waits for before it can enter service, or "" if it is ready
// or is not new.
func (p *plan) initializationWait(n *node) string {
	switch {
	case n.planned.State != api.NodeInitializing:
		return ""
	case n.isUnapproved():
		return "its registration is " + string(n.input.Registration)
	case n.input.Seen == nil:
		return "its agent has not reported yet"
	case n.input.FirstBootWait != "":
		return n.input.FirstBootWait
	case n.input.Illumos:
		return ""
	case p.quorumWait(n, false) != "":
		return n.input.QuorumWait
	}
	for _, mod := range p.order {
		if mod.desired == nil || !mod.desired.Base {
			continue
		}
		if p.unmetRequirement(n, mod.desired) != nil && !n.fallback.modules[mod.name] {
			// The module does not seem to apply to the node. But that may be only because the agent has not
			// described its operating system yet, which it does after its first report. Until then, all of
			// the module's Needs look unmet.
			lacksProfile := n.input.Seen.Profile.Arch == "" && n.input.InitrdOnlyImage == ""
			if lacksProfile && len(mod.desired.Needs) > 0 && n.input.matches(mod.desired.Place.Where) {
				return "it may need " + mod.name + ", and its agent has not reported its operating system yet"
			}
			continue
		}
		isUp := func(pl *api.BlueprintPlacement) bool { return pl.Module == mod.name && pl.State == api.PlacementPlaced }
		if !n.anyPlacement(isUp) {
			if image := n.input.InitrdOnlyImage; image != "" {
				return "it needs " + mod.name + ", and its image " + image + " cannot apply declarations"
			}
			return mod.name + " is not up yet"
		}
	}
	return ""
}

// awaitNewNode reports whether the module's rollout waits for node n, which is still initializing and gets
// the module afterwards. If so, it counts the missing placement, and reports the wait.
func (p *plan) awaitNewNode(mod *moduleState, n *node) bool {
	isOpen := mod.isRollingOut() || mod.isCatchingUp()
	if !isOpen || n.input.State != api.NodeInitializing {
		return false
	}
	if reason := n.unmanagedReason(); reason != nil && reason != awaitsFirstBoot {
		return false
	}
	m := mod.desired
	if n.input.isDrainedOrRemoved() || n.ineligibleReason(m) == nil {
		return false
	}
	// A rollout does not wait for a cordon or a pause of a node in service either.
	if n.input.Paused || n.input.Policy == api.PolicyNoProvision && !ignoresCordon(m) {
		return false
	}
	// Until the agent has described its operating system, only the labels can rule the node out.
	matches := n.input.matches(m.Place.Where)
	if s := n.seen(); s != nil && s.Profile.Arch != "" {
		matches = p.unmetRequirement(n, m) == nil
	}
	if !matches {
		return false
	}
	mod.countUnplaced(n)
	reason := "its node is initializing: " + cmp.Or(p.initializationWait(n), "it is about to enter service")
	p.reportWait(subject{node: n.planned.ID, module: mod.name}, pendingOnNode, mod.name, n.title(), reason)
	return true
}

// ignoresCordon reports whether a cordoned node still gets new placements of m.
func ignoresCordon(m *module.Module) bool {
	kind := kindOf(m)
	return kind == api.PlacementBase || kind == api.PlacementPerDisk || m.RunsWhileDrained()
}
