package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// inRequestOrder returns the indexes of all nodes. Nodes that are to be drained or removed come
// last, in the order in which operators asked for that. With this order, the disruption budget goes
// to the same nodes whether the planner sees the requests one by one or, as in a preview, all at once.
func (p *plan) inRequestOrder() []int {
	order := make([]int, 0, len(p.nodes))
	var requested []int
	for i := range p.nodes {
		if in := p.nodes[i].input; in != nil && in.awaitsBudget() {
			requested = append(requested, i)
		} else {
			order = append(order, i)
		}
	}
	slices.SortStableFunc(requested, func(a, b int) int {
		return cmp.Compare(p.nodes[a].input.PolicySeq, p.nodes[b].input.PolicySeq)
	})
	return append(order, requested...)
}

// awaitsBudget reports whether an operator has asked for the node's drain or removal, and
// PolicySeq records when. Such nodes get their share of the disruption budget in that order.
func (n *Node) awaitsBudget() bool {
	return n.PolicySeq > 0 && n.isDrainedOrRemoved()
}

// isDrainedOrRemoved reports whether the node's policy asks for a drain or a graceful removal.
func (n *Node) isDrainedOrRemoved() bool {
	return n.Policy == api.PolicyQuiesce || n.Policy == api.PolicyGracefulRemove
}

// isToDrain reports whether the node's policy asks for a drain, which may not have begun yet.
func (n *node) isToDrain() bool {
	return n.input != nil && n.input.Policy == api.PolicyQuiesce
}

// drainPurpose names the operation for which node n is being drained: "drain", "patch" or "reboot".
func (p *plan) drainPurpose(n *node) string {
	switch {
	case !n.rebooting:
		return "drain"
	case p.input.assumePatching:
		return "patch"
	}
	return "reboot"
}

// reportUndrained reports what the drain of node n waits for.
func (p *plan) reportUndrained(n *node, reason string) {
	p.reportWait(subject{node: n.planned.ID}, drainWaits, n.title(), reason)
	forecast(p.report.Waits, drainWillWait, p.drainPurpose(n), n.title(), reason)
}

// quiesce advances the drain of node i. It stops the placements that neither move to another node
// nor are host configuration, and marks the node as quiesced once they have stopped. Stopped
// placements keep their capacity, and are not replaced elsewhere.
func (p *plan) quiesce(i int) {
	n := &p.nodes[i]
	if n.mustKeepPlacements() || n.hasLeftFleet() || n.input.Policy != api.PolicyQuiesce {
		return
	}
	running := p.stillRunning(n)
	if n.planned.State == api.NodeQuiesced {
		if running != "" { // a new version of a module that kept running may ask to be stopped on drained nodes
			p.requestDrain(n, p.stopsForDrain)
		}
		return
	}
	if len(n.input.Claims) > 0 {
		p.reportUndrained(n, strings.Join(n.input.Claims, ", ")+" still needs it")
		return
	}
	if name := cmp.Or(n.leavingGuest(), p.leavingDependent(n), p.leavingBackend(n)); name != "" {
		p.reportUndrained(n, name+" is still running")
		return
	}
	// A drain often precedes a reboot, which also takes down the placements that keep running on a
	// drained node. So requestDrain must check that their modules can spare those too. It checks them
	// together with the placements that the drain stops, and again before the node counts as quiesced.
	// It checks no placement while the node only waits for stops and moves that have already begun.
	asksModules := running == "" || len(n.selectPlacements(p.stopsForDrain)) > 0
	affected := func(pl *api.BlueprintPlacement) bool { return asksModules && runsInPlace(pl) }
	needsPermission := running != "" || n.input.State != api.NodeQuiesced
	if needsPermission && !p.requestDrain(n, affected) {
		return
	}
	if running != "" {
		p.reportUndrained(n, running+" is still running")
		return
	}
	n.planned.State, n.changed = api.NodeQuiesced, true
	p.markUnavailable(n)
	p.reportDone(subject{node: n.planned.ID}, drainCompleted, n.title())
}

