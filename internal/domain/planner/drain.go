package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// inRequestOrder returns the indexes of the nodes. Those that are to be drained or removed come last, in the
// order in which that was requested. The same ones then get the disruption budget whether the planner
// sees the requests one by one or, as in a preview, all at once.
func (p *plan) inRequestOrder() []int {
	order, requested := make([]int, 0, len(p.nodes)), []int(nil)
	for i := range p.nodes {
		if in := p.nodes[i].in; in != nil && in.awaitsBudget() {
			requested = append(requested, i)
		} else {
			order = append(order, i)
		}
	}
	slices.SortStableFunc(requested, func(a, b int) int { return cmp.Compare(p.nodes[a].in.PolicySeq, p.nodes[b].in.PolicySeq) })
	return append(order, requested...)
}

// awaitsBudget reports whether a recorded request has asked for the node's drain or removal.
func (n *Node) awaitsBudget() bool {
	return n.PolicySeq > 0 && (n.Policy == api.PolicyQuiesce || n.Policy == api.PolicyGracefulRemove)
}

// drainPurpose names what an operator has asked for, if that drains node n.
func (p *plan) drainPurpose(n *node) string {
	switch {
	case !n.rebooting:
		return "drain"
	case p.in.assumePatching:
		return "patch"
	}
	return "reboot"
}

// reportUndrained reports what the drain of node n waits for.
func (p *plan) reportUndrained(n *node, reason string) {
	p.reportWait(subject{node: n.now.ID}, "node %s is not drained yet: %s", n.title(), reason)
	forecast(p.report.Waits, "the %s of node %s will wait: %s", p.drainPurpose(n), n.title(), reason)
}

// quiesce pauses the placements that neither move off a quiescing node nor are host configuration.
// They keep their capacity and are not replaced elsewhere.
func (p *plan) quiesce(i int) {
	n := &p.nodes[i]
	if n.keepsPlacements() || n.isGone() || n.in.Policy != api.PolicyQuiesce {
		return
	}
	still := p.stillRunning(n)
	if n.now.State == api.NodeQuiesced {
		if still != "" { // a new version may ask to be stopped
			p.requestDrain(n, p.stopsForDrain)
		}
		return
	}
	if len(n.in.Claims) > 0 {
		p.reportUndrained(n, strings.Join(n.in.Claims, ", ")+" still needs it")
		return
	}
	if name := n.leavingGuest(); name != "" {
		p.reportUndrained(n, name+" is still running")
		return
	}
	// The placements that keep running go down with a reboot. Their modules must agree before
	// anything stops, and again before the node counts as quiesced.
	asks := still == "" || len(n.selectPlacements(p.stopsForDrain)) > 0
	affected := func(pl *api.BlueprintPlacement) bool { return asks && runsInPlace(pl) }
	if (still != "" || n.in.State != api.NodeQuiesced) && !p.requestDrain(n, affected) {
		return
	}
	if still != "" {
		p.reportUndrained(n, still+" is still running")
		return
	}
	n.now.State, n.changed = api.NodeQuiesced, true
	p.markUnavailable(n)
	p.reportDone(subject{node: n.now.ID}, "node %s is drained: only host configuration is running", n.title())
}

// runsWhileDrained reports whether a placement keeps running on a drained node. It stops if either
// its own version or the desired one asks for that.
func (p *plan) runsWhileDrained(pl *api.BlueprintPlacement) bool {
	desired := p.moduleState(pl.Module).desired
	return p.versionOf(pl).RunsWhileDrained() && (desired == nil || desired.RunsWhileDrained())
}

// runsInPlace reports whether a placement is declared as running, and is not moving away.
func runsInPlace(pl *api.BlueprintPlacement) bool {
	return pl.Declared() && pl.State != api.PlacementMoving
}

func (p *plan) stopsForDrain(pl *api.BlueprintPlacement) bool {
	return runsInPlace(pl) && !p.runsWhileDrained(pl)
}

// stillRunning returns the name of a placement that has to stop or leave before node n is quiesced, or "".
func (p *plan) stillRunning(n *node) (name string) {
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; (pl.Declared() || pl.StopPending()) && (pl.DeclaredStopped() || !p.runsWhileDrained(pl)) {
			name = pl.Name
		}
	}
	return name
}

// isDrained reports whether the budget has already given up a node's placements for its drain.
func (n *node) isDrained() bool {
	return n.drained || n.in != nil && n.in.Policy == api.PolicyQuiesce &&
		(n.now.State == api.NodeQuiesced || slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.DeclaredStopped() && !n.keepsStopped(&pl)
		}))
}

