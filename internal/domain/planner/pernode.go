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
		all := p.moduleStates[name].all
		// Replicas whose first member was lost before any joined have nothing to return to.
		// Retaining them would keep the module from ever starting again.
		started := slices.ContainsFunc(all, func(r ref) bool { _, pl := p.at(r); return p.mayHoldData(pl) })
		wasLive := map[string]bool{}
		for _, r := range all {
			if _, pl := p.at(r); !pl.HasEnded() {
				wasLive[pl.ID] = true
			}
		}
		for _, r := range all {
			if n, pl := p.at(r); !pl.HasEnded() && n.fallback.level < fallbackPlacements && !pl.InMigration() { // a migration first settles where the guest is
				if reason := p.networkRemovalWait(p.moduleStates[name], n, pl); reason != "" {
					p.reportWait(n.subjectOf(pl), "%s is not removed from %s yet: %s", pl.Name, n.title(), reason)
					continue
				}
				arriving := pl.State == api.PlacementReserved && !pl.IsSuspended() && wasLive[pl.Replaces]
				hasData := started && p.versionOf(pl).HoldsData() && pl.Since > 0 && !pl.Abandoned && !arriving
				if p.stopPlacement(forModuleRemoval, r, "its module is no longer desired") == "" { // it has left DNS
					n.editPlacement(r.at).Retained = hasData
				}
			}
		}
	}
}

// mayHoldData reports whether a placement has been up, or was allowed to start empty.
func (p *plan) mayHoldData(pl *api.BlueprintPlacement) bool {
	if !pl.Declared() {
		return pl.IsSuspendedAfterStart() || pl.Retained
	}
	return pl.First || pl.Guest != "" || !p.isReplica(pl) || pl.State != api.PlacementReserved || pl.Unverified == nil || pl.Unverified.Restarted
}

// restoreRetained brings back the placements that held data when their module was
// removed, once it is desired again. They start like placements stopped by a drain. A guest can
// also return later, when the removal of its node is canceled.
func (p *plan) restoreRetained() {
	for _, k := range p.order {
		for i := 0; k.desired != nil && (p.moduleRollouts[k.name] == nil || k.guests != nil) && i < len(k.all); i++ {
			n, pl := p.at(k.all[i])
			if !pl.Retained {
				continue
			}
			port := pl.Port
			if port != 0 && slices.ContainsFunc(n.now.Placements, func(o api.BlueprintPlacement) bool { return o.Port == port && o.ID != pl.ID && !o.Gone() }) {
				if port = n.freePort(k.desired.Ports); port == 0 {
					p.reportRefusal(n.subjectOf(pl), "%s cannot return to its data on %s: the node is out of free ports", pl.Name, n.title())
					continue
				}
			}
			pl = n.editPlacement(k.all[i].at)
			pl.State, pl.Retained, pl.Replaces, pl.Port = api.PlacementReserved, false, "", port
			p.advanceRunState(n, pl, lifecycle.ReturnPlacement)
			p.reportDone(n.subjectOf(pl), "%s returns to %s, where its data is", pl.Name, n.title())
			if pl.Transient != "" && n.in != nil && !n.diskInService(pl.Transient) && p.otherTransient(n, pl) != "" {
				p.switchTransient(forCatchUp, n, k.all[i].at, p.otherTransient(n, pl), "its transient disk is no longer in service")
			}
		}
	}
}

// placeEverywhere plans the modules of the given kind that run on each node or each
// disk.
func (p *plan) placeEverywhere(kind api.PlacementKind) {
	for _, k := range p.order {
		if k.desired != nil && len(k.desired.Place.Pinned) == 0 && k.desired.Place.Replicas == 0 && kindOf(k.desired) == kind {
			p.placeOnAllNodes(k)
		}
	}
}

