package planner

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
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
func (planner *Planner) Plan(in Input) (api.Blueprint, api.PlanReport) {
	return planner.planUntilStable(in, maxPasses)
}

// planUntilStable runs a pass, and repeats it on its own result until nothing changes. The
// argument limit is the maximum number of passes. Repeating helps because a late step can unblock an
// earlier one, for example by freeing part of the disruption budget, or by removing the last user of a
// dependency.
//
// A repetition has the same time and the same reports from the nodes, so it is exactly the plan that
// would follow at once if the result were stored. The budget that earlier passes have used is
// recorded in the blueprint, no deadline comes nearer, and no node has acknowledged a new
// generation. Some states must be stored before the planner may move on from them; see isStored.
//
// Each pass leaves a valid blueprint. At the limit, the last of them is the result, and the next
// plan continues from it.
func (planner *Planner) planUntilStable(in Input, limit int) (api.Blueprint, api.PlanReport) {
	b, report := planner.firstPass(in)
	if report.Blueprint == "" { // the pass changed nothing
		return b, report.PlanReport
	}
	for pass := 2; pass <= limit; pass++ {
		again := in
		again.Parent = new(b)
		again.ID = fmt.Sprintf("%s/%d", in.ID, pass) // the IDs of new rollouts and guests derive from it
		next, later := planner.passUntilValid(&again, newInvalidDeclarations())
		if later.Blueprint == "" {
			return b, report.PlanReport
		}
		// The control plane refuses a blueprint that gives up data without permission, and checks that by
		// comparing it with in.Parent alone. After several passes, the permission may be visible only in
		// an intermediate blueprint, and the control plane would refuse every plan. In that case, stop
		// here, so that the intermediate blueprint is stored first.
		if len(blueprint.DataGivenUp(in.Parent, &next)) > 0 {
			return b, report.PlanReport
		}
		next.ID, next.Parent = b.ID, b.Parent
		b, report = next, mergeReports(report, later)
	}
	note := subject{}.planLine(passLimitReached, []any{limit})
	report.Notes = append(report.Notes, note)
	return b, report.PlanReport
}

// isStored reports whether a state that began at t is from an earlier plan, so that the control plane has
// stored it and acted on it. All passes of a plan have the same time.
func (p *plan) isStored(t time.Time) bool { return p.hasPassed(t.Add(time.Microsecond)) }

// A passReport is the report of one or more passes, with the kind of each of its Notes.
type passReport struct {
	api.PlanReport
	noteKinds []lineKind
}

// A noteKey identifies a note across passes, although its details and its reason may change.
type noteKey struct {
	kind  lineKind
	about subject
}

func (r *passReport) noteKey(i int) noteKey {
	l := &r.Notes[i]
	return noteKey{r.noteKinds[i], subject{node: l.Node, disk: l.Disk, module: l.Module, placement: l.Placement, rollout: l.Rollout}}
}

// mergeReports returns the report of two passes that both changed the blueprint. It keeps the
// changes of both. It keeps only the waits and refusals of the later pass, because every pass finds
// them anew. A note may describe a single event, so an earlier note stays unless the later pass has
// a note of the same kind about the same objects.
func mergeReports(earlier, later passReport) passReport {
	merged := later
	merged.Parent, merged.Blueprint = earlier.Parent, earlier.Blueprint
	merged.Done = mergeChanges(earlier.Done, later.Done)

	replaced := map[noteKey]bool{}
	for i := range later.Notes {
		replaced[later.noteKey(i)] = true
	}
	merged.Notes, merged.noteKinds = nil, nil
	for i, note := range earlier.Notes {
		if !replaced[earlier.noteKey(i)] {
			merged.Notes = append(merged.Notes, note)
			merged.noteKinds = append(merged.noteKinds, earlier.noteKinds[i])
		}
	}
	merged.Notes = append(merged.Notes, later.Notes...)
	merged.noteKinds = append(merged.noteKinds, later.noteKinds...)
	return merged
}

