package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Every voluntary stop, restart or removal of a placement goes through requestStop. That function
// both runs the checks and makes the change, so a step cannot do one without the other. Only the
// loss of a node or disk, which is not a choice, takes another path: see markLost.

// A stopEffect is what happens to placements once their stop is allowed.
type stopEffect int

const (
	noEffect stopEffect = iota // the placements only leave DNS
	restart                    // they stop and start again on the same node
	pause                      // they stop for a drain but stay declared; host configuration keeps running
	halt                       // they stop on an operator's request but stay declared, on a node that stays in service
	withhold                   // they are not running yet, and are declared as stopped so that they do not start
	remove                     // they end for good
	reserve                    // nothing stops yet, but their node takes its share of the budget for a reboot
)

// A stopCause is a reason to stop placements, and decides which safety checks requestStop runs. All checks
// that are relevant to the cause's effect run, except those that a skip... field turns off.
type stopCause struct {
	effect stopEffect
	dns    api.WithdrawalCause // why the placements are first withdrawn from DNS; empty to skip the withdrawal
	// wholeNode means that the node goes out of service, and so needs room in the fleet's disruption budget.
	wholeNode bool
	// inRollout means that the disruption budget is not checked if an operator has forced the module's
	// rollout. A forced operation on the node skips that check for any cause.
	inRollout bool
	// batched means that the stop waits for the rest of its batch, so that they share one round of
	// probes; see awaitsBatch.
	batched bool
	// reliesOnOthers means that the placement ends because other replicas serve in its place. If any
	// other replica seems to be up, one must confirm that, even if the module's minimum is 0.
	reliesOnOthers bool
	// isSurplus means that the placement ends because its module has too many replicas, and nothing
	// replaces it. The replicas that are kept in its place must all confirm their health.
	isSurplus bool
	// skipBudget skips the disruption budget. It is for stops that cannot lower a desired module's
	// availability.
	skipBudget bool
	// skipNodeLimit skips the limit on how many nodes may have the module disrupted at once.
	skipNodeLimit bool
	// skipWindow lets a node begin its turn in a reboot rollout outside the maintenance windows.
	skipWindow bool
	// skipData skips the checks against data loss. It is for removals whose data is retained, or that
	// have none.
	skipData bool
	// waitsForPause keeps the stop from happening while the node's configuration is paused.
	waitsForPause bool
	// ifServing, if set, takes the place of this cause for a placement that may have clients.
	ifServing *stopCause
}

