package planner

import (
	"fmt"

	"muster.internal/api"
)

// A rollout limits how many placements get a new version at once. A placement is in
// flight while it has the new version and is not up. One on an unreachable node does
// not count, since one dead node should not stop the rollout. Many unreachable nodes do
// stop it, because the new version is the likely cause.
type rollout struct {
	inFlight, unreachable, maxInFlight int
}

// blockReason returns why no further placement can be updated now, or "".
func (u *rollout) blockReason() string {
	switch {
	case u.unreachable > u.maxInFlight:
		return fmt.Sprintf("rollout paused because the new version is on %s", api.Count(u.unreachable, "unreachable node"))
	case u.inFlight >= u.maxInFlight:
		return "waiting for updated placements to come up"
	}
	return ""
}

func (p *plan) newRollout(k *moduleState) *rollout {
	u := &rollout{}
	living := 0
	for _, r := range k.all {
		n, pl := p.at(r)
		if !pl.Declared() {
			continue
		}
		living++
		switch {
		case pl.Version != k.desired.Version || n.up[r.at]:
		case n.isFrozen() || n.in.Disconnected:
			u.unreachable++
		default:
			u.inFlight++
		}
	}
	u.maxInFlight = max(1, living/10)
	return u
}

// rollOut updates the remaining placements to their desired versions. It runs last, so
// that it accounts for the availability the other steps used.
func (p *plan) rollOut() {
	for _, k := range p.order {
		if k.desired == nil || p.invalid.modules[k.name] {
			continue
		}
		waits, refused := len(p.report.Waits), len(p.report.Refused)
		for p.advanceRollout(k) {
			p.report.Waits, p.report.Refused = p.report.Waits[:waits], p.report.Refused[:refused] // the next rollout step reports these waits and refusals again
		}
	}
}

// advanceRollout advances a module's rollout by one step. It returns true if a
// replacement went to an unreachable node, which frees its slot for another step.
func (p *plan) advanceRollout(k *moduleState) (again bool) {
	var old []ref
	for _, r := range k.all {
		if _, pl := p.at(r); pl.Version != k.desired.Version && pl.Declared() && pl.State != api.PlacementMoving {
			old = append(old, r)
		}
	}
	if len(old) == 0 {
		return false
	}
	u := p.newRollout(k)
	if k.desired.Surges() {
		p.classifyReplicas(k).surgeUpdate(old, u)
		return p.newRollout(k).unreachable > u.unreachable
	}
	for _, r := range old {
		p.updateInPlace(k, r, u)
	}
	return false
}

// updateInPlace updates a placement to the desired version on its current node.
func (p *plan) updateInPlace(k *moduleState, r ref, u *rollout) {
	n, pl := p.at(r)
	stays := func(reason string) {
		p.reportWait(n.subjectOf(pl), "%s on %s stays at version %d: %s", pl.Name, n.title(), pl.Version, reason)
	}
	if n.keepsPlacements() {
		return // the plan report already gives the reason
	}
	if n.isFrozen() {
		stays("its node's registration is not approved")
		return
	}
	if n.in.Policy == api.PolicyQuiesce && pl.Kind != api.PlacementBase || n.in.Policy == api.PolicyGracefulRemove {
		stays("its node is " + describePolicy(n.in.Policy))
		return
	}
	if n.in.Disconnected {
		stays("its node is disconnected")
		return
	}
	if reason := u.blockReason(); reason != "" {
		stays(reason)
		return
	}
	if reason := p.minimumBlocks(k, r); reason != "" {
		stays(reason)
		return
	}
	if reason := p.updateBlocker(k, n, pl); reason != "" {
		p.reportRefusal(n.subjectOf(pl), "cannot update %s on %s to version %d: node is %s", pl.Name, n.title(), k.desired.Version, reason)
		return
	}
	if n.up[r.at] {
		k.available--
	}
	from := pl.Version
	pl = n.editPlacement(r.at)
	pl.Version, pl.Since, n.up[r.at] = k.desired.Version, n.bumpGeneration(), false
	u.inFlight++
	p.reportDone(n.subjectOf(pl), "%s on %s is updated to version %d (from %d)", pl.Name, n.title(), k.desired.Version, from)
}

// updateBlocker returns why a placement cannot be updated in place, or "". The capacity
// that it already has counts as free.
func (p *plan) updateBlocker(k *moduleState, n *node, pl *api.BlueprintPlacement) string {
	if n.in.Seen == nil {
		return "missing an inventory"
	}
	if reason := p.unmetRequirement(n, k.desired); reason != "" {
		return reason
	}
	old, m := p.defs[key{pl.Module, pl.Version}], k.desired
	if old == nil {
		return ""
	}
	if m.Requests.DurableMiB != old.Requests.DurableMiB || m.Requests.TransientMiB != old.Requests.TransientMiB {
		return "unable to change the placement's disks; a new version must keep its disk requests"
	}
	p.computeCapacity()
	free := n.free.Plus(old.Requests).Minus(m.Requests)
	switch {
	case free.CPUMillis < 0 && m.Requests.CPUMillis > old.Requests.CPUMillis:
		return "short of CPU"
	case free.MemoryMiB < 0 && m.Requests.MemoryMiB > old.Requests.MemoryMiB:
		return "short of memory"
	case free.DiskMiB < 0 && m.Requests.DiskMiB > old.Requests.DiskMiB:
		return "short of disk space"
	}
	for name := range p.conflictsOf(m) {
		for _, other := range n.now.Placements {
			if other.Module == name && !other.Gone() {
				return "running a module with a conflicting resource or port"
			}
		}
	}
	n.free = free
	return ""
}
