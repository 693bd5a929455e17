package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// This file runs the lifecycle of module rollouts. update.go changes the placements.

// minStallTime keeps a rollout with a very short deadline from counting as stalled while
// it only waits for agents to answer.
const minStallTime = 3 * MaxEvidenceAge

// loadRollouts copies the parent blueprint's rollouts.
func (p *plan) loadRollouts() {
	p.moduleRollouts = map[string]*api.Rollout{}
	if p.in.Parent == nil {
		return
	}
	for _, r := range p.in.Parent.Rollouts {
		if r.Kind == api.RolloutModule {
			p.moduleRollouts[r.Module] = &r
		} else {
			p.rollouts = append(p.rollouts, r)
		}
	}
}

// collectRollouts returns the new blueprint's rollouts: those of modules by name, then
// the others.
func (p *plan) collectRollouts() (all []api.Rollout) {
	for _, r := range p.moduleRollouts {
		all = append(all, *r)
	}
	slices.SortFunc(all, func(a, b api.Rollout) int { return strings.Compare(a.Module, b.Module) })
	return append(all, p.rollouts...)
}

// transition applies an event to a rollout and reports the change. It ignores an event
// that the rollout's state does not allow.
func (p *plan) transition(r *api.Rollout, e api.Event, reason string) {
	next, _ := lifecycle.ApplyRollout(r.State, e)
	if next == r.State {
		return
	}
	r.State, r.Reason, r.ProgressAt, p.rolloutsChanged = next, reason, p.in.CreatedAt, true
	p.reportDone(subject{module: r.Module}, "%s is %s%s", describeRollout(r), strings.ReplaceAll(string(next), "_", " "), reasonSuffix(reason))
}

func describeRollout(r *api.Rollout) string { return "the " + r.Title() }

func revisionOf(pl *api.BlueprintPlacement) api.Revision {
	return api.Revision{Version: pl.Version, Secrets: pl.Secrets}
}

// isUpdated reports whether a placement has its module's desired revision.
func (k *moduleState) isUpdated(pl *api.BlueprintPlacement) bool {
	return pl.Version == k.target.Version && (len(pl.Secrets)+len(k.target.Secrets) == 0 || revisionOf(pl).Equal(k.target))
}

// isStable reports whether a placement has the revision that its module's latest
// rollout started from.
func (k *moduleState) isStable(pl *api.BlueprintPlacement) bool {
	return k.rollout != nil && revisionOf(pl).Equal(k.rollout.From)
}

// isRollingOut reports whether the module has a rollout that has not ended.
func (k *moduleState) isRollingOut() bool { return k.rollout != nil && !k.rollout.State.Ended() }

// isCatchingUp reports whether the module's rollout completed without some placements,
// which it counts when they follow.
func (k *moduleState) isCatchingUp() bool {
	r := k.rollout
	return r != nil && r.State == api.RolloutCompleted && (len(r.Deferred) > 0 || r.Verified < r.Total)
}

func (k *moduleState) isForced() bool { return k.isRollingOut() && k.rollout.Forced }

// isOnHold reports whether the state of the module's rollout allows no change now.
func (k *moduleState) isOnHold() bool {
	r := k.rollout
	return r != nil && !r.State.Running() && r.State != api.RolloutCompleted
}

// holdReason names the state that keeps the module's rollout on hold, or returns "" if it is not on hold.
func (k *moduleState) holdReason() string {
	if k.isOnHold() {
		return "its rollout is " + strings.ReplaceAll(string(k.rollout.State), "_", " ")
	}
	return ""
}

// beginRollouts starts a rollout for each module whose desired revision changed, halts
// those that failed, and chooses the revision for new placements.
func (p *plan) beginRollouts() {
	for _, name := range sortedKeys(p.moduleRollouts) {
		if k := p.moduleStates[name]; k == nil || k.desired == nil && !k.leavingDNS {
			delete(p.moduleRollouts, name)
			p.rolloutsChanged = true
			p.reportDone(subject{module: name}, "module %s is no longer desired", name)
		}
	}
	for _, k := range p.order {
		if k.desired == nil {
			continue
		}
		k.rollout, k.target = p.moduleRollouts[k.name], p.desiredRevision(k.desired)
		if p.needsRollout(k) {
			p.startRollout(k)
		}
		k.progress = p.measureProgress(k)
		if k.progress.mixed && !k.isOnHold() && !p.invalid.modules[k.name] && p.adoptVersion(k) {
			k.progress = p.measureProgress(k)
		}
		if k.isRollingOut() {
			p.detectFailures(k)
			k.progress = p.measureProgress(k)
		}
		p.chooseStartRevision(k)
		p.restoreReverted(k)
		p.retryReverted(k)
		p.retryRequested(k)
		k.settled = !k.progress.mixed && !k.isRollingOut() && k.starts == k.desired
	}
}