var (
	// The placement gets a new version of its module, or of one of its inputs.
	forUpdate = stopCause{effect: restart, dns: api.WithdrawForRestart, inRollout: true, batched: true, waitsForPause: true}
	// Like forUpdate, for a list of members. A drain may be waiting for the placement to get that list, so
	// the nodes that are being drained must not hold it up.
	forAutomaticUpdate = stopCause{effect: restart, dns: api.WithdrawForRestart, inRollout: true, skipNodeLimit: true, waitsForPause: true}
	// Like forUpdate, for inputs whose change stops nothing. The placement is only verified again.
	forQuietUpdate = stopCause{effect: restart, inRollout: true, skipBudget: true, waitsForPause: true}
	// Like forUpdate, for placements of several modules. Forcing one rollout must not exempt the others.
	forSwap = stopCause{effect: restart, dns: api.WithdrawForRestart, waitsForPause: true}
	// Like forUpdate, for a placement that is down, or whose node gets no declarations for now.
	forRepair = stopCause{effect: restart, dns: api.WithdrawForRestart, skipBudget: true, waitsForPause: true}
	// A placement that has not been verified as serving since its last change gets another attempt. If
	// its node reverted that change, it may be serving with the old version, and then the disruption
	// budget applies.
	forRetry = stopCause{effect: restart, skipBudget: true, waitsForPause: true, ifServing: &forUpdate}
	// The blueprint only records what has already happened: the placement lost its transient disk, or
	// its node reverted a change.
	forCatchUp = stopCause{effect: restart, skipBudget: true}
	// The placement's transient disk is being removed.
	forDiskChange = stopCause{effect: restart, dns: api.WithdrawForRestart, waitsForPause: true}
	// An operator asked to restart the placement, or to stop its guest.
	forRequestedRestart = stopCause{effect: restart, dns: api.WithdrawForRestart, waitsForPause: true}
	forRequestedStop    = stopCause{effect: halt, dns: api.WithdrawForRestart}
	// The node's agent asks to restart Docker.
	forRuntimeRestart = stopCause{effect: restart, dns: api.WithdrawForRestart, waitsForPause: true}

	// The node is being drained.
	forDrain = stopCause{effect: pause, dns: api.WithdrawForDrain, wholeNode: true}
	// The node begins its turn in a reboot rollout. Its drain follows as a separate stop.
	forReboot = stopCause{effect: reserve, wholeNode: true}
	// Like forReboot, but outside the maintenance windows: in a rollback, on a node that has failed, or
	// when an operator overrides the windows.
	forUrgentReboot = stopCause{effect: reserve, wholeNode: true, skipWindow: true}

	// The replica has moved to another node, or must leave its node and needs no replacement.
	forRedundancy = stopCause{effect: remove, dns: api.WithdrawForRemoval, reliesOnOthers: true}
	// The replica's module is scaled down.
	forScaleDown = stopCause{effect: remove, dns: api.WithdrawForRemoval, reliesOnOthers: true, isSurplus: true}
	// The placement's guest is no longer desired, or its disk is being removed.
	forDeparture = stopCause{effect: remove, dns: api.WithdrawForRemoval}
	// A replica with the new version has replaced the placement.
	forSurge = stopCause{effect: remove, dns: api.WithdrawForRemoval, batched: true, reliesOnOthers: true}
	// The module's labels or pins no longer select the placement's node or disk.
	forUnselect = stopCause{effect: remove, dns: api.WithdrawForRemoval, inRollout: true, waitsForPause: true}
	// The node is being removed. Its placements with an evacuate command go first, and then all the rest.
	forHandOver    = stopCause{effect: remove, dns: api.WithdrawForRemoval, wholeNode: true}
	forNodeRemoval = stopCause{effect: remove, dns: api.WithdrawForDrain, wholeNode: true}
	// An operator removed the module. The placement's data is retained.
	forModuleRemoval = stopCause{effect: remove, dns: api.WithdrawForRemoval, skipBudget: true, skipData: true, waitsForPause: true}
	// The placement neither serves nor has data of its own: it never came up, or its guest is elsewhere.
	forDiscard = stopCause{effect: remove, skipBudget: true, skipData: true}
	// The database was restored, and another node may be running the placement; see holdBackAccepted.
	forStray = stopCause{effect: withhold, skipBudget: true}

	// A live migration does not stop the guest. But the guest must leave DNS, because its record has the
	// address of the node that it is leaving.
	forMigration = stopCause{dns: api.WithdrawForRestart, skipBudget: true}
	// All placements of a removed module leave DNS before the first one is removed.
	forWithdrawal = stopCause{dns: api.WithdrawForRemoval, skipBudget: true}
)

// A stop is a request to stop some placements of one node. Either all of them stop, or none.
type stop struct {
	cause   stopCause
	n       *node
	indexes []int  // of the placements, among those of n
	why     string // the reason that the report gives for a removal
	// rollout is the ID of the reboot rollout, if the stop is for the node's turn to reboot.
	rollout string
	// within is the rollout that the stop is for, if that need not be the one of the module's version.
	within *moduleRollout
	// ready, if set, can delay the stop by returning a reason other than "". It is called once the checks have
	// passed, before anything leaves DNS.
	ready func() string
}

// A stopWait says why a requested stop has not happened yet. The zero value means that it has happened.
type stopWait struct {
	reason    string
	placement *api.BlueprintPlacement // the placement whose module objects, or nil
	// withdrawing means that the stop waits only for the placements to leave DNS or their clients' lists.
	// They already count against the disruption budget.
	withdrawing bool
	// rollout is the ID of the reboot rollout if the node's reboot waits for a maintenance window, or else "".
	rollout string
}

// describe returns the reason, for a report about a node or disk.
func (w stopWait) describe() string {
	if w.placement != nil {
		return w.placement.Name + " is still needed: " + w.reason
	}
	return w.reason
}

