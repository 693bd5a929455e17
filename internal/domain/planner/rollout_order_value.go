package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// This file keeps a label or value that an order holds back from reaching a later group through a new placement. Such a
// placement can start with the earlier version or secret, but its node has no earlier label or value, so it waits.

// valueChanges describes the labels and values that are changing on the placements of a module, by input name.
type valueChanges struct {
	earlier map[[2]string]bool // each name, with each value that is being replaced
	// unassigned holds the first group with a change that has no rollout yet. trackInputs starts that rollout only at
	// the end of the pass, after new placements are created.
	unassigned map[string]int
	undone     map[[2]string]string // the ID of the rollback, for each name with a value that was rolled back
}

// valueWait returns why node n must wait for a new placement of a module until an earlier group has tried a label or
// value, or "".
func (p *plan) valueWait(mod *moduleState, n *node) string {
	order := mod.desired.Rollout.Order
	if len(order) == 0 || n.input.Held { // a node that is held already runs what the database has lost
		return ""
	}
	changes, group := p.valueChangesOf(mod), n.input.groupIn(parseOrder(order))
	for _, name := range p.inputsOf(p.versions[versionKey{mod.name, mod.startVersion.Version}]).pinned {
		if !module.IsNodeVariable(name) {
			continue
		}
		value, subject := [2]string{name, n.variable(name)}, "its "+api.DescribeInputs([]string{name})
		if id := changes.undone[value]; id != "" && group > 0 {
			return subject + " was rolled back on other nodes; correct it, or try it again with muster rollout resume " + id
		}
		if changes.earlier[value] {
			continue
		}
		prefix := subject + " is being rolled out: "
		for _, mr := range mod.rollouts() {
			if mr.isEarly(n) && slices.Contains(mr.rollout.Inputs, name) {
				return prefix + p.groupWait(mr, n)
			}
		}
		if first, found := changes.unassigned[name]; found && first < group {
			return prefix + order[first] + " goes first"
		}
	}
	return ""
}

// valueChangesOf returns the changing labels and values of a module, computing them on first use.
func (p *plan) valueChangesOf(mod *moduleState) *valueChanges {
	if mod.valueChanges != nil {
		return mod.valueChanges
	}
	changes := &valueChanges{earlier: map[[2]string]bool{}, unassigned: map[string]int{}, undone: map[[2]string]string{}}
	order := parseOrder(mod.desired.Rollout.Order)
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if !pl.InDeclaration() || n.mustKeepPlacements() || p.versionOf(pl) == nil {
			continue
		}
		for _, name := range p.inputsInUse(pl).pinned {
			current, found := pl.Input(name)
			if !found || !module.IsNodeVariable(name) {
				continue
			}
			desired, isAssigned := n.variable(name), false
			for _, c := range pl.Changes {
				mr := mod.findRollout(c.Rollout)
				if c.Name != name || c.To != desired || mr == nil {
					continue
				}
				isAssigned = true
				if c.Undone {
					changes.undone[[2]string{name, c.To}] = c.Rollout
				}
				if mr.isRollingOut() {
					changes.earlier[[2]string{name, c.From}] = true
				}
			}
			if isAssigned || current == desired || p.keepsDeletedLabel(n, pl, name) {
				continue
			}
			group := n.input.groupIn(order)
			if first, found := changes.unassigned[name]; !found || group < first {
				changes.unassigned[name] = group
			}
		}
	}
	mod.valueChanges = changes
	return changes
}