// mergeChanges returns the earlier changes followed by the later ones, without the earlier lines that are
// repeated exactly. Kind and subject do not identify a change: a rollout can change its state in each
// pass, and the report must list every step.
func mergeChanges(earlier, later []api.PlanLine) []api.PlanLine {
	repeated := map[api.PlanLine]bool{}
	for _, l := range later {
		repeated[l] = true
	}
	kept := slices.DeleteFunc(earlier, func(l api.PlanLine) bool { return repeated[l] })
	return append(kept, later...)
}

// runPass runs the phases of one pass. The result found is true if the new blueprint would give a node an
// invalid declaration, so that the pass must be attempted again; see findInvalid.
func runPass(memory *passMemory, in *Input, invalid *invalidDeclarations) (b api.Blueprint, report passReport, found bool) {
	p := loadPlanIn(memory, in, invalid)
	p.settleDesired()
	p.placeModules()
	p.disrupt()
	p.recordOutcome()
	b, report.PlanReport = p.finish()
	report.noteKinds = p.noteKinds
	return b, report, p.findInvalid(&b)
}

// loadPlan is the first phase of a pass. It brings the parent blueprint up to date with what the
// nodes report, and counts what is available. It makes no choice that needs the disruption budget,
// so descriptions and previews run it by itself.
func loadPlan(in *Input, invalid *invalidDeclarations) *plan {
	return loadPlanIn(new(passMemory), in, invalid)
}

// A passMemory is what one pass leaves to the next to save it work. It affects no decision.
type passMemory struct {
	nodes  []node // the memory of plan.nodes
	inputs map[versionKey]*moduleInputs
	// versions holds the module versions for which inputs is valid. The inputs of each depend on all others.
	versions map[versionKey]module.Module
}

// loadPlanIn is like loadPlan, but overwrites the plan that was last loaded in the same memory.
func loadPlanIn(memory *passMemory, in *Input, invalid *invalidDeclarations) *plan {
	if memory.inputs == nil {
		memory.inputs = map[versionKey]*moduleInputs{}
	}
	p := &plan{
		memory:        memory,
		input:         in,
		invalid:       invalid,
		moduleStates:  map[string]*moduleState{},
		versions:      indexVersions(in.Parent),
		stoppedGuests: findStoppedGuests(in.Parent),
		strays:        blueprint.FindStrays(in.Parent, in.Lost),
		wasExclusive:  map[string]bool{},
		awaitedNodes:  map[fenceWait]bool{},
		unlisted:      map[placementRef]api.WithdrawalCause{},
		inputs:        map[*module.Module]*moduleInputs{},
		workloads:     map[[2]*module.Module]bool{},

		sampleWorkloads: map[versionKey][]resource.Resource{},
		neighborEffects: map[neighborKey]neighborEffect{},
	}

	// loadModules needs the rollouts, which say which version stays in use if the desired one is
	// rejected. It must precede loadGuests and loadNodes, which also create a moduleState for removed
	// modules. loadModules would otherwise put those modules into p.order.
	p.loadRollouts()
	p.loadModules()
	p.loadGuests()
	p.loadNodes()
	if !maps.EqualFunc(memory.versions, p.versions, func(old module.Module, m *module.Module) bool { return old.Equal(m) }) {
		clear(memory.inputs)
		clear(p.inputs)
		memory.versions = map[versionKey]module.Module{}
		for v, m := range p.versions {
			memory.versions[v] = *m
		}
	}

	// The addresses come first, because a node whose address is inside the overlay's network cannot join
	// the overlay.
	p.updateAddresses()
	p.assignOverlayAddresses()

	// confirmProgress may drop placements, which shifts their indexes, so it runs before they are
	// indexed. It also finds which placements are available. handleExpunged then ends the placements on
	// expunged nodes and disks, before indexPlacements counts the available ones.
	for i := range p.nodes {
		n := &p.nodes[i]
		p.confirmProgress(n)
		p.handleExpunged(n)
		p.indexPlacements(n)
	}
	p.indexed = true
	for _, mod := range p.order {
		if mod.desired != nil {
			mod.minimum = minimumOf(mod.desired, cmp.Or(in.Parent, new(api.Blueprint)), p.stoppedGuests, p.blueprintNodes)
		}
	}
	p.recordRuleChanges()
	p.confirmForgotten()
	p.noteDisputed()
	p.noteBelowMinimum()

	// Nodes that are rebooting or being withdrawn from DNS use the fleet's disruption budget, so
	// markRebooting and loadZone precede countUnavailable. avoidFaulty, which keeps new placements off
	// nodes with hardware faults, needs the size of the fleet, which countUnavailable finds.
	p.loadOwnRollouts() // before markRebooting, which keeps pointers into p.rollouts
	p.markRebooting()
	p.loadZone()
	p.countUnavailable()
	p.avoidFaulty()
	return p
}