// leavingDependent returns the name of a placement that is leaving node n, may still be running, and depends
// on a module that the drain has yet to stop there. It returns "" if there is none. Dependents that stop in
// place need no such wait, because the agent stops workloads in the reverse of their declared order.
func (p *plan) leavingDependent(n *node) string {
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if !blueprint.MayRun(pl) || runsInPlace(pl) {
			continue
		}
		m := p.versionOf(pl)
		isNeeded := func(other *api.BlueprintPlacement) bool {
			return slices.Contains(m.After, other.Module) && p.stopsForDrain(other)
		}
		if m != nil && n.anyPlacement(isNeeded) {
			return n.nameOf(pl)
		}
	}
	return ""
}

// runsWhileDrained reports whether a placement keeps running on a drained node. It does only if both
// the module version that it runs and the desired version, if any, are meant to run there.
func (p *plan) runsWhileDrained(pl *api.BlueprintPlacement) bool {
	desired := p.moduleState(pl.Module).desired
	return p.versionOf(pl).RunsWhileDrained() && (desired == nil || desired.RunsWhileDrained())
}

// runsInPlace reports whether a placement is declared as running, and is not moving away.
func runsInPlace(pl *api.BlueprintPlacement) bool {
	return pl.Declared() && pl.State != api.PlacementMoving
}

// stopsForDrain reports whether a placement is running, and a drain of its node has to stop it.
func (p *plan) stopsForDrain(pl *api.BlueprintPlacement) bool {
	return runsInPlace(pl) && !p.runsWhileDrained(pl)
}

// stillRunning returns the name of a placement that has to stop or leave before node n is quiesced, or "".
func (p *plan) stillRunning(n *node) (name string) {
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if blueprint.MayRun(pl) && (pl.DeclaredStopped() || !p.runsWhileDrained(pl)) {
			name = n.nameOf(pl)
		}
	}
	return name
}

// isDrained reports whether the disruption budget has allowed the node's drain to begin, in this
// planning pass or an earlier one. The node's placements then no longer count as available.
func (n *node) isDrained() bool {
	if n.drained {
		return true
	}
	if n.input == nil || n.input.Policy != api.PolicyQuiesce {
		return false
	}
	return n.planned.State == api.NodeQuiesced || n.anyPlacement(func(pl *api.BlueprintPlacement) bool {
		return pl.DeclaredStopped() && !n.isStoppedByOperator(pl)
	})
}

// requestDrain asks to stop the matching placements of a draining node, and reports whether the budget
// allowed it. It stops all of them or none, so that two drains cannot each hold a part of the budget
// that the other needs.
func (p *plan) requestDrain(n *node, match func(*api.BlueprintPlacement) bool) bool {
	w := p.requestStop(stop{cause: forDrain, n: n, indexes: n.selectPlacements(match)})
	if pl := w.placement; pl != nil {
		p.reportWait(n.subjectOf(pl), stopWaits, pl.Name, n.title(), w.reason)
		w.reason = n.nameOf(pl) + " is still running"
		if p.runsWhileDrained(pl) {
			w.reason = n.nameOf(pl) + " would stop with it"
		}
	}
	if w.reason != "" {
		p.reportUndrained(n, w.reason)
	}
	return w.reason == ""
}