// requestDrain asks to stop the matching placements of a draining node, and reports whether the budget
// allowed it. It stops all of them or none, so that two drains cannot each hold a part of the budget
// that the other needs.
func (p *plan) requestDrain(n *node, match func(*api.BlueprintPlacement) bool) bool {
	w := p.requestStop(stop{cause: forDrain, n: n, at: n.selectPlacements(match)})
	if pl := w.placement; pl != nil {
		p.reportWait(n.subjectOf(pl), "%s on %s cannot be stopped yet: %s", pl.Name, n.title(), w.reason)
		if w.reason = pl.Name + " is still running"; p.runsWhileDrained(pl) {
			w.reason = pl.Name + " would stop with it"
		}
	}
	if w.reason != "" {
		p.reportUndrained(n, w.reason)
	}
	return w.reason == ""
}

// removeNode advances a graceful removal. Once the node's replicas have moved, it
// removes the remaining placements, and decommissions the node when the agent confirms.
func (p *plan) removeNode(i int) {
	n := &p.nodes[i]
	if n.keepsPlacements() || n.isGone() || n.in.Policy != api.PolicyGracefulRemove || n.now.State == api.NodeDecommissioned {
		return
	}
	stays := func(format string, args ...any) {
		p.reportWait(subject{node: n.now.ID}, "node %s cannot be removed yet: %s", n.title(), fmt.Sprintf(format, args...))
		forecast(p.report.Waits, "the removal of node %s will wait: %s", n.title(), fmt.Sprintf(format, args...))
	}
	if len(n.in.Claims) > 0 {
		stays("%s still needs it", strings.Join(n.in.Claims, ", "))
		return
	}
	if reason := p.retainedBlocker(n, ""); reason != "" {
		stays("%s", reason)
		return
	}
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; !pl.Gone() && p.isReplica(pl) {
			stays("%s is still on it", pl.Name)
			return
		}
	}
	if reason := p.removeEvacuated(n); reason != "" {
		stays("%s", reason)
		return
	}
	removing := n.selectPlacements(func(pl *api.BlueprintPlacement) bool { return !pl.HasEnded() })
	if len(removing) > 0 {
		if w := p.requestStop(stop{cause: forNodeRemoval, n: n, at: removing, why: "its node is being removed"}); w.reason != "" {
			stays("%s", w.describe())
			return
		}
		if n.isReachable() && slices.ContainsFunc(removing, func(at int) bool { return !n.now.Placements[at].Gone() }) {
			p.markUnavailable(n)
		}
	}
	left := ""
	for at := range n.now.Placements {
		if pl := &n.now.Placements[at]; !pl.Gone() {
			left = pl.Name
		}
	}
	if left != "" {
		stays("waiting for the agent to remove %s", left)
		return
	}
	if reason := p.quorumWait(n, true); reason != "" {
		stays("%s", reason)
		return
	}
	n.now.State, n.changed = api.NodeDecommissioned, true
	for d := range n.now.Disks {
		n.editDisk(d).Ready = true
	}
	p.reportDone(subject{node: n.now.ID}, "node %s is decommissioned: it has no placements", n.title())
}

// isReplica reports whether pl is a replica, which must be replaced before it is
// removed.
func (p *plan) isReplica(pl *api.BlueprintPlacement) bool {
	m := p.versionOf(pl)
	return m != nil && m.Place.Replicas > 0
}

func (n *node) editDisk(i int) *api.BlueprintDisk {
	n.now.Disks, n.changed = slices.Clone(n.now.Disks), true
	return &n.now.Disks[i]
}