// desiredRevision returns version m with the newest secrets.
func (p *plan) desiredRevision(m *module.Module) api.Revision {
	r := api.Revision{Version: m.Version}
	for _, name := range p.inputsOf(m).secrets {
		if version := p.in.Secrets[name]; version > 0 {
			if r.Secrets == nil {
				r.Secrets = map[string]int64{}
			}
			r.Secrets[name] = version
		}
	}
	return r
}

func (p *plan) needsRollout(k *moduleState) bool {
	if last := k.rollout; last != nil {
		if !last.To.Equal(k.target) {
			return true
		}
		if last.State != api.RolloutRolledBack {
			return false
		}
		// Storing a rollback makes the earlier version the desired one. Until then the failed version
		// only seems to be desired again.
		return last.From.Version == last.To.Version || p.isStored(last.ProgressAt)
	}
	// A removed module that returns to its placements needs one only to update them.
	live := false
	for _, r := range k.all {
		if _, pl := p.at(r); !pl.HasEnded() {
			if live = true; pl.Version != k.target.Version {
				return true
			}
		}
	}
	return !live
}

func (p *plan) startRollout(k *moduleState) {
	now, last := p.in.CreatedAt, k.rollout
	r := &api.Rollout{ID: deriveID(p.in.Seed, 0, p.in.ID+"/"+k.name), Kind: api.RolloutModule, State: api.RolloutProgressing, Module: k.name,
		From: p.stableRevision(k), To: k.target, StartedAt: now, ProgressAt: now}
	if last != nil && last.State == api.RolloutRolledBack && last.From.Version == r.To.Version {
		if r.RollbackOf = last.ID; r.From.Version == 0 { // no placement has that version any more
			r.From = r.To
		}
	}
	if p.keepsHold(k) {
		r.State, r.Reason = last.State, last.Reason
	}
	if r.Undone = p.undoneAfter(k); last != nil {
		p.redeclareRevoked(k, last.Undone, r.Undone)
	}
	k.rollout, p.moduleRollouts[k.name], p.rolloutsChanged = r, r, true
	switch {
	case r.RollbackOf != "":
		p.reportDone(subject{module: k.name}, "%s is rolling back to version %d", k.name, r.To.Version)
	case !r.State.Running():
		p.reportDone(subject{module: k.name}, "%s is %s, like the rollout that it supersedes", describeRollout(r), r.State)
	case last != nil && last.To.Version == r.To.Version && !last.To.Equal(r.To):
		p.reportDone(subject{module: k.name}, "%s starts: a secret changed", describeRollout(r))
	default:
		p.reportDone(subject{module: k.name}, "%s starts", describeRollout(r))
	}
}

// keepsHold reports whether a module's next rollout stays paused or halted like its last
// one. Scaling corrects nothing. A new secret may correct a failure, but does not
// overrule an operator who paused a new version.
func (p *plan) keepsHold(k *moduleState) bool {
	last := k.rollout
	if !k.isRollingOut() || last.State.Running() || last.From.Version == 0 {
		return false
	}
	held := p.defs[key{k.name, last.To.Version}]
	if held == nil || last.From.Version == k.target.Version {
		return false
	}
	scaled := *held
	scaled.Version, scaled.Place.Replicas, scaled.Place.Minimum = k.desired.Version, k.desired.Place.Replicas, k.desired.Place.Minimum
	return scaled.Equal(k.desired) && p.changesWorkload(k) &&
		(sameSecrets(last.To, k.target) || last.State == api.RolloutPaused && last.From.Version != last.To.Version)
}

// stableRevision returns the last revision of a module that is known to work, or the
// zero revision if there is none.
func (p *plan) stableRevision(k *moduleState) (stable api.Revision) {
	switch last := k.rollout; {
	case last == nil:
		for _, r := range k.all {
			if _, pl := p.at(r); pl.Declared() && (stable.Version == 0 || pl.Version < stable.Version) {
				stable = revisionOf(pl)
			}
		}
	case last.State == api.RolloutCompleted, (last.From.Version == 0 || last.State == api.RolloutStalled) && p.isMostlyVerified(k, last.To):
		stable = last.To
	default:
		stable = last.From
	}
	if p.defs[key{k.name, stable.Version}] == nil {
		return api.Revision{}
	}
	return stable
}

