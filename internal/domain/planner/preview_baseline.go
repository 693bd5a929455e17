package planner

import (
	"cmp"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// Rollouts that are already under way advance in the simulation of a change too. This file simulates the fleet without
// the change, so that the preview blames the change only for what differs.

// A baseline is where the fleet would end up without the change.
type baseline struct {
	final   *api.Blueprint
	outcome map[string]placed // the placements of final that have not ended, by ID
	waits   []api.PlanLine    // the waits and refusals that remain
}

// withoutChange returns the baseline, which it simulates on first use.
func (c *change) withoutChange() *baseline {
	if c.baseline != nil {
		return c.baseline
	}
	in, b := c.before, new(baseline)
	in.assumeFreshReports()
	d := simulate(in, func(step *api.Blueprint) { b.final = step })
	last := cmp.Or(d.Final, new(api.PlanReport))
	b.outcome, b.waits = livePlacementsByID(b.final), slices.Concat(last.Refused, last.Waits)
	c.baseline = b
	return b
}

// namesPlacement reports whether the change is aimed at pl or its module, and not merely at its node or disk.
func (c *change) namesPlacement(pl *api.BlueprintPlacement) bool {
	return c.modules[pl.Module] || c.placements[pl.ID]
}

// happensAnyway reports whether pl would meet the given fate without the change too.
func (c *change) happensAnyway(pl *api.BlueprintPlacement, f fate) bool {
	isUpdate := f == fateRestarts || f == fateChanges
	if c.namesPlacement(pl) || f == fateStays {
		return false
	}
	if !isUpdate && !c.editsOnly() {
		return false // an event such as a drain is the cause of what stops or leaves
	}
	with, remains := c.outcome[pl.ID]
	without, remainsAnyway := c.withoutChange().outcome[pl.ID]
	if !remains || !remainsAnyway {
		return remains == remainsAnyway
	}
	if isUpdate && without.Since == pl.Since {
		return false
	}
	if c.editsOnly() && c.restartedByChange(with.node)[pl.ID] {
		return false
	}
	hasSameInputs := maps.Equal(with.Inputs, without.Inputs) && maps.Equal(with.Secrets, without.Secrets)
	hasSameState := with.State == without.State && with.RunState == without.RunState && with.Transient == without.Transient
	return with.Version == without.Version && hasSameInputs && hasSameState
}

// startsAnyway reports whether the module of the new placement pl would start in the same place without the change.
func (c *change) startsAnyway(pl placed) bool {
	if !c.editsOnly() || c.namesPlacement(pl.BlueprintPlacement) {
		return false
	}
	n := blueprint.FindNode(c.withoutChange().final, pl.node)
	return n != nil && slices.ContainsFunc(n.Placements, func(other api.BlueprintPlacement) bool {
		_, existed := c.existing[other.ID]
		return !existed && !other.HasEnded() && other.Module == pl.Module && other.Disk == pl.Disk
	})
}

// waitsAnyway reports whether a line of the simulation's last report is about a module that the change does not name,
// and would be there without the change too.
func (c *change) waitsAnyway(line api.PlanLine) bool {
	isOtherModule := line.Module != "" && !c.modules[line.Module]
	return c.editsOnly() && isOtherModule && slices.Contains(c.withoutChange().waits, line)
}