// removeNode advances the graceful removal of node i. Once the node's replicas have moved, it
// removes the remaining placements, and decommissions the node when the agent confirms that they are
// gone.
func (p *plan) removeNode(i int) {
	n := &p.nodes[i]
	if n.mustKeepPlacements() || n.hasLeftFleet() {
		return
	}
	if n.input.Policy != api.PolicyGracefulRemove || n.planned.State == api.NodeDecommissioned {
		return
	}
	wait := func(reason string) {
		p.reportWait(subject{node: n.planned.ID}, nodeRemovalWaits, n.title(), reason)
		forecast(p.report.Waits, nodeRemovalWillWait, n.title(), reason)
	}

	// Wait while an external scheduler needs the node, a removed module has data left on it, a replica
	// has yet to move away, or a placement's evacuate command has yet to finish.
	if len(n.input.Claims) > 0 {
		wait(strings.Join(n.input.Claims, ", ") + " still needs it")
		return
	}
	if reason := p.retainedBlocker(n, ""); reason != "" {
		wait(reason)
		return
	}
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; !pl.Gone() && p.isReplica(pl) {
			wait(n.nameOf(pl) + " is still on it")
			return
		}
	}
	if reason := p.removeEvacuated(n); reason != "" {
		wait(reason)
		return
	}

	// Remove all other placements together, and wait until they are gone.
	removing := n.selectPlacements(func(pl *api.BlueprintPlacement) bool { return !pl.HasEnded() })
	if len(removing) > 0 {
		w := p.requestStop(stop{cause: forNodeRemoval, n: n, indexes: removing, why: "its node is being removed"})
		if w.reason != "" {
			wait(w.describe())
			return
		}
		if n.isReachable() && slices.ContainsFunc(removing, func(at int) bool { return !n.planned.Placements[at].Gone() }) {
			p.markUnavailable(n)
		}
	}
	remaining := ""
	for at := range n.planned.Placements {
		if pl := &n.planned.Placements[at]; !pl.Gone() {
			remaining = n.nameOf(pl)
		}
	}
	if remaining != "" {
		wait("waiting for the agent to remove " + remaining)
		return
	}
	// The node must also have left its trust quorum, the group of nodes that unlock each other's disks.
	if reason := p.quorumWait(n, true); reason != "" {
		wait(reason)
		return
	}
	n.planned.State, n.changed = api.NodeDecommissioned, true
	for d := range n.planned.Disks {
		n.editDisk(d).Ready = true // a disk that was being removed can be decommissioned with its node
	}
	p.reportDone(subject{node: n.planned.ID}, emptyNodeDecommissioned, n.title())
}

// isReplica reports whether pl belongs to a module that asks for a fixed number of replicas. Such a
// placement must be replaced before it is removed.
func (p *plan) isReplica(pl *api.BlueprintPlacement) bool {
	m := p.versionOf(pl)
	return m != nil && m.Place.Replicas > 0
}

// editDisk returns entry i of the node's list of disks that are being removed, for modification. It
// first copies the list, which may be shared with the parent blueprint.
func (n *node) editDisk(i int) *api.BlueprintDisk {
	n.planned.Disks, n.changed = slices.Clone(n.planned.Disks), true
	return &n.planned.Disks[i]
}

// removeDisks advances the removal of node i's disks.
func (p *plan) removeDisks(i int) {
	n := &p.nodes[i]
	if n.mustKeepPlacements() || n.planned.State == api.NodeDecommissioned {
		return
	}

	// The blueprint lists only the disks that are being removed. Drop those whose removal was canceled
	// or is complete.
	for d := len(n.planned.Disks) - 1; d >= 0; d-- {
		id := n.planned.Disks[d].ID
		disk := n.disk(id)
		if disk == nil {
			continue
		}
		isComplete := disk.State == api.DiskDecommissioned && !n.usesDisk(id)
		if disk.Policy != api.DiskPolicyInService && !isComplete {
			continue
		}
		n.planned.Disks = slices.Delete(slices.Clone(n.planned.Disks), d, d+1)
		n.changed = true
		what := "stays in service: its removal was canceled"
		if disk.State == api.DiskDecommissioned {
			what = "is decommissioned and dropped from the blueprint"
		}
		p.reportDone(subject{node: n.planned.ID, disk: id}, diskRemovalEnded, n.diskTitle(id), n.title(), what)
	}
	for d := range n.input.Disks {
		if disk := &n.input.Disks[d]; disk.Policy != api.DiskPolicyInService && disk.State != api.DiskDecommissioned {
			p.removeDisk(i, disk)
		}
	}
}

// isReleased reports whether disk d is being gracefully removed and no external
// scheduler has a workload claim on it. d may be nil.
func (d *Disk) isReleased() bool {
	return d != nil && d.Policy == api.DiskPolicyGracefulRemove && len(d.Claims) == 0
}

// usesDisk reports whether any placement may still have data on the disk.
func (n *node) usesDisk(disk string) bool {
	return n.anyPlacement(func(pl *api.BlueprintPlacement) bool { return !pl.Gone() && isOnDisk(pl, disk) })
}