// isMostlyVerified reports whether most placements of a module are verified with the
// given revision. A few bad nodes can keep its rollout from ever completing.
func (p *plan) isMostlyVerified(k *moduleState, revision api.Revision) bool {
	verified, total := 0, 0
	for _, r := range k.all {
		if n, pl := p.at(r); pl.Declared() {
			if total++; n.isVerified(r.at) && revisionOf(pl).Equal(revision) {
				verified++
			}
		}
	}
	return 2*verified > total
}

// changesWorkload reports whether a rollout introduces something that has not run
// before, and so can be the cause of a failure.
func (p *plan) changesWorkload(k *moduleState) bool {
	from := k.rollout.From
	old := p.defs[key{k.name, from.Version}]
	return old == nil || !p.sameWorkload(old, k.desired) || !sameSecrets(from, k.target)
}

func sameSecrets(a, b api.Revision) bool {
	a.Version = b.Version
	return a.Equal(b)
}

// detectFailures halts or rolls back a rollout if a placement that it changed has
// failed. After a resume, it first gives the failed placements another attempt.
func (p *plan) detectFailures(k *moduleState) {
	r, failure := k.rollout, ""
	canSpread := r.State == api.RolloutProgressing || r.State == api.RolloutStalled && k.progress.outdated > 0
	watchVerified := canSpread && !r.Forced && p.changesWorkload(k)
	sound := k.progress.expected > 0 && (k.canaryPassed() || p.hasSoundNode(k))
	for _, at := range k.all {
		n, pl := p.at(at)
		if !pl.Declared() || !k.isUpdated(pl) || n.keepsPlacements() || n.rebooting || pl.InMigration() { // a reboot or migration has its own verification
			continue
		}
		reason := ""
		switch v := pl.Unverified; {
		case v == nil && watchVerified && n.isUnhealthy(at.at) && !n.isLocked(at.at):
			reason = "it became unhealthy" + reasonSuffix(n.currentState(at.at).Reason)
			n.editPlacement(at.at).Unverified = p.newVerification(n, true)
		case v == nil:
		case !v.StartedAt.IsZero() && v.StartedAt.Before(r.ResumedAt) && (!n.up[at.at] || v.Interruptions > 0):
			if p.retryPlacement(r, at) {
				r.ProgressAt, p.rolloutsChanged = p.in.CreatedAt, true // so that it cannot stall before this attempt's deadline
			}
		default:
			reason = p.verificationFailure(k.desired, n, at.at)
		}
		switch {
		case reason == "":
		case sound && p.failedAsExpected(k, n, at.at):
			p.reportRefusal(n.subjectOf(pl), "%s on %s failed, but its node was failing before: %s", pl.Name, n.title(), reason)
		case k.wasNotWorking(n, pl) && k.canaryPassed() && !n.wasReverted(pl):
			p.reportRefusal(n.subjectOf(pl), "%s on %s failed, but was not working before the rollout either: %s", pl.Name, n.title(), reason)
		case failure == "":
			failure = fmt.Sprintf("%s on %s failed: %s", pl.Name, n.title(), reason)
		}
	}
	switch {
	case failure == "" || r.Forced:
	case r.State == api.RolloutProgressing && k.desired.RollsBack() && r.From.Version != 0 && r.From.Version != r.To.Version && p.changesWorkload(k):
		p.transition(r, lifecycle.UndoRollout, failure)
	default:
		p.transition(r, lifecycle.HaltRollout, failure)
	}
}

// retryPlacement gives an unverified placement another attempt, because its rollout r was resumed.
// It reports false if that has to wait.
func (p *plan) retryPlacement(r *api.Rollout, at ref) bool {
	n, pl := p.at(at)
	restarted := pl.Unverified.Restarted
	if reason := p.stopPlacement(forRetry, at, ""); reason != "" {
		p.reportWait(n.subjectOf(pl), "%s on %s cannot be applied again yet: %s", pl.Name, n.title(), reason)
		return false
	}
	pl = n.editPlacement(at.at)
	if n.isReachable() && p.in.CreatedAt.Before(r.ResumedAt) { // another replica's clock is ahead
		pl.Unverified = &api.Verification{StartedAt: r.ResumedAt, Restarted: restarted}
	}
	n.noteFailingNode(pl)
	p.reportDone(n.subjectOf(pl), "%s on %s is applied again: its rollout was resumed", pl.Name, n.title())
	return true
}

