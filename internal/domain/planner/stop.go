package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// This file is the gate through which the planner stops, restarts or removes a placement by choice.
// requestStop both runs the checks and makes the change, so a step cannot do one without the other.
// Only a loss, which is no choice, takes another path: see markLost.

// A stopEffect is what happens to placements once their stop is allowed.
type stopEffect int

const (
	noEffect stopEffect = iota // they only leave DNS
	restart                    // they stop and start again on the same node
	pause                      // they stop but stay declared; host configuration keeps running
	halt                       // they stop but stay declared, on a node that stays in service
	withhold                   // they do not run on their node, and are declared as stopped so that they do not start
	remove                     // they end for good
	reserve                    // their node takes its share of the budget, for a reboot
)

// A stopCause is a reason to stop placements. Every check that fits its effect applies, unless
// the cause opts out.
type stopCause struct {
	effect stopEffect
	dns    api.WithdrawalCause // how the placements leave DNS first; empty if they get no clients
	// wholeNode means that the node goes out of service, and so needs the fleet's budget.
	wholeNode bool
	// inRollout means that forcing the module's rollout overrides the budget, as forcing the node does.
	inRollout bool
	// batched means that fresh health is asked for once per batch of a rollout; see awaitsBatch.
	batched bool
	// skipBudget is for stops that cannot lower a desired module's availability.
	skipBudget bool
	// skipWindow lets a node begin its turn outside the maintenance windows.
	skipWindow bool
	// skipData is for removals whose data was dealt with before.
	skipData bool
	// ifServing, if set, takes the place of this cause for a placement that may have clients.
	ifServing *stopCause
}

var (
	// A new version, secret or pinned variable.
	forUpdate = stopCause{effect: restart, dns: api.WithdrawForRestart, inRollout: true, batched: true}
	// The same for a placement that is down, or whose node gets no declarations for now.
	forRepair = stopCause{effect: restart, dns: api.WithdrawForRestart, skipBudget: true}
	// Another attempt at an unverified placement. It may still serve, with the version that its node reverted to.
	forRetry = stopCause{effect: restart, skipBudget: true, ifServing: &forUpdate}
	// The blueprint follows what has happened: the placement lost its transient disk, or its node reverted it.
	forCatchUp = stopCause{effect: restart, skipBudget: true}
	// Its transient disk is being removed.
	forDiskChange = stopCause{effect: restart, dns: api.WithdrawForRestart}
	// An operator asked for it.
	forRequestedRestart = stopCause{effect: restart, dns: api.WithdrawForRestart}
	forRequestedStop    = stopCause{effect: halt, dns: api.WithdrawForRestart}

	forDrain = stopCause{effect: pause, dns: api.WithdrawForDrain, wholeNode: true}
	// The turn of a node in a reboot rollout. Its drain follows.
	forReboot = stopCause{effect: reserve, wholeNode: true}
	// The same in a rollback, on a node that has failed, or when an operator overrides the windows.
	forUrgentReboot = stopCause{effect: reserve, wholeNode: true, skipWindow: true}

	// A move, a scale-down, or the removal of its disk.
	forDeparture = stopCause{effect: remove, dns: api.WithdrawForRemoval}
	// A replica with the new version has replaced it.
	forSurge = stopCause{effect: remove, dns: api.WithdrawForRemoval, batched: true}
	// Its module's labels or pins no longer select its node or disk.
	forUnselect = stopCause{effect: remove, dns: api.WithdrawForRemoval, inRollout: true}
	// The placements with an evacuate command go first when their node is removed, and then all the rest.
	forHandOver    = stopCause{effect: remove, dns: api.WithdrawForRemoval, wholeNode: true}
	forNodeRemoval = stopCause{effect: remove, dns: api.WithdrawForDrain, wholeNode: true}
	// An operator removed its module. Its data is retained.
	forModuleRemoval = stopCause{effect: remove, dns: api.WithdrawForRemoval, skipBudget: true, skipData: true}
	// It neither serves nor has data of its own: it never came up, or its guest is elsewhere.
	forDiscard = stopCause{effect: remove, skipBudget: true, skipData: true}
	// Its node is about to be released after a restore, and must not start it.
	forStray = stopCause{effect: withhold, skipBudget: true}

	// A live migration does not stop the guest, but its record has the node's address.
	forMigration = stopCause{dns: api.WithdrawForRestart, skipBudget: true}
	// All placements of a removed module leave DNS before the first one is removed.
	forWithdrawal = stopCause{dns: api.WithdrawForRemoval, skipBudget: true}
)