func (p *plan) placeOnAllNodes(k *moduleState) {
	next, was := 0, k.all // sorted by node, except for the placements created below
	var failing []func()
	for i := range p.nodes {
		from := next
		for next < len(was) && was[next].node == i {
			next++
		}
		if there := was[from:next]; k.canaryPassed() || !p.nodes[i].isFailing(k.name) {
			p.placeOnNode(k, i, there)
		} else {
			failing = append(failing, func() { p.placeOnNode(k, i, there) })
		}
	}
	for _, place := range failing { // last, so that another node becomes the canary
		place()
	}
	p.reportNoFit(k)
}

// reportNoFit reports a module that has no placement and fits no node. If some node
// fits, the module was placed or the reason is already in the report.
func (p *plan) reportNoFit(k *moduleState) {
	if slices.ContainsFunc(k.all, func(r ref) bool { _, pl := p.at(r); return !pl.Gone() }) {
		return
	}
	for i := range p.nodes {
		if p.misfitReason(&p.nodes[i], k.desired) == nil {
			return
		}
	}
	p.reportRefusal(subject{module: k.name}, "cannot place %s: %s", k.name, p.summarizeRejections(func(i int) rejection { return p.misfitReason(&p.nodes[i], k.desired) }))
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

// placeOnNode plans a per-node or per-disk module on node i.
func (p *plan) placeOnNode(k *moduleState, i int, there []ref) {
	n, m := &p.nodes[i], k.desired
	if n.keepsPlacements() || n.isGone() {
		return
	}
	if !m.Place.EachDisk {
		p.reconcileSlot(k, i, "", there)
		return
	}
	for d := range n.in.Disks {
		disk := &n.in.Disks[d]
		var here []ref
		for _, r := range there {
			if n.now.Placements[r.at].Disk == disk.ID {
				here = append(here, r)
			}
		}
		switch absent := disk.Policy == api.DiskPolicyInService && disk.State == api.DiskInService && !disk.Member && n.in.Seen != nil && !n.diskAttached(disk.ID); {
		case len(here) > 0 || n.diskUsable(disk):
			p.reconcileSlot(k, i, disk.ID, here)
		case n.wouldUseIfHealthy(disk, m) && n.ineligibleReason(m) == nil && p.unmetRequirement(n, m) == nil:
			p.reportWait(subject{node: n.now.ID, disk: disk.ID, module: k.name}, "%s is not placed on disk %s of %s: the disk is failing", k.name, disk.title(), n.title())
		case absent && n.ineligibleReason(m) == nil:
			p.reportWait(subject{node: n.now.ID, disk: disk.ID, module: k.name}, "%s is pending on disk %s of %s: the disk is not attached", k.name, disk.title(), n.title())
		}
	}
}

// reconcileSlot plans a module's single placement on a node, or on one of its disks.
func (p *plan) reconcileSlot(k *moduleState, i int, disk string, there []ref) {
	n, m := &p.nodes[i], k.desired
	selected := module.Selects(m.Place.Where, n.in.Labels)
	if d := n.disk(disk); d != nil {
		selected = selected && module.Selects(m.Place.WhereDisk, d.Labels)
	}
	going := false
	for _, r := range there {
		_, pl := p.at(r)
		switch {
		case pl.Gone() && pl.Forget == nil: // otherwise its successor, of the same name and disk, could be forgotten
		case pl.HasEnded():
			going = going || !selected || !p.abandonNetworkRemoval(n, r.at)
		case !selected && pl.Declared() && n.in.Disconnected: // it may be serving, and the budget cannot tell
			p.reportWait(n.subjectOf(pl), "%s on %s no longer matches the labels, but cannot be removed yet: its node is disconnected", pl.Name, n.title())
			k.deferred = append(k.deferred, n.now.ID)
			return
		case !selected:
			if reason := p.removeUnselected(k, r, "the labels no longer match"); reason != "" {
				k.unremoved++
				p.reportWait(n.subjectOf(pl), "%s on %s no longer matches the labels, but cannot be removed yet: %s", pl.Name, n.title(), reason)
			}
			return
		case pl.IsSuspended() && n.disk(pl.Disk).isReleased() && !p.needsEvacuation(pl) &&
			p.stopPlacement(forDeparture, r, "its disk is being removed") == "": // no point in restarting it just to remove it
			return
		default:
			if pl.IsSuspended() {
				p.startSuspended(k, r)
			}
			return
		}
	}
	if selected && !going {
		p.placeNew(k, i, disk)
	}
}

// startSuspended declares a suspended placement (reserved but not running, such as one that a drain has
// paused) as running. It reports whether it did.
func (p *plan) startSuspended(k *moduleState, r ref) bool {
	n, pl := p.at(r)
	if n.isFrozen() || n.keepsPlacements() || n.fallback.modules[k.name] || n.in.Policy == api.PolicyQuiesce && !p.runsWhileDrained(pl) {
		return false
	}
	if n.keepsStopped(pl) {
		return false
	}
	if n.in.Policy == api.PolicyGracefulRemove && (pl.RunState == api.RunUnstarted || n.now.State == api.NodeQuiesced || !p.runsToEvacuate(n)) {
		return false
	}
	if w := p.startBlocker(k, n, pl); w.reason != "" {
		p.reportStartWait(n.subjectOf(pl), w, "%s is pending on %s", pl.Name, n.title())
		return false
	}
	hasRun := pl.IsSuspendedAfterStart()
	pl = p.restartPlacement(n, r.at)
	pl.AsOf = 0
	p.advanceRunState(n, pl, lifecycle.StartPlacement)
	if (!hasRun || k.isProvenFor(n) || p.isSurplusCanary(k, pl)) && (pl.Version == k.starts.Version || p.updateBlocker(n, pl, k.starts) == nil) {
		p.setRevision(n, pl, k.startRevision)
	}
	k.markChanged(r.node)
	p.reportDone(n.subjectOf(pl), "%s is starting on %s", pl.Name, n.title())
	return true
}

// isProvenFor reports whether a stopped placement on node n may get the desired revision. Until
// then, one that has run keeps its own.
func (k *moduleState) isProvenFor(n *node) bool {
	return k.starts == k.desired && !k.isOnHold() && (n.isReachable() || !k.isRollingOut())
}

// isSurplusCanary reports whether pl was drained while it was the canary, has been
// succeeded by another, and has no data that the stable revision could not read.
func (p *plan) isSurplusCanary(k *moduleState, pl *api.BlueprintPlacement) bool {
	return k.isUpdated(pl) && !k.canaryPassed() && k.progress.updated >= k.desired.Rollout.CanarySize() &&
		(k.desired.RollsBack() || (&service{p: p, k: k}).isActiveReplacement(pl))
}

// placeNew places a module on a node or disk for the first time.
func (p *plan) placeNew(k *moduleState, i int, disk string) {
	n, m := &p.nodes[i], k.starts
	d := n.disk(disk)
	ineligible, later := n.eligibility(m)
	if p.invalid.modules[k.name] || ineligible != nil && !later || p.unmetRequirement(n, m) != nil ||
		d != nil && !n.diskUsable(d) {
		return
	}
	at := subject{node: n.now.ID, disk: disk, module: k.name}
	if d != nil {
		if holder := p.diskHolder(n, d, m, p.diskUse(m, module.DurableDisk), ""); holder != nil {
			p.reportNote(at, "%s is not placed on disk %s of %s: the disk is taken by %s", k.name, d.title(), n.title(), holder)
			return
		}
	}
	if later {
		k.deferred = append(k.deferred, n.now.ID)
		p.reportWait(at, "%s is pending on %s: its node is %s", k.name, n.title(), ineligible)
		return
	}
	if kindOf(m) == api.PlacementPerDisk {
		if reason := p.notInitialized(n); reason != "" {
			p.reportWait(at, "%s is pending on disk %s of %s: %s", k.name, n.diskTitle(disk), n.title(), reason)
			return
		}
	}
	if p.blockedByDependency(m, at, k.name+" on "+n.title()) {
		k.unplaced++
		return
	}
	if other, pl := p.unpinnedData(k); pl != nil {
		k.unplaced++
		p.needRelease(other, pl, noEvidence)
		p.reportWait(at, "%s is pending on %s: it would start without the data of %s on %s", k.name, n.title(), pl.Name, other.title())
		return
	}
	p.computeCapacity()
	shortfall := p.capacityShortfall(n, m)
	if shortfall == nil && d != nil {
		if free, _ := p.diskUsage(n, d); free < m.Requests.DurableMiB {
			shortfall = diskSpaceShort.with(d.title())
		}
	}
	if shortfall != nil {
		k.refused = true
		p.reportRefusal(at, "cannot place %s on %s: node is %s", k.name, n.title(), shortfall)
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
		p.reportWait(at, "%s is pending on %s: %s", k.name, n.title(), reason)
		return
	}
	pl := p.createPlacement(i, k, m, api.BlueprintPlacement{Disk: disk})
	if k.progress.total++; pl.IsSuspended() {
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
		case n.now.State != api.NodeInitializing:
		default:
			if reason := p.notInitialized(n); reason != "" {
				p.reportWait(subject{node: n.now.ID}, "node %s is not in service yet: %s", n.title(), reason)
				continue
			}
			n.now.State, n.changed = api.NodeInService, true
			p.reportDone(subject{node: n.now.ID}, "node %s is in service: all base modules are up", n.title())
		}
	}
}