// wasNotWorking reports whether an unverified placement was down or absent before it got
// its revision, and has not been up since. Its node is then a likelier cause than a
// revision that works elsewhere, so it does not slow or fail the rollout. It only keeps
// the rollout from completing.
func (k *moduleState) wasNotWorking(n *node, pl *api.BlueprintPlacement) bool {
	v, replaces := pl.Unverified, pl.Replaces != "" && pl.State == api.PlacementReserved
	return k.rollout != nil && k.rollout.From.Version != 0 && v != nil && !v.Restarted && v.HealthyAt.IsZero() && !replaces && n.isReachable()
}

// progress counts a module's placements by how far its desired revision has come.
type progress struct {
	total    int      // placements that run or should run
	serving  int      // of any revision, also the doubtful ones
	outdated int      // have another revision, and can be reached
	failed   int      // outdated, and not serving since their last change
	updated  int      // have the desired revision, on a node that was reachable
	verified int      // updated and verified
	inFlight int      // updated and not verified
	down     int      // in flight, and not working before either
	expected int      // in flight, and failed on a node that was failing before
	reverted int      // updated, but reverted by their node
	lost     int      // in flight on a node that has disconnected since
	stopped  int      // guests that an operator has stopped; a rollout does not wait for them
	stopping int      // updated, and being stopped for a drain
	deferred []string // nodes whose placements cannot be updated now
	mixed    bool     // some placement has another revision, reachable or not
}

func (p *plan) measureProgress(k *moduleState) (c progress) {
	rollingOut := k.isRollingOut()
	for _, r := range k.all {
		n, pl := p.at(r)
		if pl.HasEnded() {
			continue
		}
		if pl.State != api.PlacementMoving {
			c.total++
		}
		if pl.IsIncoming() {
			continue // its source stands for the guest
		}
		if n.needsBudget(r.at) {
			c.serving++
		}
		updated := k.isUpdated(pl)
		c.mixed = c.mixed || !updated
		switch v := pl.Unverified; {
		case n.keepsStopped(pl):
			c.stopped++
		case updated && v == nil && !pl.IsSuspended():
			c.updated, c.verified = c.updated+1, c.verified+1
		case updated && !pl.IsSuspended() && !v.StartedAt.IsZero() && !n.isFrozen():
			c.updated++
			// After the rollout, only a placement that muster took down holds up the rest.
			if rollingOut || v.Restarted && n.isReachable() {
				if c.inFlight++; p.failedAsExpected(k, n, r.at) {
					if c.expected++; n.wasReverted(pl) || !p.isRestarting(k, n, r.at) {
						c.down++
					}
				} else if k.wasNotWorking(n, pl) {
					c.down++
				}
			}
			if n.lacksStart(pl) {
				c.reverted++
			}
			if rollingOut && n.in.Disconnected {
				c.lost++
			}
		case updated && pl.IsSuspended() && p.deferReason(n, pl) == "":
			c.outdated++
		case updated || p.deferReason(n, pl) != "":
			if c.deferred = append(c.deferred, n.now.ID); updated && pl.IsStopping() && n.isReachable() {
				c.stopping++
			}
		default:
			if c.outdated++; v != nil && !n.isServing(r.at) {
				c.failed++
			}
		}
	}
	return c
}

// deferReason returns why a placement is left out of rollouts for now, or "".
func (p *plan) deferReason(n *node, pl *api.BlueprintPlacement) string {
	switch {
	case n.keepsPlacements():
		return "its node's declaration cannot be changed"
	case n.isFrozen():
		return "its node's registration is not approved"
	case n.in.Policy == api.PolicyQuiesce && !p.runsWhileDrained(pl),
		n.in.Policy == api.PolicyGracefulRemove && (!p.needsEvacuation(pl) || p.isReplica(pl)): // the update may repair a stalled evacuation
		return "its node is " + describePolicy(n.in.Policy)
	case n.in.Disconnected:
		return "its node is disconnected"
	}
	return ""
}

