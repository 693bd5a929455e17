package planner

import (
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
)

// A change must not break what depends on the changed placement. Its dependents are the placements on the
// same node that name its module in "after", directly or through others, and those that the change restarts.
// The ones that were healthy before the change are verified together with it.

// findDependents returns the IDs of the dependents to watch when the node's placements at the given indexes
// restart. The first of those is the changed one.
func (p *plan) findDependents(n *node, indexes []int) (ids []string) {
	all := n.planned.Placements
	changed := &all[indexes[0]]
	affected := slices.Clone(indexes)
	for i := 0; i < len(affected); i++ { // the list grows
		for at := range all {
			m := p.versionOf(&all[at])
			dependsOnIt := m != nil && slices.Contains(m.After, all[affected[i]].Module)
			if dependsOnIt && all[at].Declared() && !slices.Contains(affected, at) {
				affected = append(affected, at)
			}
		}
	}
	for at := range all {
		// The dependents of an earlier change that is not verified yet were healthy before it, and have to recover.
		isWatched := changed.Unverified != nil && slices.Contains(changed.Dependents, all[at].ID)
		if isWatched || slices.Contains(affected[1:], at) && n.isServing(at) {
			ids = append(ids, all[at].ID)
		}
	}
	return ids
}

// hasLostDependents reports whether the dependents of the node's placement at the given index have failed although
// it is back at what worked before. They say nothing about the next change, rollout mr. If they were still watched,
// one broken node would fail every later rollout of the module.
func (p *plan) hasLostDependents(mr *moduleRollout, n *node, at int) bool {
	pl := &n.planned.Placements[at]
	if pl.Unverified == nil || !mr.isStable(pl) {
		return false
	}
	isOnTrial := slices.ContainsFunc(mr.mod.rollouts(), func(other *moduleRollout) bool {
		return other.isRollingOut() && !other.isStable(pl)
	})
	return !isOnTrial && p.dependentFailure(n, at, mr.mod.desired.Rollout.DeadlineTime()) != ""
}

// isDown reports whether the node has a placement with the given ID that is not serving.
func (n *node) isDown(id string) bool {
	at := slices.IndexFunc(n.planned.Placements, func(pl api.BlueprintPlacement) bool { return pl.ID == id })
	return at >= 0 && !n.isServing(at)
}

// watchedDependents returns the indexes of the dependents whose health counts for the node's placement at the
// given index. One that has since been restarted for a reason of its own answers for itself, but only if it has
// been healthy with the change. Otherwise any restart would acquit the change that broke it.
func (p *plan) watchedDependents(n *node, at int) []int {
	pl := &n.planned.Placements[at]
	if len(pl.Dependents) == 0 || !p.isBeingJudged(pl.Module) {
		return nil
	}
	wereHealthy := pl.Unverified == nil || !pl.Unverified.HealthyAt.IsZero()
	return n.selectPlacements(func(other *api.BlueprintPlacement) bool {
		hasOwnVerdict := wereHealthy && other.Unverified != nil && other.Since > pl.Since
		return slices.Contains(pl.Dependents, other.ID) && other.Declared() && !hasOwnVerdict
	})
}

// isBeingJudged reports whether the named module has a rollout that a failure would stop, or has just stopped.
func (p *plan) isBeingJudged(name string) bool {
	judges := func(r *api.Rollout) bool {
		isOpen := r != nil && r.State != api.RolloutCompleted
		return isOpen && r.Module == name && !r.Forced
	}
	return judges(p.moduleRollouts[name]) || slices.ContainsFunc(p.inputRollouts, func(mr *moduleRollout) bool { return judges(mr.rollout) })
}

// healthWithDependents returns the report on the node's placement at the given index, combined with those on
// its dependents, and whether all of them are up.
func (p *plan) healthWithDependents(n *node, at int) (combined SeenPlacement, isUp bool) {
	if !n.up[at] {
		return combined, false
	}
	all := n.planned.Placements
	combined = *n.seen().findPlacement(all[at].ID, at)
	for _, i := range p.watchedDependents(n, at) {
		if !n.isAvailable(&all[i], i) {
			return combined, false
		}
		seen := n.seen().findPlacement(all[i].ID, i)
		combined.Failing = combined.Failing || seen.Failing
		if seen.Since.After(combined.Since) {
			combined.Since = seen.Since
		}
	}
	return combined, true
}

// isUpWithDependents reports whether the node's placement at the given index and its dependents are up.
func (p *plan) isUpWithDependents(n *node, at int) bool {
	_, isUp := p.healthWithDependents(n, at)
	return isUp
}

// healthLoss returns a reason if the node's verified placement at the given index, or one of its dependents, is
// unhealthy, and otherwise "". A locked disk is not the fault of a change.
func (p *plan) healthLoss(n *node, at int) string {
	if n.isUnhealthy(at) && !n.isLocked(at) {
		return "it became unhealthy" + reasonSuffix(n.currentReport(at).Reason)
	}
	for _, i := range p.watchedDependents(n, at) {
		if n.isUnhealthy(i) && !n.isLocked(i) {
			return n.describeDependent(i, "became unhealthy")
		}
	}
	return ""
}

// dependentFailure returns why a dependent fails the node's unverified placement at the given index, or "".
// Dependents may be down while the placement restarts, and have until the deadline to recover from that.
func (p *plan) dependentFailure(n *node, at int, deadline time.Duration) string {
	if !n.up[at] {
		return ""
	}
	v := n.planned.Placements[at].Unverified
	for _, i := range p.watchedDependents(n, at) {
		other := &n.planned.Placements[i]
		switch seen := n.currentReport(i); {
		case seen == nil || n.isAvailable(other, i) || n.isLocked(i):
		case !seen.Healthy && !v.HealthyAt.IsZero():
			return n.describeDependent(i, "became unhealthy")
		case seen.Failed && other.Unverified != nil:
			return n.describeDependent(i, "could not be restarted")
		case p.hasMissed(v.StartedAt, deadline):
			return n.describeDependent(i, fmt.Sprintf("was not up within %v", deadline))
		}
	}
	return ""
}

// describeDependent says what has happened to the dependent at the given index, on which the agent has reported.
func (n *node) describeDependent(at int, event string) string {
	return n.planned.Placements[at].Name + ", which depends on it, " + event + reasonSuffix(n.currentReport(at).Reason)
}