// removeDisk advances the removal of one disk of node i. It records the disk in the blueprint, takes
// the placements off it, and marks it as ready to be decommissioned once the agent no longer uses
// it.
func (p *plan) removeDisk(i int, disk *Disk) {
	n := &p.nodes[i]
	about := subject{node: n.planned.ID, disk: disk.ID}
	d, found := slices.BinarySearchFunc(n.planned.Disks, disk.ID, func(d api.BlueprintDisk, id string) int {
		return strings.Compare(d.ID, id)
	})
	if !found {
		n.planned.Disks = slices.Insert(slices.Clone(n.planned.Disks), d, api.BlueprintDisk{ID: disk.ID})
		n.changed = true
		p.reportDone(about, diskRemovalStarted, disk.title(), n.title(), disk.Policy, reasonSuffix(n.poolImpact(disk)))
	}
	if n.planned.Disks[d].Ready {
		return
	}
	if p.ownBlocksRemoval(n, disk) {
		return
	}
	if !n.planned.Disks[d].Unused {
		if reason := p.evacuateDisk(i, disk); reason != "" {
			p.reportWait(about, diskRemovalWaits, disk.title(), n.title(), reason)
			forecast(p.report.Waits, diskRemovalWillWait, disk.title(), n.title(), reason)
			return
		}
		leaving := n.editDisk(d)
		leaving.Unused, leaving.AsOf = true, max(n.planned.Generation, n.newGeneration)
		p.reportDone(about, diskVacated, n.title(), disk.title())
	}
	// Wait until the agent has applied the declaration that no longer uses the disk (generation AsOf),
	// and reports that the disk is neither mounted nor part of the storage pool.
	s := n.seen()
	mounted := s != nil && slices.Contains(s.Disks, SeenDisk{ID: disk.ID, InUse: true})
	switch asOf := n.planned.Disks[d].AsOf; {
	case s == nil || s.Reconciled < asOf:
		p.reportWait(about, diskDecommissionWaits, disk.title(), n.title(), n.lagReason(asOf))
	case mounted && n.input.Boot.ApplyFailed:
		p.reportNeed(about, api.AttentionPlanWaiting, remedy{"look for the cause in its report", "machine config report " + n.planned.ID},
			diskInUseAfterFailedApply, disk.title(), n.title())
	case mounted, n.usesDisk(disk.ID):
		p.reportWait(about, diskStillInUse, disk.title(), n.title())
	case s.Pooled[disk.ID] != "":
		p.reportWait(about, diskDecommissionWaits, disk.title(), n.title(), s.Pooled[disk.ID])
	default:
		n.editDisk(d).Ready = true
		p.reportDone(about, diskReleasedByAgent, disk.title(), n.title())
	}
}

// poolImpact describes the effect on the node's pool of removing a disk.
func (n *node) poolImpact(disk *Disk) string {
	if !disk.Member {
		return ""
	}
	if disk.ReplacedBy != "" {
		return "disk " + n.diskTitle(disk.ReplacedBy) + " replaces it in the pool and receives its data first"
	}
	s := n.seen()
	if s == nil || s.Profile.Pool == nil {
		return "the pool's status is unknown"
	}
	return s.Profile.Pool.RemovalImpact(disk.Identity)
}

// evacuateDisk moves or removes the placements that use a disk of node i that is being removed.
// It returns what still blocks the disk's removal, or "".
func (p *plan) evacuateDisk(i int, disk *Disk) string {
	n := &p.nodes[i]
	if disk.Policy != api.DiskPolicyExpunged && len(disk.Claims) > 0 {
		return strings.Join(disk.Claims, ", ") + " still needs it"
	}
	if reason := p.retainedBlocker(n, disk.ID); reason != "" {
		return reason
	}
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		if pl.HasEnded() || !isOnDisk(pl, disk.ID) {
			continue
		}
		if pl.Disk == disk.ID && p.isReplica(pl) {
			return n.nameOf(pl) + " is still on it"
		}
		// A placement that lives on the disk is removed. One that uses it only as its transient disk
		// is switched to another disk of the node.
		var w stopWait
		if pl.Disk == disk.ID {
			w = p.requestStop(stop{cause: forDeparture, n: n, indexes: []int{at}, why: "its disk is being removed"})
		} else if other := p.otherTransient(n, pl); other != "" {
			w = p.switchTransient(forDiskChange, n, at, other, "its transient disk "+disk.title()+" is being removed")
		} else {
			p.reportRefusal(n.subjectOf(pl), transientMoveLacksSpace, pl.Name, disk.title(), n.title())
			return n.nameOf(pl) + " is still on it"
		}
		if w.reason != "" {
			return w.describe()
		}
	}
	return ""
}
