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
	for name, k := range p.moduleStates {
		if k.desired == nil && len(k.all) > 0 {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	waits := p.withdrawUnwanted(names)
	for _, name := range names {
		if reason := waits[name]; reason != "" {
			p.reportWait(subject{module: name}, "module %s is not removed yet: %s", name, reason)
			continue
		}
		p.removeModule(p.moduleStates[name])
	}
}

// removeModule removes the placements of a module that is no longer desired, and has left DNS. It
// marks those with data as retained, so that they return if the module is deployed again.
func (p *plan) removeModule(k *moduleState) {
	// If the first replica was lost before any other had joined it, the others have no data. Retaining
	// them would keep the module from ever starting again, because only a first replica may start empty.
	moduleHasData := p.anyPlacement(k.all, p.mayHoldData)
	wasLive := map[string]bool{} // by placement ID
	for _, r := range k.all {
		if _, pl := p.at(r); !pl.HasEnded() {
			wasLive[pl.ID] = true
		}
	}
	for _, r := range k.all {
		n, pl := p.at(r)
		// A migration must first settle which node has the guest.
		if pl.HasEnded() || n.fallback.level >= fallbackPlacements || pl.InMigration() {
			continue
		}
		if reason := p.networkRemovalWait(k, n, pl); reason != "" {
			p.reportWait(n.subjectOf(pl), "%s is not removed from %s yet: %s", pl.Name, n.title(), reason)
			continue
		}
		// A replacement that is not up yet has no data of its own. The placement that it replaces is retained.
		isArriving := pl.State == api.PlacementReserved && !pl.IsSuspended() && wasLive[pl.Replaces]
		hasOwnData := pl.Since > 0 && !pl.Abandoned && !isArriving
		retain := moduleHasData && hasOwnData && p.versionOf(pl).HoldsData()
		if p.stopPlacement(forModuleRemoval, r, "its module is no longer desired") == "" {
			n.editPlacement(r.at).Retained = retain
		}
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
// module is desired again. They return as suspended, and later steps start them.
func (p *plan) restoreRetained() {
	for _, k := range p.order {
		// A module that has just been deployed again has no rollout yet. A guest can also return later, when
		// the removal of its node is canceled.
		if k.desired == nil || p.moduleRollouts[k.name] != nil && k.guests == nil {
			continue
		}
		for _, r := range k.all {
			n, pl := p.at(r)
			if !pl.Retained {
				continue
			}
			// Another placement may have taken its port meanwhile.
			port := pl.Port
			hasPort := func(other *api.BlueprintPlacement) bool {
				return other.Port == port && other.ID != pl.ID && !other.Gone()
			}
			if port != 0 && n.anyPlacement(hasPort) {
				port = n.freePort(k.desired.Ports)
				if port == 0 {
					p.reportRefusal(n.subjectOf(pl), "%s cannot return to its data on %s: the node is out of free ports", pl.Name, n.title())
					continue
				}
			}
			pl = n.editPlacement(r.at)
			pl.State, pl.Port = api.PlacementReserved, port
			pl.Retained, pl.Replaces = false, ""
			p.advanceRunState(n, pl, lifecycle.ReturnPlacement)
			p.reportDone(n.subjectOf(pl), "%s returns to %s, where its data is", pl.Name, n.title())
			if pl.Transient == "" || n.in == nil || n.diskInService(pl.Transient) {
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
	for _, k := range p.order {
		if k.desired != nil && k.desired.Copies() == 0 && kindOf(k.desired) == kind {
			p.placeOnAllNodes(k)
		}
	}
}

// placeOnAllNodes plans a per-node or per-disk module on every node.
func (p *plan) placeOnAllNodes(k *moduleState) {
	type nodeWork struct {
		node     int
		existing []ref
	}
	var failing []nodeWork
	remaining := k.all // sorted by node; the placements created below are not part of it
	for i := range p.nodes {
		count := 0
		for count < len(remaining) && remaining[count].node == i {
			count++
		}
		existing := remaining[:count]
		remaining = remaining[count:]
		if k.canaryPassed() || !p.nodes[i].isFailing(k.name) {
			p.placeOnNode(k, i, existing)
		} else {
			failing = append(failing, nodeWork{i, existing})
		}
	}
	for _, f := range failing { // failing nodes come last, so that another node becomes the canary
		p.placeOnNode(k, f.node, f.existing)
	}
	p.reportNoFit(k)
}

// reportNoFit reports a module that has no placement and fits no node. If some node
// fits, the module was placed or the reason is already in the report.
func (p *plan) reportNoFit(k *moduleState) {
	if p.anyPlacement(k.all, isNotGone) {
		return
	}
	for i := range p.nodes {
		if p.misfitReason(&p.nodes[i], k.desired) == nil {
			return
		}
	}
	summary := p.summarizeRejections(func(i int) rejection { return p.misfitReason(&p.nodes[i], k.desired) })
	p.reportRefusal(subject{module: k.name}, "cannot place %s: %s", k.name, summary)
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
	for i := range n.in.Disks {
		d := &n.in.Disks[i]
		if !n.diskUsable(d) {
			continue
		}
		switch {
		case !module.Selects(m.Place.WhereDisk, d.Labels):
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
func (p *plan) placeOnNode(k *moduleState, i int, existing []ref) {
	n, m := &p.nodes[i], k.desired
	if n.keepsPlacements() || n.isGone() {
		return
	}
	if !m.Place.EachDisk {
		p.reconcileSlot(k, i, "", existing)
		return
	}
	for d := range n.in.Disks {
		disk := &n.in.Disks[d]
		var onDisk []ref
		for _, r := range existing {
			if n.now.Placements[r.at].Disk == disk.ID {
				onDisk = append(onDisk, r)
			}
		}
		about := subject{node: n.now.ID, disk: disk.ID, module: k.name}
		switch {
		case len(onDisk) > 0 || n.diskUsable(disk):
			p.reconcileSlot(k, i, disk.ID, onDisk)
		case n.wouldUseIfHealthy(disk, m) && n.ineligibleReason(m) == nil && p.unmetRequirement(n, m) == nil:
			p.reportWait(about, "%s is not placed on disk %s of %s: the disk is failing", k.name, disk.title(), n.title())
		case disk.isFreeInService() && !n.diskAttached(disk.ID) && n.ineligibleReason(m) == nil:
			p.reportWait(about, "%s is pending on disk %s of %s: the disk is not attached", k.name, disk.title(), n.title())
		}
	}
}

// reconcileSlot plans a module's single placement on node i, or on the disk with the given ID if
// that is not "". existing holds the module's placements there, including those that have ended. It
// creates, starts or removes the placement, depending on whether the module's labels select the node
// and disk.
func (p *plan) reconcileSlot(k *moduleState, i int, disk string, existing []ref) {
	n, m := &p.nodes[i], k.desired
	selected := module.Selects(m.Place.Where, n.in.Labels)
	if d := n.disk(disk); d != nil {
		selected = selected && module.Selects(m.Place.WhereDisk, d.Labels)
	}
	awaitsPredecessor := false // an ended placement is still in the way of a new one
	for _, r := range existing {
		_, pl := p.at(r)
		switch {
		case pl.Gone() && pl.Forget == nil:
			// It is out of the way. A pending forget task would still block: a new placement has the same name
			// and disk, so the task could make the application forget the wrong one.
		case pl.HasEnded():
			awaitsPredecessor = awaitsPredecessor || !selected || !p.abandonNetworkRemoval(n, r.at)
		case !selected && pl.Declared() && n.in.Disconnected:
			// It may be serving clients, and the budget cannot tell whether it is needed.
			p.reportWait(n.subjectOf(pl), "%s on %s no longer matches the labels, but cannot be removed yet: its node is disconnected", pl.Name, n.title())
			k.deferred = append(k.deferred, n.now.ID)
			return
		case !selected:
			if reason := p.removeUnselected(k, r, "the labels no longer match"); reason != "" {
				k.unremoved++
				p.reportWait(n.subjectOf(pl), "%s on %s no longer matches the labels, but cannot be removed yet: %s", pl.Name, n.title(), reason)
			}
			return
		case pl.IsSuspended():
			// If its disk is being removed, remove it at once. Starting it first would be pointless.
			mustLeaveDisk := n.disk(pl.Disk).isReleased() && !p.needsEvacuation(pl)
			if mustLeaveDisk && p.stopPlacement(forDeparture, r, "its disk is being removed") == "" {
				return
			}
			p.startSuspended(k, r)
			return
		default:
			return
		}
	}
	if selected && !awaitsPredecessor {
		p.placeNew(k, i, disk)
	}
}

// startSuspended declares a suspended placement (reserved but not running, such as one that a drain has
// paused) as running. It reports whether it did.
func (p *plan) startSuspended(k *moduleState, r ref) bool {
	n, pl := p.at(r)
	if n.isFrozen() || n.mustKeepModule(k.name) || n.keepsStopped(pl) {
		return false
	}
	switch n.in.Policy {
	case api.PolicyQuiesce:
		if !p.runsWhileDrained(pl) {
			return false
		}
	case api.PolicyGracefulRemove:
		// On a node that is being removed, a placement starts again only so that data can be handed over.
		if pl.RunState == api.RunUnstarted || n.now.State == api.NodeQuiesced || !p.runsToEvacuate(n) {
			return false
		}
	}
	if w := p.startBlocker(k, n, pl); w.reason != "" {
		p.reportStartWait(n.subjectOf(pl), w, "%s is pending on %s", pl.Name, n.title())
		return false
	}
	hasRun := pl.IsSuspendedAfterStart()
	pl = p.restartPlacement(n, r.at)
	pl.AsOf = 0
	p.advanceRunState(n, pl, lifecycle.StartPlacement)
	// A placement that has run keeps its revision until the rollout has proven the desired one.
	takesStartRevision := !hasRun || k.isProvenFor(n) || p.isSurplusCanary(k, pl)
	if takesStartRevision && (pl.Version == k.starts.Version || p.updateBlocker(n, pl, k.starts) == nil) {
		p.setRevision(n, pl, k.startRevision)
	}
	k.markChanged(r.node)
	p.reportDone(n.subjectOf(pl), "%s is starting on %s", pl.Name, n.title())
	return true
}

// isProvenFor reports whether a stopped placement on node n may get the desired revision: the canary
// has passed, and the rollout is not paused or halted. An unreachable node also waits for the
// rollout to end, because the revision may fail before the node returns.
func (k *moduleState) isProvenFor(n *node) bool {
	if k.starts != k.desired || k.isOnHold() {
		return false
	}
	return n.isReachable() || !k.isRollingOut()
}

// isSurplusCanary reports whether pl should return to the stable revision when it starts again. That
// is so if a drain stopped pl while it was the canary, another placement has become the canary
// since, and pl has no data that the stable revision might be unable to read.
func (p *plan) isSurplusCanary(k *moduleState, pl *api.BlueprintPlacement) bool {
	if !k.isUpdated(pl) || k.canaryPassed() || k.progress.updated < k.desired.Rollout.CanarySize() {
		return false
	}
	return k.desired.RollsBack() || (&service{p: p, k: k}).isActiveReplacement(pl)
}

// placeNew creates a module's placement on node i, or on the disk with the given ID if that is not
// "". If it cannot, it reports why, unless the module simply does not apply to that node or disk.
func (p *plan) placeNew(k *moduleState, i int, disk string) {
	n, m := &p.nodes[i], k.starts
	d := n.disk(disk)
	ineligible, deferred := n.eligibility(m)
	if p.invalid.modules[k.name] || ineligible != nil && !deferred {
		return
	}
	if p.unmetRequirement(n, m) != nil || d != nil && !n.diskUsable(d) {
		return
	}

	// The module applies here. Check what it has to wait for.
	about := subject{node: n.now.ID, disk: disk, module: k.name}
	if d != nil {
		if holder := p.diskHolder(n, d, m, p.diskUse(m, module.DurableDisk), ""); holder != nil {
			p.reportNote(about, "%s is not placed on disk %s of %s: the disk is taken by %s", k.name, d.title(), n.title(), holder)
			return
		}
	}
	if deferred {
		k.deferred = append(k.deferred, n.now.ID)
		p.reportWait(about, "%s is pending on %s: its node is %s", k.name, n.title(), ineligible)
		return
	}
	if kindOf(m) == api.PlacementPerDisk {
		if reason := p.notInitialized(n); reason != "" {
			p.reportWait(about, "%s is pending on disk %s of %s: %s", k.name, n.diskTitle(disk), n.title(), reason)
			return
		}
	}
	if p.blockedByDependency(m, about, k.name+" on "+n.title()) {
		k.unplaced++
		return
	}
	if other, pl := p.unpinnedData(k); pl != nil {
		k.unplaced++
		p.needRelease(other, pl, noEvidence)
		p.reportWait(about, "%s is pending on %s: it would start without the data of %s on %s", k.name, n.title(), pl.Name, other.title())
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
	if shortfall != nil {
		k.refused = true
		p.reportRefusal(about, "cannot place %s on %s: node is %s", k.name, n.title(), shortfall)
		return
	}
	reason := p.newPlacementWait(k, n)
	if reason == "" && !k.isForced() {
		reason = p.agentRestartBlocker(k, n)
	}
	if reason != "" {
		if n.isReachable() {
			k.unplaced++
		} else {
			k.deferred = append(k.deferred, n.now.ID)
		}
		p.reportWait(about, "%s is pending on %s: %s", k.name, n.title(), reason)
		return
	}

	pl := p.createPlacement(i, k, m, api.BlueprintPlacement{Disk: disk})
	k.progress.total++
	if pl.IsSuspended() {
		p.reportDone(n.subjectOf(pl), "%s is reserved on %s: %s runs %s", pl.Name, n.title(), k.name, describePlacement(m))
		p.reuseData(n, pl)
		p.startSuspended(k, k.all[len(k.all)-1]) // reports what it waits for
		return
	}
	if m == k.desired && n.isReachable() {
		k.countChange()
	}
	where := n.title()
	if disk != "" {
		where += ", disk " + n.diskTitle(disk)
	}
	p.reportDone(n.subjectOf(pl), "%s is scheduled on %s: %s runs %s%s", pl.Name, where, k.name, describePlacement(m), n.encryptionNote(pl))
	p.reuseData(n, pl)
}

// activateNodes puts nodes in service once all their base modules are up, and after
// they are resumed.
func (p *plan) activateNodes() {
	for i := range p.nodes {
		n := &p.nodes[i]
		if n.in == nil || n.isGone() {
			continue
		}
		resumes := n.now.State == api.NodeQuiesced &&
			(n.in.Policy == api.PolicyInService || n.in.Policy == api.PolicyNoProvision)
		switch {
		case resumes && n.in.FirstBootWait != "":
			p.reportWait(subject{node: n.now.ID}, "node %s is not in service yet: %s", n.title(), n.in.FirstBootWait)
		case resumes:
			n.now.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.now.ID}, "node %s is back in service", n.title())
		case n.now.State == api.NodeQuiesced && p.runsToEvacuate(n):
			n.now.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.now.ID}, "node %s is no longer drained: its placements must run to hand over their data", n.title())
		case n.now.State == api.NodeInitializing:
			if reason := p.notInitialized(n); reason != "" {
				p.reportWait(subject{node: n.now.ID}, "node %s is not in service yet: %s", n.title(), reason)
				continue
			}
			n.now.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.now.ID}, "node %s is in service: all base modules are up", n.title())
		}
	}
}

// notInitialized returns what a new node waits for before it can enter service, or "" if it is ready
// or is not new.
func (p *plan) notInitialized(n *node) string {
	switch {
	case n.now.State != api.NodeInitializing:
		return ""
	case n.isFrozen():
		return "its registration is " + string(n.in.Registration)
	case n.in.Seen == nil:
		return "its agent has not reported yet"
	case n.in.FirstBootWait != "":
		return n.in.FirstBootWait
	case n.in.Illumos:
		return ""
	case p.quorumWait(n, false) != "":
		return n.in.QuorumWait
	}
	for _, k := range p.order {
		if k.desired == nil || !k.desired.Base {
			continue
		}
		if p.unmetRequirement(n, k.desired) != nil && !n.fallback.modules[k.name] {
			// The module does not apply to the node. But the agent reports its OS profile after its inventory,
			// and until then every need of a module looks unmet.
			lacksProfile := n.in.Seen.Profile.Arch == "" && n.in.InitrdOnlyImage == ""
			if lacksProfile && len(k.desired.Needs) > 0 && module.Selects(k.desired.Place.Where, n.in.Labels) {
				return "it may need " + k.name + ", and its agent has not reported its operating system yet"
			}
			continue
		}
		isUp := func(pl *api.BlueprintPlacement) bool { return pl.Module == k.name && pl.State == api.PlacementPlaced }
		if !n.anyPlacement(isUp) {
			if image := n.in.InitrdOnlyImage; image != "" {
				return "it needs " + k.name + ", and its image " + image + " cannot apply declarations"
			}
			return k.name + " is not up yet"
		}
	}
	return ""
}

// placePinned plans the modules that are pinned to specific nodes.
func (p *plan) placePinned() {
	for _, k := range p.order {
		if k.desired == nil || len(k.desired.Place.Pinned) == 0 {
			continue
		}
		byNode := map[int][]ref{}
		for _, r := range k.all {
			byNode[r.node] = append(byNode[r.node], r)
		}
		for _, id := range k.desired.Place.Pinned {
			n := p.findNode(id)
			if n == nil || n.isGone() {
				k.refused = true
				p.reportRefusal(subject{node: id, module: k.name}, "%s is pinned to node %s, which is not in the fleet", k.name, id)
				continue
			}
			p.placePinnedOnNode(k, n.index, byNode[n.index])
		}

		// Remove the placements on nodes that are no longer pinned.
		for _, r := range slices.Clone(k.all) {
			n, pl := p.at(r)
			if !pl.HasEnded() && n.fallback.level < fallbackPlacements && !isPinnedTo(k.desired, n) {
				reason := p.repinWait(k, r)
				if reason == "" {
					reason = p.removeUnselected(k, r, "it is no longer pinned there")
				}
				if reason != "" {
					k.unremoved++
					p.reportWait(n.subjectOf(pl), "%s is no longer pinned to %s, but cannot be removed yet: %s", pl.Name, n.title(), reason)
				}
			}
		}
	}
}

func isPinnedTo(m *module.Module, n *node) bool { return slices.Contains(m.Place.Pinned, n.now.ID) }

// repinWait returns why placement old must stay although its node is no longer pinned, or "". It
// waits until the module is verified on every pinned node. A module that must not run twice stops
// first, and so needs only a reserved placement there.
func (p *plan) repinWait(k *moduleState, old ref) string {
	if k.desired.StartsFirst() && !p.nodes[old.node].needsBudget(old.at) || k.isForced() {
		return ""
	}
	for _, id := range k.desired.Place.Pinned {
		takesOver := func(r ref) bool {
			n, pl := p.at(r)
			if n.now.ID != id {
				return false
			}
			return n.isVerified(r.at) || !k.desired.StartsFirst() && !pl.HasEnded()
		}
		if !slices.ContainsFunc(k.all, takesOver) {
			return "it is not up on pinned node " + id + " yet"
		}
	}
	return ""
}

// placePinnedOnNode plans a module on node i, to which it is pinned. existing holds the module's
// placements on that node.
func (p *plan) placePinnedOnNode(k *moduleState, i int, existing []ref) {
	n := &p.nodes[i]
	if !p.anyPlacement(existing, isNotGone) {
		if reason := cmp.Or(p.misfitReason(n, k.desired), n.staleDataReason(k.name)); reason != nil {
			k.refused = true
			p.reportRefusal(subject{node: n.now.ID, module: k.name}, "cannot place %s on its pinned node %s: node is %s", k.name, n.title(), reason)
			return
		}
	}
	if !n.keepsPlacements() {
		p.reconcileSlot(k, i, "", existing)
	}
}