// removeDisks advances the removal of node i's disks.
func (p *plan) removeDisks(i int) {
	n := &p.nodes[i]
	if n.keepsPlacements() || n.now.State == api.NodeDecommissioned {
		return
	}
	for d := len(n.now.Disks) - 1; d >= 0; d-- {
		id := n.now.Disks[d].ID
		if in := n.disk(id); in != nil && (in.Policy == api.DiskPolicyInService || in.State == api.DiskDecommissioned && !n.usesDisk(id)) {
			n.now.Disks, n.changed = slices.Delete(slices.Clone(n.now.Disks), d, d+1), true
			what := "stays in service: its removal was canceled"
			if in.State == api.DiskDecommissioned {
				what = "is decommissioned and dropped from the blueprint"
			}
			p.reportDone(subject{node: n.now.ID, disk: id}, "disk %s of %s %s", n.diskTitle(id), n.title(), what)
		}
	}
	for d := range n.in.Disks {
		if in := &n.in.Disks[d]; in.Policy != api.DiskPolicyInService && in.State != api.DiskDecommissioned {
			p.removeDisk(i, in)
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
	return slices.ContainsFunc(n.now.Placements, func(pl api.BlueprintPlacement) bool {
		return !pl.Gone() && (pl.Disk == disk || pl.Transient == disk)
	})
}

func (p *plan) removeDisk(i int, in *Disk) {
	n := &p.nodes[i]
	d, found := slices.BinarySearchFunc(n.now.Disks, in.ID, func(d api.BlueprintDisk, id string) int { return compareID(d.ID, id) })
	if !found {
		n.now.Disks, n.changed = slices.Insert(slices.Clone(n.now.Disks), d, api.BlueprintDisk{ID: in.ID}), true
		p.reportDone(subject{node: n.now.ID, disk: in.ID}, "disk %s of %s is being removed (%s)%s", in.title(), n.title(), in.Policy, reasonSuffix(n.poolImpact(in)))
	}
	if n.now.Disks[d].Ready {
		return
	}
	at := subject{node: n.now.ID, disk: in.ID}
	if p.ownBlocksRemoval(n, in) {
		return
	}
	if !n.now.Disks[d].Unused {
		if reason := p.evacuateDisk(i, in); reason != "" {
			p.reportWait(at, "disk %s of %s cannot be removed yet: %s", in.title(), n.title(), reason)
			forecast(p.report.Waits, "the removal of disk %s of %s will wait: %s", in.title(), n.title(), reason)
			return
		}
		leaving := n.editDisk(d)
		leaving.Unused, leaving.AsOf = true, max(n.now.Generation, n.newGeneration)
		p.reportDone(at, "no placement on %s uses disk %s any more", n.title(), in.title())
	}
	s := n.seen()
	mounted := s != nil && slices.Contains(s.Disks, SeenDisk{ID: in.ID, InUse: true})
	switch asOf := n.now.Disks[d].AsOf; {
	case s == nil || s.Reconciled < asOf:
		p.reportWait(at, "disk %s of %s is not decommissioned yet: %s", in.title(), n.title(), n.lagReason(asOf))
	case mounted && n.in.Boot.ApplyFailed:
		p.reportNeed(at, api.AttentionPlanWaiting, "machine config report "+n.now.ID,
			"disk %s of %s is not decommissioned yet: the agent still uses it, and its last apply failed; for the cause", in.title(), n.title())
	case mounted, n.usesDisk(in.ID):
		p.reportWait(at, "disk %s of %s is not decommissioned yet: the agent still uses it", in.title(), n.title())
	case s.Pooled[in.ID] != "":
		p.reportWait(at, "disk %s of %s is not decommissioned yet: %s", in.title(), n.title(), s.Pooled[in.ID])
	default:
		n.editDisk(d).Ready = true
		p.reportDone(at, "disk %s of %s can be decommissioned: the agent no longer uses it", in.title(), n.title())
	}
}

// poolImpact describes the effect on the node's pool of removing a disk.
func (n *node) poolImpact(in *Disk) string {
	if !in.Member {
		return ""
	}
	if in.ReplacedBy != "" {
		return "disk " + n.diskTitle(in.ReplacedBy) + " replaces it in the pool and receives its data first"
	}
	s := n.seen()
	if s == nil || s.Profile.Pool == nil {
		return "the pool's status is unknown"
	}
	return s.Profile.Pool.RemovalImpact(in.Identity)
}

// evacuateDisk moves or removes the placements on a departing disk. It returns what
// still blocks the removal, or "".
func (p *plan) evacuateDisk(i int, in *Disk) string {
	n := &p.nodes[i]
	if in.Policy != api.DiskPolicyExpunged && len(in.Claims) > 0 {
		return strings.Join(in.Claims, ", ") + " still needs it"
	}
	if reason := p.retainedBlocker(n, in.ID); reason != "" {
		return reason
	}
	for at := range n.now.Placements {
		pl := &n.now.Placements[at]
		if pl.HasEnded() || pl.Disk != in.ID && pl.Transient != in.ID {
			continue
		}
		if pl.Disk == in.ID && p.isReplica(pl) {
			return pl.Name + " is still on it"
		}
		var w stopWait
		if pl.Disk == in.ID {
			w = p.requestStop(stop{cause: forDeparture, n: n, at: []int{at}, why: "its disk is being removed"})
		} else if other := p.otherTransient(n, pl); other != "" {
			w = p.switchTransient(forDiskChange, n, at, other, "its transient disk "+in.title()+" is being removed")
		} else {
			p.reportRefusal(n.subjectOf(pl), "cannot move %s off transient disk %s of %s: no other disk on the node has enough space", pl.Name, in.title(), n.title())
			return pl.Name + " is still on it"
		}
		if w.reason != "" {
			return w.describe()
		}
	}
	return ""
}