// notInitialized returns why a node is still initializing, or "" if it is ready.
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
			// The profile arrives after the inventory. Until then, every need looks unmet.
			if n.in.Seen.Profile.Arch == "" && n.in.InitrdOnlyImage == "" && len(k.desired.Needs) > 0 && module.Selects(k.desired.Place.Where, n.in.Labels) {
				return "it may need " + k.name + ", and its agent has not reported its operating system yet"
			}
			continue
		}
		if !slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == k.name && pl.State == api.PlacementPlaced
		}) {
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
		there := map[int][]ref{}
		for _, r := range k.all {
			there[r.node] = append(there[r.node], r)
		}
		for _, id := range k.desired.Place.Pinned {
			i, found := slices.BinarySearchFunc(p.nodes, id, func(n node, id string) int { return compareID(n.now.ID, id) })
			if !found || p.nodes[i].in == nil || p.nodes[i].isGone() {
				k.refused = true
				p.reportRefusal(subject{node: id, module: k.name}, "%s is pinned to node %s, which is not in the fleet", k.name, id)
				continue
			}
			p.placePinnedOnNode(k, i, there[i])
		}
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

// repinWait returns which pinned node does not run the module yet, so that placement r must stay
// although it is no longer pinned, or "". A module that stops first needs only a reservation there.
func (p *plan) repinWait(k *moduleState, old ref) string {
	if k.desired.StartsFirst() && !p.nodes[old.node].needsBudget(old.at) || k.isForced() {
		return ""
	}
	for _, id := range k.desired.Place.Pinned {
		if !slices.ContainsFunc(k.all, func(r ref) bool {
			n, pl := p.at(r)
			return n.now.ID == id && (n.isVerified(r.at) || !k.desired.StartsFirst() && !pl.HasEnded())
		}) {
			return "it is not up on pinned node " + id + " yet"
		}
	}
	return ""
}

func (p *plan) placePinnedOnNode(k *moduleState, i int, there []ref) {
	n := &p.nodes[i]
	if !slices.ContainsFunc(there, func(r ref) bool { _, pl := p.at(r); return !pl.Gone() }) {
		if reason := cmp.Or(p.misfitReason(n, k.desired), n.staleDataReason(k.name)); reason != nil {
			k.refused = true
			p.reportRefusal(subject{node: n.now.ID, module: k.name}, "cannot place %s on its pinned node %s: node is %s", k.name, n.title(), reason)
			return
		}
	}
	if !n.keepsPlacements() {
		p.reconcileSlot(k, i, "", there)
	}
}

func compareID(a, b string) int {
	switch {
	case a < b:
		return -1
	case a > b:
		return 1
	}
	return 0
}