// stopPlacement calls requestStop for the single placement r. It returns what the stop waits for, or
// "" if it has happened. why is the reason that the report gives for a removal.
func (p *plan) stopPlacement(cause stopCause, r placementRef, why string) string {
	return p.requestStop(stop{cause: cause, n: &p.nodes[r.node], indexes: []int{r.at}, why: why}).reason
}

// requestStop carries out stop s if every check allows it, and then returns zero. Otherwise it
// returns what the stop waits for, and the caller has to ask again in the next plan. The checks
// themselves start what is missing: probes, commands, or the withdrawal from DNS. An operator's
// override skips the budget, but never an evacuation or the protection of data.
func (p *plan) requestStop(s stop) (w stopWait) {
	if other := s.cause.ifServing; other != nil && slices.ContainsFunc(s.indexes, s.n.needsBudget) {
		s.cause = *other
	}
	cause, n := s.cause, s.n
	if cause.waitsForPause && n.isConfigPaused() {
		return stopWait{reason: configPausedReason}
	}
	checksData := cause.effect == remove && !cause.skipData
	p.keepUnlisted(s)
	isRolloutForced := false
	if cause.inRollout {
		isRolloutForced = cmp.Or(s.within, &p.moduleState(n.planned.Placements[s.indexes[0]].Module).moduleRollout).isForced()
	}
	isNodeForced := n.isForced()
	if cause.effect == reserve {
		// Forcing a node's drain exempts only that drain. A reboot also stops what the drain left running.
		isNodeForced = n.forcedReboot
	}
	checksBudget := !cause.skipBudget && !isNodeForced && !isRolloutForced

	if cause.effect == reserve && !cause.skipWindow && p.input.Window.Closed {
		p.retryAt(p.input.Window.OpensAt)
		return stopWait{rollout: s.rollout, reason: "the maintenance window is " + p.input.Window.String() +
			"; to go on now, use muster rollout resume " + s.rollout + " --ignore-windows --reason TEXT"}
	}
	// Evacuations come first, because they may take hours and need no budget.
	if checksData {
		w = p.checkModules(s, p.handOverBlocker)
	}
	// The wait for clients can be long. Once it has begun it comes first, because the budget's answer does not last.
	isUnlisted := func(at int) bool { return n.planned.Placements[at].Unlisted != "" }
	if w.reason == "" && !isRolloutForced && slices.ContainsFunc(s.indexes, isUnlisted) {
		w.reason = p.clientBlocker(s)
		w.withdrawing = w.reason != ""
	}
	if w.reason == "" && checksBudget && cause.wholeNode {
		w = p.nodeBlocker(s)
	}
	if w.reason == "" && checksBudget {
		w = p.checkModules(s, func(mod *moduleState, n *node, indexes ...int) string {
			return p.disruptionBlocker(mod, n, cause, indexes...)
		})
	}
	if w.reason == "" && checksData {
		w = p.checkModules(s, p.dataBlocker)
	}
	if w.reason == "" && s.ready != nil {
		w.reason = s.ready()
	}
	if w.reason == "" && !isRolloutForced {
		w.reason = p.clientBlocker(s)
		w.withdrawing = w.reason != ""
	}
	if w.reason == "" && cause.dns != "" && !isRolloutForced {
		w.reason = p.dnsBlocker(n, cause.dns, s.leavingDNS()...)
		w.withdrawing = w.reason != ""
	}
	if w.reason == "" {
		p.carryOut(s)
	}
	return w
}

// nodeBlocker returns why node s.n may not go out of service now, or the zero stopWait if it may.
func (p *plan) nodeBlocker(s stop) stopWait {
	reason := p.fleetBudgetBlocker(s.n)
	if reason == "" && s.cause.effect != remove { // a node that is being removed leaves its trust quorum in a later step
		reason = p.quorumBlocker(s.n, nil)
	}
	if reason == "" && s.cause.effect == reserve {
		reason = p.migrationBlocker(s.n)
	}
	return stopWait{reason: reason}
}