// settleDesired is the second phase. It decides which placements and guests still belong to a desired
// module, and which version each module runs. It needs the health and the counts of loadPlan.
func (p *plan) settleDesired() {
	// After a restore of the database, holdBackAccepted declares placements as stopped if another node
	// may be running a copy of them. placeModules starts them again once that is safe.
	// withdrawAbandonments cancels an operator's obsolete permissions to give up data, and must do so
	// before any removal can use them.
	p.holdBackAccepted()
	p.withdrawAbandonments()

	// removeUnwanted skips both ends of a migration until the migration has ended, and a guest is
	// retired only once its placement is removed.
	p.followGuests()
	p.removeUnwanted()
	p.retireGuests()

	// restoreRetained brings back the placements of a module that was removed and is deployed again. It
	// recognizes such a module by its lack of a rollout, so it precedes beginRollouts. beginRollouts also
	// needs to know which modules removeUnwanted could not remove yet, because they keep their rollouts.
	p.restoreRetained()
	p.beginRollouts()
}

// placeModules is the third phase. It creates, starts, moves and removes placements until each
// module is where it should be. It needs each module's rollout and the version for new placements,
// from settleDesired.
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

// disrupt is the fourth phase. It offers what is left of the disruption budget to reboots, then
// drains and removals, then updates, and then requested restarts. It needs placeModules to have marked
// the replicas that move to another node and the virtual machines that cannot move, because a drain
// stops only what does not move.
func (p *plan) disrupt() {
	p.advanceReboots()
	for _, i := range p.inRequestOrder() {
		p.quiesce(i)
		p.removeNode(i)
		p.removeDisks(i) // after removeNode, which also releases the disks of a node that it decommissions
		p.reportExpungedOwn(&p.nodes[i])
	}

	// Updates come first, because an update also fulfills a request to restart.
	p.updatePlacements()
	p.restartRequested()
	p.restartRuntimes()

	// settleDesired has already called this, but the removals above may have completed a scale-down. The
	// operator's permission to give up the data of the remaining replicas must then be canceled, before
	// a changed input can give that data another path.
	p.withdrawAbandonments()

	// trackInputs needs the lists of each module's members, which are final only now. The rollouts that it
	// starts take their first step in the next pass.
	p.relist()
	p.trackInputs()

	// These steps restart nothing, and need each placement's final version.
	p.revokeAhead()
	p.declareUnasked()
}

// recordOutcome is the fifth phase. It records which module commands the agents must run, the progress
// of rollouts, and deadlines. It must run after all steps that stop or start placements, and stops or
// starts none itself.
func (p *plan) recordOutcome() {
	// Stopping a placement invalidates the results of the commands that the module's other placements
	// have run, so the commands are requested only now, after all stops.
	p.updateTasks()

	// Placements of DNS servers may have been added or removed since loadZone. The deadlines below allow
	// for the servers that remain, and finishZone keeps a zone only if there are any.
	p.findServers()

	// These run last, because they explain a stalled rollout or an overdue placement by quoting the waits
	// that the earlier steps have reported.
	p.finishRollouts()
	for i := range p.rollouts {
		p.advanceOwnRollout(&p.rollouts[i])
	}
	p.reportLostSpread()
	p.trackPhases()
}
