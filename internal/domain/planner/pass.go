package planner

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// This file is the order of planning. A plan consists of passes, and a pass runs six phases in turn.
// Two rules explain most of the order within a pass: a step runs after those whose results it reads,
// and of two steps that compete for capacity or for the disruption budget, the more urgent runs first.

// maxPasses bounds the passes of one plan. Nearly every plan needs one that changes the blueprint, and
// one more that finds nothing left to change.
const maxPasses = 8

// Plan returns the next blueprint, or the current one (in.Parent) if nothing needs to change.
func Plan(in Input) (api.Blueprint, api.PlanReport) { return new(Planner).Plan(in) }

// Plan returns the next blueprint and its report.
func (k *Planner) Plan(in Input) (api.Blueprint, api.PlanReport) {
	return k.planUntilStable(in, maxPasses)
}

// planUntilStable repeats the pass on its own result until that changes nothing, because a late step can
// allow an early one: it frees a part of the budget, or removes the last user of a dependency.
//
// A repetition has the same time and the same reports from the nodes, so it is the plan that would follow
// at once if the result were stored. It finds the budget that earlier passes have spent in the blueprint, no
// deadline comes nearer, and no node has acknowledged a new generation. A state that must be stored
// before it is replaced waits for a later time: see isStored.
//
// Each pass leaves a valid blueprint. At the limit the last one is the result, and the next plan continues from it.
func (k *Planner) planUntilStable(in Input, limit int) (api.Blueprint, api.PlanReport) {
	b, report := k.firstPass(in)
	if report.Blueprint == "" {
		return b, report
	}
	for pass := 2; pass <= limit; pass++ {
		again := in
		again.Parent = new(b)
		again.ID = fmt.Sprintf("%s/%d", in.ID, pass) // the IDs of new rollouts and guests derive from it
		next, later := passUntilValid(&again, newInvalidDeclarations())
		if later.Blueprint == "" {
			return b, report
		}
		// The control plane compares the result with in.Parent alone. If that no longer shows why data may
		// go, it would refuse every plan, so the step between must be stored first.
		if len(blueprint.DataGivenUp(in.Parent, &next)) > 0 {
			return b, report
		}
		next.ID, next.Parent = b.ID, b.Parent
		b, report = next, mergeReports(report, later)
	}
	note := subject{}.planLine("the plan ends at its limit of passes (%d), and the next one continues from it", []any{limit})
	report.Notes = append(report.Notes, note)
	return b, report
}

// isStored reports whether a state that began at t is from an earlier plan, so that the control plane has
// stored it and acted on it. All passes of a plan have the same time.
func (p *plan) isStored(t time.Time) bool { return p.hasPassed(t.Add(time.Microsecond)) }

// mergeReports returns the report of two passes that both changed the blueprint. Their changes add up.
// Every pass finds all waits and refusals anew, so only the later ones still hold. A note may be about an
// event, so it stays unless the later pass has one on the same subject.
func mergeReports(earlier, later api.PlanReport) api.PlanReport {
	later.Parent, later.Blueprint = earlier.Parent, earlier.Blueprint
	later.Done = mergeLines(earlier.Done, later.Done, func(l api.PlanLine) string { return l.Placement + l.Text })
	later.Notes = mergeLines(earlier.Notes, later.Notes, func(l api.PlanLine) subject {
		return subject{node: l.Node, disk: l.Disk, module: l.Module, placement: l.Placement}
	})
	return later
}

// mergeLines returns the earlier lines that no later one with the same key replaces, and then the later ones.
func mergeLines[K comparable](earlier, later []api.PlanLine, keyOf func(api.PlanLine) K) []api.PlanLine {
	replaced := map[K]bool{}
	for _, l := range later {
		replaced[keyOf(l)] = true
	}
	kept := slices.DeleteFunc(earlier, func(l api.PlanLine) bool { return replaced[keyOf(l)] })
	return append(kept, later...)
}

// runPass runs the phases of one pass. found reports whether it discovered new invalid declarations.
func runPass(in *Input, invalid *invalidDeclarations) (b api.Blueprint, report api.PlanReport, found bool) {
	p := loadPlan(in, invalid)
	p.settleDesired()
	p.placeModules()
	p.disrupt()
	p.recordOutcome()
	b, report = p.finish()
	return b, report, p.findInvalid(&b)
}

