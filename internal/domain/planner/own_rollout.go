package planner

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// ownDeadline is how long a node may take to apply a change of its own resources and become healthy.
const ownDeadline = 10 * time.Minute

// An OwnChange is a change of a node's own resources that has yet to be verified. It is never rolled back
// automatically, because muster cannot know whether the earlier resources can use what the new ones have left.
type OwnChange struct {
	Rollout    api.Rollout // as it begins
	Generation int64       // the first generation of the node's declaration that contains the change
	Reverted   bool
	HasChecks  bool
	Report     resource.Report
	Health     []api.PlacementHealth
}

// loadOwnRollouts leaves the blueprint with one rollout for each OwnChange.
func (p *plan) loadOwnRollouts() {
	needed := map[string]*api.Rollout{}
	for i := range p.nodes {
		if n := &p.nodes[i]; n.input != nil && n.input.OwnChange != nil && !n.hasLeftFleet() {
			needed[n.input.OwnChange.Rollout.ID] = &n.input.OwnChange.Rollout
		}
	}
	p.rollouts = slices.DeleteFunc(p.rollouts, func(r api.Rollout) bool {
		isOver := r.Kind == api.RolloutOwn && needed[r.ID] == nil
		if isOver {
			p.noteOwnProgress(&r, "is dropped from the blueprint")
		}
		delete(needed, r.ID)
		return isOver
	})
	for _, id := range sortedKeys(needed) {
		p.rollouts = append(p.rollouts, *needed[id])
		p.noteOwnProgress(needed[id], "starts")
	}
}

func (p *plan) noteOwnProgress(r *api.Rollout, text string) {
	p.rolloutsChanged = true
	p.reportDone(subject{node: r.Own.NodeID, rollout: r.ID}, ownRolloutProgressed, r.Title(), text)
}

// advanceOwnRollout completes or halts r, or reports what it waits for. It ignores rollouts of other kinds.
func (p *plan) advanceOwnRollout(r *api.Rollout) {
	if r.Kind != api.RolloutOwn || r.State.Ended() {
		return
	}
	n, progress, before := p.findNode(r.Own.NodeID), &r.Own.Progress, r.Own.Progress
	generation := n.input.OwnChange.Generation
	if generation != before.Generation { // the first attempt begins, or an operator has asked for another
		*progress = api.OwnProgress{Generation: generation, Recovering: before.Recovering || before.Generation != 0}
		p.transition(r, lifecycle.ResumeRollout, "")
	} else if r.State == api.RolloutHalted {
		return
	}
	problem, failed := "it is disconnected, paused or rebooting", false
	isAway := !n.isReachable() && progress.StartedAt.IsZero() // later, the change may be what has cut the node off
	if isAway || n.isConfigPaused() || n.rebooting {
		*progress, r.Deferred = api.OwnProgress{Generation: generation, Recovering: true}, []string{n.planned.ID}
	} else {
		progress.StartedAt, r.Started, r.Deferred = cmp.Or(progress.StartedAt, p.input.CreatedAt), 1, nil
		problem, failed = p.judgeOwnChange(r, n)
	}
	limit := ownDeadline + time.Duration(p.input.Budget.MinHealthySeconds)*time.Second
	switch {
	case problem == "":
		r.Verified = 1
		p.transition(r, lifecycle.CompleteRollout, "")
	case failed:
		p.transition(r, lifecycle.HaltRollout, problem)
	case r.Deferred == nil && p.hasMissed(progress.StartedAt, limit):
		p.transition(r, lifecycle.HaltRollout, fmt.Sprintf("the node was not verified within %v: %s", limit, problem))
	default:
		p.reportWait(subject{node: n.planned.ID, rollout: r.ID}, ownRolloutWaits, n.title(), problem)
		if *progress != before {
			p.noteOwnProgress(r, "now waits for the node: "+problem)
		}
	}
}

