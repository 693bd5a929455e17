package planner

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// removeUnwanted removes the placements of modules that are no longer desired.
func (p *plan) removeUnwanted() {
	var names []string
	for name, mod := range p.moduleStates {
		if mod.desired == nil && len(mod.placements) > 0 {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	// Take the placements out of DNS first. The result says, by module, why its removal must still wait.
	waits := p.withdrawUnwanted(names)
	for _, name := range names {
		if reason := waits[name]; reason != "" {
			p.reportWait(subject{module: name}, moduleRemovalWaits, name, reason)
			continue
		}
		p.removeModule(p.moduleStates[name])
	}
}

// removeModule removes the placements of a module that is no longer desired and has been withdrawn from
// DNS. It marks those with data as Retained, so that they return if the module is deployed again.
func (p *plan) removeModule(mod *moduleState) {
	// If the first replica was lost before any other had joined it, the others have no data. Retaining
	// them would keep the module from ever starting again, because only a first replica may start empty.
	moduleHasData := p.anyPlacement(mod.placements, p.mayHoldData)
	wasLive := map[string]bool{} // by placement ID
	for _, r := range mod.placements {
		if _, pl := p.resolve(r); !pl.HasEnded() {
			wasLive[pl.ID] = true
		}
	}
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		// Skip a node whose placements must not change in this pass. Also skip a virtual machine that is
		// being migrated, until it is settled which node has it.
		if pl.HasEnded() || n.fallback.level >= fallbackPlacements || pl.InMigration() {
			continue
		}
		if reason := p.networkRemovalWait(mod, n, pl); reason != "" {
			p.reportWait(n.subjectOf(pl), placementRemovalWaits, pl.Name, n.title(), reason)
			continue
		}
		// A replacement that is not up yet has no data of its own. The placement that it replaces is retained.
		isArriving := pl.State == api.PlacementReserved && !pl.IsSuspended() && wasLive[pl.Replaces]
		hasOwnData := pl.Since > 0 && !pl.Abandoned && !isArriving
		retain := moduleHasData && hasOwnData && p.versionOf(pl).HoldsData()
		if reason := p.stopPlacement(forModuleRemoval, r, "its module is no longer desired"); reason != "" {
			p.reportWait(n.subjectOf(pl), placementRemovalWaits, pl.Name, n.title(), reason)
			continue
		}
		n.editPlacement(r.at).Retained = retain
	}
}

// mayHoldData reports whether a placement may have data of its own, because it has been up or was
// allowed to start empty. A replica that has yet to copy its data from another has none.
func (p *plan) mayHoldData(pl *api.BlueprintPlacement) bool {
	if !pl.Declared() {
		return pl.IsSuspendedAfterStart() || pl.Retained
	}
	joinsOthers := !pl.First && pl.Guest == "" && p.isReplica(pl)
	return !joinsOthers || !isInFirstStart(pl)
}

// restoreRetained brings back the placements that held data when their module was removed, once the
// module is desired again. They return as suspended (reserved but not running), and later steps of the
// planning pass start them.
func (p *plan) restoreRetained() {
	for _, mod := range p.order {
		// Placements return only just after their module is deployed again, when it has no rollout yet.
		// Modules of virtual machines are checked in every pass, because a virtual machine can also return
		// when the removal of its node is canceled.
		if mod.desired == nil || p.moduleRollouts[mod.name] != nil && mod.guests == nil {
			continue
		}
		for _, r := range mod.placements {
			n, pl := p.resolve(r)
			if !pl.Retained {
				continue
			}
			// Another placement may have taken the port while the module was removed.
			port := pl.Port
			hasPort := func(other *api.BlueprintPlacement) bool {
				return other.Port == port && other.ID != pl.ID && !other.Gone()
			}
			if port != 0 && n.anyPlacement(hasPort) {
				port = n.freePort(mod.desired.Ports)
				if port == 0 {
					p.reportRefusal(n.subjectOf(pl), returnLacksPorts, pl.Name, n.title())
					continue
				}
			}
			pl = n.editPlacement(r.at)
			pl.State, pl.Port = api.PlacementReserved, port
			pl.Retained, pl.Replaces = false, ""
			p.advanceRunState(n, pl, lifecycle.ReturnPlacement)
			p.reportDone(n.subjectOf(pl), returnedToData, pl.Name, n.title())
			if pl.Transient == "" || n.input == nil || n.diskInService(pl.Transient) {
				continue
			}
			if other := p.otherTransient(n, pl); other != "" {
				p.switchTransient(forCatchUp, n, r.at, other, "its transient disk is no longer in service")
			}
		}
	}
}

// placeEverywhere plans the modules of the given kind that run on each node or each
// disk.
func (p *plan) placeEverywhere(kind api.PlacementKind) {
	for _, mod := range p.order {
		if mod.desired != nil && mod.desired.Copies() == 0 && kindOf(mod.desired) == kind {
			p.placeOnAllNodes(mod)
		}
	}
}

// placeOnAllNodes plans a per-node or per-disk module on every node.
func (p *plan) placeOnAllNodes(mod *moduleState) {
	type nodeWork struct {
		node     int
		existing []placementRef
	}
	var failing []nodeWork
	remaining := mod.placements // sorted by node; the placements created below are not part of it
	for i := range p.nodes {
		count := 0
		for count < len(remaining) && remaining[count].node == i {
			count++
		}
		existing := remaining[:count]
		remaining = remaining[count:]
		if mod.canaryPassed() || !p.nodes[i].isFailing(mod.name) {
			p.placeOnNode(mod, i, existing)
		} else {
			failing = append(failing, nodeWork{i, existing})
		}
	}
	for _, f := range failing { // these come last, so that the canary (the rollout's first trial) runs on another node
		p.placeOnNode(mod, f.node, f.existing)
	}
	p.reportNoFit(mod)
}

// reportNoFit reports a module that has no placement and fits no node. It says nothing if some node
// fits, because the report then already says why the module is not placed there.
func (p *plan) reportNoFit(mod *moduleState) {
	if p.anyPlacement(mod.placements, isNotGone) {
		return
	}
	for i := range p.nodes {
		if p.misfitReason(&p.nodes[i], mod.desired) == nil {
			return
		}
	}
	whyNot := func(i int) rejection { return p.misfitReason(&p.nodes[i], mod.desired) }
	p.reportRefusal(subject{module: mod.name}, moduleFitsNowhere, mod.name, p.summarizeRejections(whyNot))
	p.adviseNodes(mod.desired, 0, 1, whyNot)
}

// misfitReason returns why a per-node or per-disk module does not fit node n, or nil if
// it does.
func (p *plan) misfitReason(n *node, m *module.Module) rejection {
	if reason := n.ineligibleReason(m); reason != nil {
		return reason
	}
	if reason := p.unmetRequirement(n, m); reason != nil || !m.Place.EachDisk {
		return reason
	}
	var reason rejection = usableDiskMissing
	for i := range n.input.Disks {
		d := &n.input.Disks[i]
		if !n.diskUsable(d) {
			continue
		}
		switch {
		case !m.Place.WhereDisk.Matches(d.Labels):
			reason = labeledDiskMissing
		case p.diskHolder(n, d, m, p.diskUse(m, module.DurableDisk), "") != nil:
			reason = freeDiskMissing
		default:
			return nil
		}
	}
	return p.noDiskReason(n, m, module.DurableDisk, reason)
}

// placeOnNode plans a per-node or per-disk module on node i. existing holds the module's placements
// on that node.
func (p *plan) placeOnNode(mod *moduleState, i int, existing []placementRef) {
	n, m := &p.nodes[i], mod.desired
	if n.mustKeepPlacements() || n.hasLeftFleet() {
		return
	}
	if len(existing) == 0 && p.awaitNewNode(mod, n) {
		return
	}
	if !m.Place.EachDisk {
		p.reconcileSlot(mod, i, "", existing)
		return
	}
	for d := range n.input.Disks {
		disk := &n.input.Disks[d]
		var onDisk []placementRef
		for _, r := range existing {
			if n.planned.Placements[r.at].Disk == disk.ID {
				onDisk = append(onDisk, r)
			}
		}
		about := subject{node: n.planned.ID, disk: disk.ID, module: mod.name}
		switch {
		case len(onDisk) > 0 || n.diskUsable(disk):
			p.reconcileSlot(mod, i, disk.ID, onDisk)
		case n.wouldUseIfHealthy(disk, m) && n.ineligibleReason(m) == nil && p.unmetRequirement(n, m) == nil:
			p.reportWait(about, failingDiskSkipped, mod.name, disk.title(), n.title())
		case disk.isFreeInService() && !n.diskAttached(disk.ID) && n.ineligibleReason(m) == nil:
			p.reportWait(about, pendingOnDetachedDisk, mod.name, disk.title(), n.title())
		}
	}
}

// reconcileSlot plans a module's single placement on node i, or on the disk with the given ID if
// that is not "". existing holds the module's placements there, including those that have ended. It
// creates, starts or removes the placement, depending on whether the module's labels select the node
// and disk.
func (p *plan) reconcileSlot(mod *moduleState, i int, disk string, existing []placementRef) {
	n, m := &p.nodes[i], mod.desired
	selected := n.input.matches(m.Place.Where)
	if d := n.disk(disk); d != nil {
		selected = selected && m.Place.WhereDisk.Matches(d.Labels)
	}
	awaitsPredecessor := false // an ended placement is still in the way of a new one
	for _, r := range existing {
		_, pl := p.resolve(r)
		switch {
		case pl.Gone() && pl.Forget == nil:
			// This placement no longer blocks a new one. It would while its forget command is pending, which
			// tells the application to drop the ended member: a new placement has the same name and disk, so
			// the application could drop the wrong one.
		case pl.HasEnded():
			// Wait for the ended placement to go. The exception is a network configuration whose removal the
			// node has reverted: if the module is selected again, a new placement takes it over.
			awaitsPredecessor = awaitsPredecessor || !selected || !p.giveUpNetworkRemoval(n, r.at)
		case !selected && pl.Declared() && n.input.Disconnected:
			// The placement may still be serving clients. While its node is disconnected, the planner cannot
			// tell whether removing it would exceed the disruption budget.
			p.reportWait(n.subjectOf(pl), mismatchAwaitsConnection, pl.Name, n.title())
			mod.deferred = append(mod.deferred, n.planned.ID)
			return
		case !selected && n.input.Paused:
			p.reportWait(n.subjectOf(pl), mismatchRemovalWaits, pl.Name, n.title(), configPausedReason)
			mod.deferred = append(mod.deferred, n.planned.ID)
			return
		case !selected:
			if reason := p.removeUnselected(mod, r, "the labels no longer match"); reason != "" {
				mod.unremoved++
				p.reportWait(n.subjectOf(pl), mismatchRemovalWaits, pl.Name, n.title(), reason)
			}
			return
		case pl.IsSuspended():
			// If its disk is being removed, remove it at once. Starting it first would be pointless.
			mustLeaveDisk := n.disk(pl.Disk).isReleased() && !p.needsEvacuation(pl)
			if mustLeaveDisk && p.stopPlacement(forDeparture, r, "its disk is being removed") == "" {
				return
			}
			p.startSuspended(mod, r)
			return
		default:
			return
		}
	}
	if selected {
		p.placeNew(mod, i, disk, awaitsPredecessor)
	}
}

// startSuspended declares a suspended placement (reserved but not running, such as one that a drain has
// paused) as running. It reports whether it did.
func (p *plan) startSuspended(mod *moduleState, r placementRef) bool {
	n, pl := p.resolve(r)
	if n.isUnapproved() || n.mustKeepModule(mod.name) || n.isStoppedByOperator(pl) {
		return false
	}
	switch n.input.Policy {
	case api.PolicyQuiesce:
		if !p.runsWhileDrained(pl) {
			return false
		}
	case api.PolicyGracefulRemove:
		// On a node that is being removed, a placement starts again only so that data can be handed over.
		if pl.RunState == api.RunUnstarted || n.planned.State == api.NodeQuiesced || !p.runsToEvacuate(n) {
			return false
		}
	}
	if w := p.startBlocker(mod, n, pl); w.reason != "" {
		if p.cannotStartToEvacuate(mod, r) {
			p.reportRefusal(n.subjectOf(pl),
				evacuationExceedsCopies,
				pl.Name, n.title(), mod.name, api.Count(mod.desired.Copies(), "placement"), pl.Name)
			return false
		}
		p.reportStartWait(n.subjectOf(pl), w, pendingOnNode, pl.Name, n.title())
		return false
	}
	if pl.RunState == api.RunUnstarted && p.isExclusive(pl) {
		if reason := p.destinationWait(n); reason != "" {
			p.reportWait(n.subjectOf(pl), pendingOnNode, pl.Name, n.title(), reason)
			return false
		}
	}
	hasRun := pl.IsSuspendedAfterStart()
	pl = p.restartPlacement(n, r.at)
	pl.AsOf = 0
	p.advanceRunState(n, pl, lifecycle.StartPlacement)
	// Decide whether the placement gets the module version that new placements get.
	// One that has run before keeps its old version until the rollout has shown that the desired one works.
	takesStartVersion := !hasRun || mod.mayGetDesiredVersion(n) || p.isSurplusCanary(mod, pl)
	takesStartVersion = takesStartVersion && !n.input.Paused
	if takesStartVersion && (pl.Version == mod.startVersion.Version || p.updateBlocker(n, pl, mod.startVersion) == nil) {
		p.setVersion(n, pl, mod.startVersion.Version)
	}
	mod.markChanged(r.node)
	p.reportDone(n.subjectOf(pl), placementStarting, pl.Name, n.title())
	return true
}

// countUnplaced records that node n has yet to get its placement. That keeps the module's rollout from
// completing, unless the node is unreachable.
func (mod *moduleState) countUnplaced(n *node) {
	if n.isReachable() {
		mod.unplaced++
	} else {
		mod.deferred = append(mod.deferred, n.planned.ID)
	}
}

// placeNew creates a module's placement on node i, or on the disk with the given ID if that is not
// "". If it cannot, it reports why, unless the module simply does not apply to that node or disk.
// awaitsPredecessor says that an ended placement is still in the way.
func (p *plan) placeNew(mod *moduleState, i int, disk string, awaitsPredecessor bool) {
	n, m := &p.nodes[i], mod.startVersion
	d := n.disk(disk)
	ineligible, deferred := n.eligibility(m)
	if p.invalid.modules[mod.name] || ineligible != nil && !deferred {
		return
	}
	if p.unmetRequirement(n, m) != nil || d != nil && !n.diskUsable(d) {
		return
	}

	// The module applies here. Check what it has to wait for.
	about := subject{node: n.planned.ID, disk: disk, module: mod.name}
	if d != nil {
		if holder := p.diskHolder(n, d, m, p.diskUse(m, module.DurableDisk), ""); holder != nil {
			p.reportNote(about, takenDiskSkipped, mod.name, d.title(), n.title(), holder)
			return
		}
	}
	if deferred { // the node is cordoned, drained, paused or faulty, and gets the module once that ends
		mod.deferred = append(mod.deferred, n.planned.ID)
		p.reportWait(about, pendingOnIneligibleNode, mod.name, n.title(), ineligible)
		return
	}
	if awaitsPredecessor { // the report already says what the ended placement waits for
		mod.countUnplaced(n)
		return
	}
	if kindOf(m) == api.PlacementPerDisk {
		if reason := p.initializationWait(n); reason != "" {
			mod.countUnplaced(n)
			p.reportWait(about, pendingOnDisk, mod.name, n.diskTitle(disk), n.title(), reason)
			return
		}
	}
	if p.blockedByDependency(m, about, mod.name+" on "+n.title()) {
		mod.unplaced++
		return
	}
	// If the module was pinned to another node before, and the data there has no known copy, a new
	// placement would start empty. An operator must give up that data first.
	if other, pl := p.unpinnedData(mod); pl != nil {
		mod.unplaced++
		p.reportReleaseNeeded(other, pl, noEvidence)
		p.reportWait(about, pendingWithoutData, mod.name, n.title(), other.nameOf(pl), other.title())
		return
	}

	// Check the node's capacity, and then whether the rollout allows another placement.
	p.computeCapacity()
	shortfall := p.capacityShortfall(n, m)
	if shortfall == nil && d != nil {
		if free, _ := p.diskUsage(n, d); free < m.Requests.DurableMiB {
			shortfall = diskSpaceShort.with(d.title())
		}
	}
	if isEndingConflict(shortfall) {
		mod.countUnplaced(n)
		p.reportWait(about, pendingOnIneligibleNode, mod.name, n.title(), shortfall)
		return
	}
	if shortfall != nil {
		mod.refused = true
		p.reportRefusal(about, nodeRejectsModule, mod.name, n.title(), shortfall)
		p.adviseSetting(shortfall)
		return
	}
	reason := p.newPlacementWait(mod, n)
	if reason == "" && !mod.isForced() {
		reason = p.agentRestartBlocker(mod, n)
	}
	if reason != "" {
		mod.countUnplaced(n)
		p.reportWait(about, pendingOnNode, mod.name, n.title(), reason)
		p.reportTurn(&mod.moduleRollout, n, reason)
		return
	}

	pl := p.createPlacement(i, mod, m, api.BlueprintPlacement{Disk: disk})
	mod.progress.total++
	if pl.IsSuspended() {
		p.reportDone(n.subjectOf(pl), reservedByRule, pl.Name, n.title(), mod.name, describePlacement(m))
		p.reuseData(n, pl)
		// The placement was only reserved because it may not start yet. This call reports why.
		p.startSuspended(mod, mod.placements[len(mod.placements)-1])
		return
	}
	if m == mod.desired && n.isReachable() {
		mod.countChange() // the rollout has one more updated placement to verify
	}
	where := n.title()
	if disk != "" {
		where += ", disk " + n.diskTitle(disk)
	}
	p.reportDone(n.subjectOf(pl), scheduledByRule, pl.Name, where, mod.name, describePlacement(m), n.encryptionNote(pl))
	p.reuseData(n, pl)
}

// placePinned plans the modules that are pinned to specific nodes.
func (p *plan) placePinned() {
	for _, mod := range p.order {
		if mod.desired == nil || len(mod.desired.Place.Pinned) == 0 {
			continue
		}
		byNode := map[int][]placementRef{}
		for _, r := range mod.placements {
			byNode[r.node] = append(byNode[r.node], r)
		}
		for _, id := range mod.desired.Place.Pinned {
			n := p.findNode(id)
			if n == nil || n.hasLeftFleet() {
				mod.refused = true
				p.reportRefusal(subject{node: id, module: mod.name}, pinnedNodeUnknown, mod.name, id)
				continue
			}
			p.placePinnedOnNode(mod, n.index, byNode[n.index])
		}

		// Remove the placements on nodes that are no longer pinned.
		for _, r := range slices.Clone(mod.placements) {
			n, pl := p.resolve(r)
			if !pl.HasEnded() && n.fallback.level < fallbackPlacements && !isPinnedTo(mod.desired, n) {
				reason := p.repinWait(mod, r)
				if reason == "" {
					reason = p.removeUnselected(mod, r, "it is no longer pinned there")
				}
				if reason != "" {
					mod.unremoved++
					p.reportWait(n.subjectOf(pl), unpinnedRemovalWaits, pl.Name, n.title(), reason)
				}
			}
		}
	}
}

func isPinnedTo(m *module.Module, n *node) bool { return slices.Contains(m.Place.Pinned, n.planned.ID) }

// repinWait returns why the given placement must stay although its module is no longer pinned to its
// node, or "". The placement stays until the module has proved healthy on every node that is pinned now.
// A module that must not run twice has to stop the old placement before it starts a new one, so it waits
// only until a placement is reserved on each of those nodes, and they respond.
func (p *plan) repinWait(mod *moduleState, old placementRef) string {
	// There is no need to wait if the placement serves no clients, or if an operator has forced the rollout.
	if mod.desired.StartsFirst() && !p.nodes[old.node].needsBudget(old.at) || mod.isForced() {
		return ""
	}
	for _, id := range mod.desired.Place.Pinned {
		takesOver := func(r placementRef) bool {
			n, pl := p.resolve(r)
			if n.planned.ID != id {
				return false
			}
			isReserved := !mod.desired.StartsFirst() && !pl.HasEnded()
			return n.isVerified(r.at) || isReserved && p.destinationWait(n) == ""
		}
		if !slices.ContainsFunc(mod.placements, takesOver) {
			return "it is not up on pinned node " + id + " yet"
		}
	}
	return ""
}

// placePinnedOnNode plans a module on node i, to which it is pinned. existing holds the module's
// placements on that node.
func (p *plan) placePinnedOnNode(mod *moduleState, i int, existing []placementRef) {
	n := &p.nodes[i]
	if !p.anyPlacement(existing, isNotGone) {
		if p.awaitNewNode(mod, n) {
			return
		}
		if reason := cmp.Or(p.misfitReason(n, mod.desired), n.staleDataReason(mod.name)); reason != nil {
			mod.refused = true
			p.reportRefusal(subject{node: n.planned.ID, module: mod.name},
				pinnedNodeRejectsModule, mod.name, n.title(), reason)
			p.adviseSetting(reason)
			return
		}
	}
	if !n.mustKeepPlacements() {
		p.reconcileSlot(mod, i, "", existing)
	}
}