// loadPlan is the first phase. It brings the parent blueprint up to date with what has happened, and counts
// what is available. It makes no choice that needs the budget, so descriptions and previews run it alone.
func loadPlan(in *Input, invalid *invalidDeclarations) *plan {
	p := &plan{in: in, invalid: invalid, moduleStates: map[string]*moduleState{}, defs: versionsOf(in.Parent),
		inputs: map[*module.Module]*moduleInputs{}, workloads: map[[2]*module.Module]bool{}}
	p.strays, p.wasExclusive, p.awaitedNodes = blueprint.FindStrays(in.Parent, in.Lost), map[string]bool{}, map[[2]string]bool{}
	p.stopped = findStoppedGuests(in.Parent)

	// The rollouts say which version stays in use if the desired one is rejected. The modules precede
	// the guests and nodes, whose placements would add modules that are no longer desired to p.order.
	p.loadRollouts()
	p.loadModules()
	p.loadGuests()
	p.loadNodes()

	// A node whose address is inside the overlay's network cannot join it.
	p.updateAddresses()
	p.assignOverlayAddresses()

	// confirmProgress drops placements, which would move the indexes of a ref. It also finds which are
	// up, and handleExpunged corrects that before indexPlacements counts them.
	for i := range p.nodes {
		n := &p.nodes[i]
		p.confirmProgress(n)
		p.handleExpunged(n)
		p.indexPlacements(n)
	}
	p.indexed = true
	p.confirmForgotten()
	p.noteDisputed()
	p.noteBelowMinimum()

	// Reboots and withdrawals from DNS use the fleet's budget, so they are known before it is counted.
	// The limit on faulty nodes is a share of the fleet, whose size countUnavailable finds.
	p.markRebooting()
	p.loadZone()
	p.countUnavailable()
	p.avoidFaulty()
	return p
}

// settleDesired is the second phase. It decides which placements and guests still belong to a desired
// module, and which revision each module runs. It needs the health and the counts of loadPlan.
func (p *plan) settleDesired() {
	// A placement that is held back must be stopped before placeModules takes it through the gate for
	// starts. A lapsed decision about data must be gone before a removal could use it.
	p.holdBackAccepted()
	p.withdrawAbandonments()

	// removeUnwanted leaves both ends of a migration alone until that has ended, and a guest is retired
	// only once its placement is removed.
	p.followGuests()
	p.removeUnwanted()
	p.retireGuests()

	// restoreRetained recognizes a module that returns by its lack of a rollout. beginRollouts keeps the
	// rollout of a module for which removeUnwanted still waits.
	p.restoreRetained()
	p.beginRollouts()
}

// placeModules is the third phase. It creates, starts, moves and removes placements until each module is
// where it should be. It needs each module's rollout and the revision for new placements, from settleDesired.
func (p *plan) placeModules() {
	// Capacity goes first to the base modules, without which a node never enters service, and last to
	// replicas, which can go elsewhere. activateNodes ends the drain of a node that must hand over its
	// data, so that the steps after it can start the placements there.
	p.placeEverywhere(api.PlacementBase)
	p.activateNodes()
	p.placeEverywhere(api.PlacementPerDisk)
	p.placeEverywhere(api.PlacementPerNode)
	p.placePinned()
	p.placeReplicas()
}

// disrupt is the fourth phase. It offers what is left of the disruption budget to reboots, drains and
// removals, updates, requested restarts and changed variables, in that order. It needs placeModules to
// have marked the replicas that move and the guests that cannot, because a drain stops only the rest.
func (p *plan) disrupt() {
	p.advanceReboots()
	for _, i := range p.inRequestOrder() {
		p.quiesce(i)
		p.removeNode(i)
		p.removeDisks(i) // it has nothing to do on a node that removeNode has decommissioned
		p.reportExpungedOwn(&p.nodes[i])
	}

	// An update also fulfills a request to restart.
	p.updatePlacements()
	p.restartRequested()

	// This runs a second time because the removals since may have completed a scale-down. The replicas that
	// remain must be protected again before refreshInputs can change the path of their data.
	p.withdrawAbandonments()

	// The inputs of a placement include its node's variables, and lists of members that are final only now.
	p.updateVariables()
	p.refreshInputs()
}

// recordOutcome is the fifth phase. It records the questions, progress and deadlines that follow from the
// earlier phases. It needs every stop and start to have happened, and makes none.
func (p *plan) recordOutcome() {
	// A stop outdates the answers of the module's other placements.
	p.updateTasks()

	// loadZone has found the servers too, but placements have come and gone since. The deadlines
	// below allow for the servers that remain, and finishZone keeps a zone only if there are any.
	p.findServers()

	// A stalled rollout and an overdue placement quote the waits that the steps before them have reported.
	p.finishRollouts()
	p.reportLostSpread()
	p.trackPhases()
}