// checkModules calls the function check once for each module among the placements of stop s, with the
// indexes of that module's placements. It returns the first objection. It still asks the remaining
// modules, so that all their probes and commands are requested at once.
func (p *plan) checkModules(s stop, check func(*moduleState, *node, ...int) string) (first stopWait) {
	placements := s.n.planned.Placements
	for i, at := range s.indexes {
		name := placements[at].Module
		sameModule := func(other int) bool { return placements[other].Module == name }
		if slices.ContainsFunc(s.indexes[:i], sameModule) { // already checked
			continue
		}
		group := slices.DeleteFunc(slices.Clone(s.indexes[i:]), func(other int) bool { return !sameModule(other) })
		if reason := check(p.moduleState(name), s.n, group...); reason != "" {
			first = cmp.Or(first, stopWait{reason: reason, placement: &placements[at]})
		}
	}
	return first
}

// leavingDNS returns the indexes of the placements that the stop takes out of DNS. A drain also
// takes out the placements that keep running, because the node may be rebooted or switched off next.
func (s stop) leavingDNS() []int {
	if s.cause.effect != pause {
		return s.indexes
	}
	return s.n.selectPlacements(runsInPlace)
}

// carryOut makes the change of a stop that has passed its checks.
func (p *plan) carryOut(s stop) {
	if s.cause.effect == reserve {
		p.reserveForReboot(s.n.index)
	}
	if s.cause.effect == pause && len(s.indexes) > 0 {
		p.markDrained(s.n)
	}
	for _, at := range s.indexes {
		switch s.cause.effect {
		case restart:
			p.restartPlacement(s.n, at)
		case pause:
			p.pausePlacement(s.n, at)
		case halt:
			pl := p.suspendPlacement(s.n, at)
			p.reportDone(s.n.subjectOf(pl), stoppedOnRequest, pl.Name, s.n.title())
		case withhold:
			pl := p.suspendPlacement(s.n, at)
			p.reportDone(s.n.subjectOf(pl), placementHeldBack, pl.Name, s.n.title(), s.why)
		case remove:
			p.removePlacement(s.n, at, s.why)
		}
	}
}

// markDrained records that the disruption budget has allowed the drain of node n. The node's placements no
// longer count toward their modules' minimum of available placements. That includes those that keep
// running or have yet to move, because the node may be switched off next.
func (p *plan) markDrained(n *node) {
	for at := range n.planned.Placements {
		if mod := p.moduleState(n.planned.Placements[at].Module); mod.evidence != nil {
			p.excludeFromEvidence(mod.evidence, mod, n, at)
		}
	}
	n.drained = true
}

// pausePlacement declares a placement as stopped for its node's drain, unless it keeps running.
func (p *plan) pausePlacement(n *node, at int) {
	if pl := &n.planned.Placements[at]; p.runsWhileDrained(pl) {
		p.moduleState(pl.Module).tasks.disrupted = true
		return
	}
	pl := p.suspendPlacement(n, at)
	p.reportDone(n.subjectOf(pl), stoppedForDrain, pl.Name, n.title())
	p.markUnavailable(n)
}

// suspendPlacement declares a running placement as stopped. It keeps its capacity. suspendPlacement
// returns the writable placement.
func (p *plan) suspendPlacement(n *node, at int) *api.BlueprintPlacement {
	p.markDown(n, at)
	pl := n.editPlacement(at)
	pl.State = api.PlacementReserved
	pl.AsOf = n.bumpGeneration()
	pl.Unverified = nil
	p.advanceRunState(n, pl, lifecycle.StopPlacement)
	p.moduleState(pl.Module).markChanged(n.index)
	return pl
}

// removePlacement ends a placement deliberately and reports the reason.
func (p *plan) removePlacement(n *node, at int, reason string) {
	pl := &n.planned.Placements[at]
	mod := p.moduleState(pl.Module)
	counted := p.isWithdrawn(pl, api.WithdrawForRemoval) // countRemoval was already called when the placement left DNS
	p.reportDone(n.subjectOf(pl), placementRemoved, pl.Name, n.title(), reason)
	p.endPlacement(n, at, api.PlacementRemoved)
	if !counted && !n.planned.Placements[at].Gone() {
		mod.countRemoval(n)
	}
}

// countRemoval adds a placement on node n, whose removal has just begun, to mod.removing. That count limits
// how many placements are removed at once, and leaves out unreachable nodes. It is -1 until countRemovals
// has run, and is then left alone here, because countRemovals will find the placement by itself.
func (mod *moduleState) countRemoval(n *node) {
	if mod.removing >= 0 && n.isReachable() {
		mod.removing++
	}
}