// A stop is a request to stop placements of one node, all of them or none.
type stop struct {
	cause stopCause
	n     *node
	at    []int  // indexes of the placements
	why   string // the reason that the report gives for a removal
	// rollout is the ID of the rollout in which a node asks for its turn.
	rollout string
	// ready, if set, returns what else the step waits for, or "". It is asked once the checks have
	// passed, before anything leaves DNS.
	ready func() string
}

// A stopWait says why a stop has not happened. It is zero if it has.
type stopWait struct {
	reason    string
	placement *api.BlueprintPlacement // the placement whose module objects, or nil
	// withdrawing means that only DNS is left to wait for. The stop already uses the budget.
	withdrawing bool
	// rollout is stop.rollout if the node's turn waits for a maintenance window.
	rollout string
}

// describe returns the reason, for a report about a node or disk.
func (w stopWait) describe() string {
	if w.placement != nil {
		return w.placement.Name + " is still needed: " + w.reason
	}
	return w.reason
}

// stopPlacement is requestStop for one placement. It returns what the stop waits for, or "".
func (p *plan) stopPlacement(cause stopCause, r ref, why string) string {
	return p.requestStop(stop{cause: cause, n: &p.nodes[r.node], at: []int{r.at}, why: why}).reason
}

// requestStop carries out a stop if every check allows it. Otherwise it requests the evidence or
// begins the withdrawal that is missing, and the step asks again in the next plan. An override skips
// the budget, but never a hand-over or the protection of data.
func (p *plan) requestStop(s stop) (w stopWait) {
	if other := s.cause.ifServing; other != nil && slices.ContainsFunc(s.at, s.n.needsBudget) {
		s.cause = *other
	}
	c, n := s.cause, s.n
	checksData := c.effect == remove && !c.skipData
	checksBudget := !c.skipBudget && !n.isForced() &&
		!(c.inRollout && p.moduleState(n.now.Placements[s.at[0]].Module).isForced())

	if checksData {
		w = p.checkModules(s, p.handOverBlocker)
	}
	if w.reason == "" && checksBudget && c.wholeNode {
		w = p.nodeBlocker(s)
	}
	if w.reason == "" && checksBudget {
		w = p.checkModules(s, func(k *moduleState, n *node, at ...int) string {
			return p.disruptionBlocker(k, n, c, at...)
		})
	}
	if w.reason == "" && checksData {
		w = p.checkModules(s, p.dataBlocker)
	}
	if w.reason == "" && s.ready != nil {
		w.reason = s.ready()
	}
	if w.reason == "" && c.dns != "" {
		w.reason = p.dnsBlocker(n, c.dns, s.leavingDNS()...)
		w.withdrawing = w.reason != ""
	}
	if w.reason == "" {
		p.carryOut(s)
	}
	return w
}

// nodeBlocker returns why the fleet cannot spare the node of a stop now. It is zero if the fleet can.
func (p *plan) nodeBlocker(s stop) stopWait {
	if s.cause.effect == reserve && !s.cause.skipWindow && p.in.Window.Closed {
		p.retryAt(p.in.Window.OpensAt)
		return stopWait{rollout: s.rollout, reason: "the maintenance window is " + p.in.Window.String() +
			"; to go on now, use muster rollout resume " + s.rollout + " --ignore-windows --reason TEXT"}
	}
	reason := p.fleetBudgetBlocker(s.n)
	if reason == "" && s.cause.effect != remove { // a node that is being removed leaves its quorum later
		reason = p.quorumBlocker(s.n, nil)
	}
	if reason == "" && s.cause.effect == reserve {
		reason = p.migrationBlocker(s.n)
	}
	return stopWait{reason: reason}
}