// judgeOwnChange returns "" once the agent has applied the change of r, and the node has then stayed healthy
// for the minimum time. Otherwise it returns the problem, and whether that is final.
func (p *plan) judgeOwnChange(r *api.Rollout, n *node) (problem string, failed bool) {
	problem, failed = n.judgeOwnApply()
	if problem != "" {
		return problem, failed
	}
	if r.Forced {
		return "", false // an operator has accepted whatever is down
	}
	if len(r.Own.Watched)+len(n.input.Own.Running()) == 0 && !n.input.OwnChange.HasChecks {
		return "", false // nothing runs, so waiting could show nothing
	}
	progress, now := &r.Own.Progress, p.input.CreatedAt
	progress.AppliedAt = cmp.Or(progress.AppliedAt, now)
	var since time.Time
	problem = "it has to confirm its health" // an earlier probe may describe the processes from before the change
	if s := n.seen(); s != nil && s.Unknown == "" && !n.probedAt(now).Before(progress.AppliedAt) {
		problem, failed, since = n.judgeOwnHealth(&r.Own)
	}
	if problem != "" {
		p.requestProbe(n)
		return problem, failed
	}
	if progress.HealthyAt.IsZero() || !since.Equal(progress.HealthySince) {
		progress.HealthyAt, progress.HealthySince = now, since
	}
	period := time.Duration(p.input.Budget.MinHealthySeconds) * time.Second
	due := progress.HealthyAt.Add(period)
	if period == 0 || !n.probedAt(now).Before(due) {
		return "", false
	}
	if p.hasPassed(due) {
		p.requestProbe(n)
	}
	return fmt.Sprintf("it must stay healthy for %v without a restart", period), false
}

// judgeOwnApply judges the agent's report on the node's own resources. A resource that the agent has kept as it
// found it is no failure: it waits for a person's decision, which is another change.
func (n *node) judgeOwnApply() (problem string, failed bool) {
	change := n.input.OwnChange
	switch revert := change.Report.RevertOf(resource.OwnPart); {
	case revert != nil && revert.Generation >= change.Generation:
		return "the node " + revert.String(), revert.IsStanding()
	case change.Reverted:
		return "the node reverted the change, which failed or was not confirmed", true
	case n.input.Disconnected:
		return "it disconnected after the change", false
	case change.Report.Generation < change.Generation, change.Report.Restarting, revert != nil:
		return "its agent has not applied the change", false
	}
	for _, line := range change.Report.Lines {
		isOwn := func(r resource.Resource) bool { return r.Ref() == line.Ref }
		failed = line.Outcome == resource.OutcomeFailed
		isOpen := failed || line.IsPending() || line.Locked
		if isOpen && (line.Ref == resource.DeclarationRef || slices.ContainsFunc(n.input.Own, isOwn)) {
			problem = fmt.Sprintf("%s is not as declared%s", line.Ref, reasonSuffix(line.Reason))
			if failed {
				return problem, true
			}
		}
	}
	return problem, false
}

// judgeOwnHealth judges the node's own checks and workloads, and the placements that c watches. since is when
// the last of them became healthy, by the node's clock.
func (n *node) judgeOwnHealth(c *api.OwnChange) (problem string, failed bool, since time.Time) {
	for _, h := range n.input.OwnChange.Health {
		name, mustBeUp := "its own declaration", !c.Progress.HealthyAt.IsZero()
		if at := slices.IndexFunc(n.planned.Placements, func(pl api.BlueprintPlacement) bool { return pl.ID == h.ID }); at >= 0 {
			pl := &n.planned.Placements[at]
			// A later change gets its own verdict, but only once the placement has been healthy with this one.
			// Otherwise any restart would acquit the resources that broke it.
			hasLaterChange := pl.Since > c.Progress.Generation && pl.Unverified != nil
			hasOwnVerdict := hasLaterChange && !c.Progress.HealthyAt.IsZero()
			if !slices.Contains(c.Watched, pl.ID) || !pl.Declared() || hasOwnVerdict {
				continue
			}
			seen := n.currentReport(at)
			mayBeStarting := h.Generation >= c.Progress.Generation && (seen == nil || !seen.Failed) // the change has restarted it
			mayBeDown := mayBeStarting || hasLaterChange || c.Progress.Recovering
			name, mustBeUp = n.nameOf(pl), mustBeUp || !mayBeDown
		}
		switch {
		case h.Generation == 0, h.Healthy && h.Failing:
			problem = name + " has not passed its latest probe"
		case !h.Healthy && mustBeUp:
			return name + " became unhealthy" + reasonSuffix(h.Reason), true, since
		case !h.Healthy:
			problem = name + " is not healthy" + reasonSuffix(h.Reason)
		case h.Since.After(since):
			since = h.Since
		}
	}
	return problem, false, since
}