// canaryPassed reports whether the desired revision may go beyond the canary.
func (k *moduleState) canaryPassed() bool {
	c, size := &k.progress, k.desired.Rollout.CanarySize()
	return !k.isRollingOut() || k.rollout.From.Equal(k.target) && k.rollout.RollbackOf != "" || k.rollout.Forced ||
		c.verified >= size || c.verified > 0 && c.outdated+c.inFlight == 0 && k.rollout.From.Version != 0
}

// chooseStartRevision chooses what new placements run. Until the canary has passed, and
// while the rollout is paused or halted, that is the stable revision, so that a failed version does
// not spread through new nodes or replacements.
func (p *plan) chooseStartRevision(k *moduleState) {
	k.starts, k.startRevision = k.desired, k.target
	// A module without placements may have none because its stable revision does not fit.
	neverRan := k.rollout != nil && k.progress.total == 0 && k.rollout.Started == 0
	if k.rollout == nil || !k.isOnHold() && (k.canaryPassed() || neverRan) {
		return
	}
	if old := p.defs[key{k.name, k.rollout.From.Version}]; old != nil && p.changesWorkload(k) {
		stable := *old
		stable.Place, stable.After = k.desired.Place, k.desired.After
		k.starts, k.startRevision = &stable, k.rollout.From
	}
}

// finishRollouts records each rollout's progress, and completes or stalls it.
func (p *plan) finishRollouts() {
	for _, k := range p.order {
		if k.desired == nil || !k.isRollingOut() && !k.isCatchingUp() {
			continue
		}
		r, c := k.rollout, p.measureProgress(k)
		missing := max(k.desired.Place.Replicas-c.total, 0) + k.unplaced
		deferred := slices.Compact(slices.Sorted(slices.Values(append(c.deferred, k.deferred...))))
		c.updated -= c.reverted
		advanced := c.updated > r.Started || c.verified > r.Verified
		// A rollout can be paused for days, in which a node may come and go any number of times.
		deferredChanged := r.State != api.RolloutPaused && r.State != api.RolloutHalted && !slices.Equal(deferred, r.Deferred)
		if total := c.total - c.stopped + missing; total != r.Total || c.updated != r.Started || c.verified != r.Verified || deferredChanged {
			r.Total, r.Started, r.Verified, r.Deferred, p.rolloutsChanged = total, c.updated, c.verified, deferred, true
			if len(p.report.Done) == 0 {
				p.reportDone(subject{module: k.name}, "%s is at %d of %d placements", describeRollout(r), r.Verified, r.Total)
			}
		}
		timeout := max(k.desired.Rollout.DeadlineTime()+p.minHealthy(k.desired), minStallTime) + p.maxDNSWait()
		switch untested := c.verified == 0 && (len(deferred) > 0 || k.refused || r.State == api.RolloutHalted); {
		case c.outdated+c.inFlight+missing+k.unremoved == 0 && !untested && !p.invalid.modules[k.name]:
			p.transition(r, lifecycle.CompleteRollout, "")
		case advanced && r.State.Running():
			r.ProgressAt = p.in.CreatedAt
			p.transition(r, lifecycle.AdvanceRollout, "")
			p.retryAt(r.ProgressAt.Add(timeout))
		case r.State == api.RolloutProgressing && p.hasMissed(r.ProgressAt, timeout):
			p.transition(r, lifecycle.StallRollout, fmt.Sprintf("no progress for %v: %s", timeout, p.firstObstacle(k)))
		}
		if r.State == api.RolloutHalted {
			undo := "rollout undo"
			if r.From.Version == 0 { // there is no version to return to
				undo = "module rm"
			}
			p.reportRefusal(subject{module: k.name, rollout: r.ID, reason: api.PlanRolloutHalted},
				"%s is halted: %s; add a corrected version, or run \"muster rollout resume %s\" or \"muster %s %[3]s\"",
				describeRollout(r), r.Reason, k.name, undo)
		}
	}
}

// firstObstacle returns the first refusal or wait that concerns a module.
func (p *plan) firstObstacle(k *moduleState) string {
	text := ""
	for _, lines := range [][]api.PlanLine{p.report.Refused, p.report.Waits} {
		if i := slices.IndexFunc(lines, func(l api.PlanLine) bool { return l.Module == k.name }); i >= 0 {
			text = cmp.Or(text, lines[i].Text)
		}
	}
	return cmp.Or(text, "no placement can be updated")
}