// checkModules runs a check for each module among the placements of a stop, and returns the first
// objection. It asks them all, so that all evidence is requested at once.
func (p *plan) checkModules(s stop, check func(*moduleState, *node, ...int) string) (first stopWait) {
	placements := s.n.now.Placements
	for i, at := range s.at {
		name := placements[at].Module
		sameModule := func(other int) bool { return placements[other].Module == name }
		if slices.ContainsFunc(s.at[:i], sameModule) {
			continue
		}
		group := slices.DeleteFunc(slices.Clone(s.at[i:]), func(other int) bool { return !sameModule(other) })
		if reason := check(p.moduleState(name), s.n, group...); reason != "" {
			first = cmp.Or(first, stopWait{reason: reason, placement: &placements[at]})
		}
	}
	return first
}

// leavingDNS returns the placements that a stop takes out of DNS. A drain also takes those that
// keep running, because the node may be rebooted or switched off next.
func (s stop) leavingDNS() []int {
	if s.cause.effect != pause {
		return s.at
	}
	return s.n.selectPlacements(runsInPlace)
}

func (p *plan) carryOut(s stop) {
	if s.cause.effect == reserve {
		p.takeNode(s.n.index)
	}
	if s.cause.effect == pause && len(s.at) > 0 {
		p.markDrained(s.n)
	}
	for _, at := range s.at {
		switch s.cause.effect {
		case restart:
			p.restartPlacement(s.n, at)
		case pause:
			p.pausePlacement(s.n, at)
		case halt:
			pl := p.holdPlacement(s.n, at)
			p.reportDone(s.n.subjectOf(pl), "%s on %s is stopped: an operator asked for it; its capacity stays reserved", pl.Name, s.n.title())
		case withhold:
			p.holdPlacement(s.n, at)
			pl := &s.n.now.Placements[at]
			p.reportDone(s.n.subjectOf(pl), "%s on %s is held back: %s", pl.Name, s.n.title(), s.why)
		case remove:
			p.removePlacement(s.n, at, s.why)
		}
	}
}

// markDrained gives up a node for its drain. None of its placements counts toward a module's minimum
// any longer, even one that keeps running or has yet to move, because the node may be switched off next.
func (p *plan) markDrained(n *node) {
	for at := range n.now.Placements {
		if k := p.moduleState(n.now.Placements[at].Module); k.evidence != nil {
			p.discount(k.evidence, k, n, at)
		}
	}
	n.drained = true
}

// pausePlacement declares a placement as stopped for its node's drain, unless it keeps running.
func (p *plan) pausePlacement(n *node, at int) {
	if pl := &n.now.Placements[at]; p.runsWhileDrained(pl) {
		p.moduleState(pl.Module).tasks.disrupted = true
		return
	}
	pl := p.holdPlacement(n, at)
	p.reportDone(n.subjectOf(pl), "%s on %s is stopped for the drain; its capacity stays reserved", pl.Name, n.title())
	p.markUnavailable(n)
}

// holdPlacement makes a declared placement one that keeps its capacity but does not run.
func (p *plan) holdPlacement(n *node, at int) *api.BlueprintPlacement {
	p.markDown(n, at)
	pl := n.editPlacement(at)
	pl.State, pl.AsOf, pl.Unverified = api.PlacementReserved, n.bumpGeneration(), nil
	p.advanceRunState(n, pl, lifecycle.StopPlacement)
	p.moduleState(pl.Module).markChanged(n.index)
	return pl
}

// removePlacement ends a placement deliberately and reports the reason.
func (p *plan) removePlacement(n *node, at int, reason string) {
	pl := &n.now.Placements[at]
	k := p.moduleState(pl.Module)
	counted := p.isWithdrawn(pl, api.WithdrawForRemoval)
	p.reportDone(n.subjectOf(pl), "%s on %s is removed: %s", pl.Name, n.title(), reason)
	p.endPlacement(n, at, api.PlacementRemoved)
	if !counted && !n.now.Placements[at].Gone() {
		k.countRemoval(n)
	}
}

// countRemoval gives a placement on node n that begins to leave its place in the batch of removals.
func (k *moduleState) countRemoval(n *node) {
	if k.removing >= 0 && n.isReachable() {
		k.removing++
	}
}
