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
	if p.input.Parent == nil {
		return
	}
	for _, r := range p.input.Parent.Rollouts {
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
	r.State, r.Reason = next, reason
	r.ProgressAt = p.input.CreatedAt
	p.rolloutsChanged = true
	p.reportDone(subject{module: r.Module},
		rolloutStateChanged, describeRollout(r), strings.ReplaceAll(string(next), "_", " "), reasonSuffix(reason))
}

func describeRollout(r *api.Rollout) string { return "the " + r.Title() }

func revisionOf(pl *api.BlueprintPlacement) api.Revision {
	return api.Revision{Version: pl.Version, Secrets: pl.Secrets}
}

// isUpdated reports whether a placement has its module's desired revision, which is the desired version
// with the newest secrets.
func (mod *moduleState) isUpdated(pl *api.BlueprintPlacement) bool {
	hasSecrets := len(pl.Secrets)+len(mod.target.Secrets) > 0
	return pl.Version == mod.target.Version && (!hasSecrets || revisionOf(pl).Equal(mod.target))
}

// isStable reports whether a placement has the revision that its module's latest
// rollout started from.
func (mod *moduleState) isStable(pl *api.BlueprintPlacement) bool {
	return mod.rollout != nil && revisionOf(pl).Equal(mod.rollout.From)
}

// isRollingOut reports whether the module has a rollout that has not ended.
func (mod *moduleState) isRollingOut() bool { return mod.rollout != nil && !mod.rollout.State.Ended() }

// isCatchingUp reports whether the module's rollout has completed without some placements, such as
// those on disconnected nodes. The rollout's counts keep being updated as those placements catch up.
func (mod *moduleState) isCatchingUp() bool {
	r := mod.rollout
	if r == nil || r.State != api.RolloutCompleted {
		return false
	}
	return len(r.Deferred) > 0 || r.Verified < r.Total
}

// isForced reports whether the module has an unfinished rollout that an operator has exempted from
// the disruption budget.
func (mod *moduleState) isForced() bool { return mod.isRollingOut() && mod.rollout.Forced }

// isOnHold reports whether the module's rollout allows no change now, because it is paused, halted
// or just rolled back.
func (mod *moduleState) isOnHold() bool {
	r := mod.rollout
	return r != nil && !r.State.Running() && r.State != api.RolloutCompleted
}

// holdReason returns a text such as "its rollout is paused" if the module's rollout allows no change now,
// and otherwise "".
func (mod *moduleState) holdReason() string {
	if mod.isOnHold() {
		return "its rollout is " + strings.ReplaceAll(string(mod.rollout.State), "_", " ")
	}
	return ""
}

// beginRollouts starts a rollout for each module whose desired revision changed, halts
// those that failed, and chooses the revision for new placements.
func (p *plan) beginRollouts() {
	for _, name := range sortedKeys(p.moduleRollouts) {
		if mod := p.moduleStates[name]; mod == nil || mod.desired == nil && !mod.leavingDNS {
			delete(p.moduleRollouts, name)
			p.rolloutsChanged = true
			p.reportDone(subject{module: name}, moduleNoLongerDesired, name)
		}
	}
	for _, mod := range p.order {
		if mod.desired == nil {
			continue
		}
		mod.rollout, mod.target = p.moduleRollouts[mod.name], p.desiredRevision(mod.desired)
		if p.needsRollout(mod) {
			p.startRollout(mod)
		}
		mod.progress = p.measureProgress(mod)
		// A placement for which the desired version changes nothing gets that version without a restart.
		mayAdopt := mod.progress.mixed && !mod.isOnHold() && !p.invalid.modules[mod.name]
		if mayAdopt && p.adoptVersion(mod) {
			mod.progress = p.measureProgress(mod)
		}
		if mod.isRollingOut() {
			p.detectFailures(mod)
			mod.progress = p.measureProgress(mod)
		}
		p.chooseStartRevision(mod)
		// Deal with the changes that agents have reverted: return those placements to their earlier
		// revision, or try again if an operator or the agent has asked for that.
		p.restoreReverted(mod)
		p.retryReverted(mod)
		p.retryRequested(mod)
		mod.settled = !mod.progress.mixed && !mod.isRollingOut() && mod.startVersion == mod.desired
	}
}

// desiredRevision returns version m with the newest secrets.
func (p *plan) desiredRevision(m *module.Module) api.Revision {
	r := api.Revision{Version: m.Version}
	for _, name := range p.inputsOf(m).secrets {
		if version := p.input.Secrets[name]; version > 0 {
			if r.Secrets == nil {
				r.Secrets = map[string]int64{}
			}
			r.Secrets[name] = version
		}
	}
	return r
}

// needsRollout reports whether the module needs a new rollout to reach revision mod.target.
func (p *plan) needsRollout(mod *moduleState) bool {
	if last := mod.rollout; last != nil {
		if !last.To.Equal(mod.target) {
			return true
		}
		if last.State != api.RolloutRolledBack {
			return false
		}
		// The control plane makes the earlier version the desired one when it stores a rollback. Until then,
		// the failed version is still listed as desired, and must not be rolled out again. If it is desired
		// after the rollback was stored, someone has chosen it again.
		return last.From.Version == last.To.Version || p.isStored(last.ProgressAt)
	}
	// The module is new, or was removed and has returned to its old placements. In the second case it
	// needs a rollout only if they have another version.
	hasPlacements := false
	for _, r := range mod.placements {
		if _, pl := p.resolve(r); !pl.HasEnded() {
			hasPlacements = true
			if pl.Version != mod.target.Version {
				return true
			}
		}
	}
	return !hasPlacements
}

// startRollout replaces the module's latest rollout with a new one, from the last revision that is
// known to work to the desired revision, mod.target.
func (p *plan) startRollout(mod *moduleState) {
	now, last := p.input.CreatedAt, mod.rollout
	r := &api.Rollout{
		ID:         deriveID(p.input.Seed, 0, p.input.ID+"/"+mod.name),
		Kind:       api.RolloutModule,
		State:      api.RolloutProgressing,
		Module:     mod.name,
		From:       p.stableRevision(mod),
		To:         mod.target,
		StartedAt:  now,
		ProgressAt: now,
	}
	if last != nil && last.State == api.RolloutRolledBack && last.From.Version == r.To.Version {
		r.RollbackOf = last.ID
		if r.From.Version == 0 { // the parent blueprint no longer has the version to return to
			r.From = r.To
		}
	}
	if p.inheritsHold(mod) {
		r.State, r.Reason = last.State, last.Reason
	}
	// Going back to an older version must not restore the SSH keys that a newer version removed. Record
	// those keys, and give a new declaration to each node whose keys change as a result.
	r.Undone = p.undoneAfter(mod)
	if last != nil {
		p.redeclareRevoked(mod, last.Undone, r.Undone)
	}
	mod.rollout = r
	p.moduleRollouts[mod.name] = r
	p.rolloutsChanged = true
	switch {
	case r.RollbackOf != "":
		p.reportDone(subject{module: mod.name}, rollbackStarted, mod.name, r.To.Version)
	case !r.State.Running():
		p.reportDone(subject{module: mod.name}, rolloutStateInherited, describeRollout(r), r.State)
	case last != nil && last.To.Version == r.To.Version && !last.To.Equal(r.To):
		p.reportDone(subject{module: mod.name}, secretRolloutStarted, describeRollout(r))
	default:
		p.reportDone(subject{module: mod.name}, rolloutStarted, describeRollout(r))
	}
}

// inheritsHold reports whether a module's next rollout inherits the paused or halted state of its
// latest one. It does if the new version differs only in its replicas or minimum, because scaling
// corrects no failure. A new secret may correct a failure, so the next rollout then runs, unless the
// latest one was for a new version and an operator has paused it.
func (p *plan) inheritsHold(mod *moduleState) bool {
	last := mod.rollout
	if !mod.isRollingOut() || last.State.Running() || last.From.Version == 0 {
		return false
	}
	onHold := p.versions[versionKey{mod.name, last.To.Version}]
	if onHold == nil || last.From.Version == mod.target.Version {
		return false
	}
	// Copy the scaling fields of the desired version, to see whether anything else differs.
	scaled := *onHold
	scaled.Version = mod.desired.Version
	scaled.Place.Replicas, scaled.Place.Minimum = mod.desired.Place.Replicas, mod.desired.Place.Minimum
	if !scaled.Equal(mod.desired) || !p.changesWorkload(mod) {
		return false
	}
	pausedNewVersion := last.State == api.RolloutPaused && last.From.Version != last.To.Version
	return pausedNewVersion || sameSecrets(last.To, mod.target)
}

// stableRevision returns the last revision of a module that is known to work, or the
// zero revision if there is none.
func (p *plan) stableRevision(mod *moduleState) (stable api.Revision) {
	switch last := mod.rollout; {
	case last == nil: // take the oldest version that is running
		for _, r := range mod.placements {
			if _, pl := p.resolve(r); pl.Declared() && (stable.Version == 0 || pl.Version < stable.Version) {
				stable = revisionOf(pl)
			}
		}
	case last.State == api.RolloutCompleted,
		(last.From.Version == 0 || last.State == api.RolloutStalled) && p.isMostlyVerified(mod, last.To):
		stable = last.To
	default:
		stable = last.From
	}
	if p.versions[versionKey{mod.name, stable.Version}] == nil {
		return api.Revision{}
	}
	return stable
}

// isMostlyVerified reports whether more than half of a module's running placements are verified with
// the given revision. The revision then counts as working, although a few bad nodes keep its rollout
// from completing.
func (p *plan) isMostlyVerified(mod *moduleState, revision api.Revision) bool {
	verified, total := 0, 0
	for _, r := range mod.placements {
		if n, pl := p.resolve(r); pl.Declared() {
			total++
			if n.isVerified(r.at) && revisionOf(pl).Equal(revision) {
				verified++
			}
		}
	}
	return 2*verified > total
}

// changesWorkload reports whether the module's rollout changes what its placements run, and so can
// be the cause of a failure. A change of only the number of replicas, for example, does not.
func (p *plan) changesWorkload(mod *moduleState) bool {
	from := mod.rollout.From
	old := p.versions[versionKey{mod.name, from.Version}]
	return old == nil || !p.sameWorkload(old, mod.desired) || !sameSecrets(from, mod.target)
}

// sameSecrets reports whether two revisions have the same versions of their secrets.
func sameSecrets(a, b api.Revision) bool {
	a.Version = b.Version // so that Equal compares only the secrets
	return a.Equal(b)
}

// detectFailures halts or rolls back a rollout if a placement that it changed has
// failed. After a resume, it first gives the failed placements another attempt.
func (p *plan) detectFailures(mod *moduleState) {
	rollout := mod.rollout
	// While the new revision can still spread to more placements, the rollout also fails if a placement
	// that has already passed verification becomes unhealthy.
	canSpread := rollout.State == api.RolloutProgressing || rollout.State == api.RolloutStalled && mod.progress.outdated > 0
	watchVerified := canSpread && !rollout.Forced && p.changesWorkload(mod)
	// A failure on a node that was already failing is ignored only if the revision has been, or can
	// be, tested on another node.
	excusesFailingNodes := mod.progress.expectedFailures > 0 && (mod.canaryPassed() || p.hasWorkingNode(mod))

	failure, failedID := "", "" // the first failure that counts against the rollout
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if !pl.Declared() || !mod.isUpdated(pl) || n.mustKeepPlacements() {
			continue
		}
		if n.rebooting || pl.InMigration() { // a reboot or migration has its own verification
			continue
		}
		if n.isConfigPaused() { // what happens there says nothing about the revision
			continue
		}
		reason := ""
		switch v := pl.Unverified; {
		case v == nil && watchVerified && n.wasReverted(pl): // a confirm period can outlast the verification
			reason = describeRevert(n.revertOf(pl))
			n.editPlacement(r.at).Unverified = p.newVerification(n, true)
		case v == nil:
			if watchVerified && n.isUnhealthy(r.at) && !n.isLocked(r.at) { // a locked disk is not the revision's fault
				reason = "it became unhealthy" + reasonSuffix(n.currentReport(r.at).Reason)
				n.editPlacement(r.at).Unverified = p.newVerification(n, true)
			}
		case startedBeforeResume(v, rollout) && (!n.up[r.at] || v.Interruptions > 0):
			if p.retryPlacement(rollout, r) {
				rollout.ProgressAt = p.input.CreatedAt // the rollout must not stall before this attempt's deadline
				p.rolloutsChanged = true
			}
		default:
			reason = p.verificationFailure(mod.desired, n, r.at)
		}
		switch {
		case reason == "":
		case excusesFailingNodes && p.failedAsExpected(mod, n, r.at):
			p.reportRefusal(n.subjectOf(pl), failedOnFailingNode, pl.Name, n.title(), reason)
		case mod.wasNotWorking(n, pl) && mod.canaryPassed() && !n.wasReverted(pl):
			p.reportRefusal(n.subjectOf(pl), failedAsBefore, pl.Name, n.title(), reason)
		case failure == "":
			failure = fmt.Sprintf("%s on %s failed: %s", pl.Name, n.title(), reason)
			failedID = pl.ID
		}
	}
	if failure == "" || rollout.Forced {
		return
	}

	hasEarlierVersion := rollout.From.Version != 0 && rollout.From.Version != rollout.To.Version
	canRollBack := hasEarlierVersion && mod.desired.RollsBack() && p.changesWorkload(mod)
	if rollout.State == api.RolloutProgressing && canRollBack {
		rollout.FailedPlacement = failedID
		p.transition(rollout, lifecycle.UndoRollout, failure)
	} else {
		p.transition(rollout, lifecycle.HaltRollout, failure)
	}
}

// retryPlacement restarts the unverified placement r for another attempt, because its rollout was
// resumed. It returns false if the restart has to wait.
func (p *plan) retryPlacement(rollout *api.Rollout, r placementRef) bool {
	n, pl := p.resolve(r)
	restarted := pl.Unverified.Restarted
	if reason := p.stopPlacement(forRetry, r, ""); reason != "" {
		p.reportWait(n.subjectOf(pl), reapplyWaits, pl.Name, n.title(), reason)
		return false
	}
	pl = n.editPlacement(r.at)
	// ResumedAt may come from another musterd replica whose clock is ahead. If the new attempt seemed to
	// start before the resume, detectFailures would restart the placement once more.
	if n.isReachable() && p.input.CreatedAt.Before(rollout.ResumedAt) {
		pl.Unverified = &api.Verification{StartedAt: rollout.ResumedAt, Restarted: restarted}
	}
	n.noteFailingNode(pl)
	p.reportDone(n.subjectOf(pl), reappliedAfterResume, pl.Name, n.title())
	return true
}

// wasNotWorking reports whether an unverified placement was down or absent before it got its
// revision, and has not been up since. Its node is then a likelier cause than a revision that works
// elsewhere, so the placement neither slows nor fails the rollout. It only keeps the rollout from
// completing. This does not apply to a module's first rollout, or to the replacement of a replica.
func (mod *moduleState) wasNotWorking(n *node, pl *api.BlueprintPlacement) bool {
	if mod.rollout == nil || mod.rollout.From.Version == 0 {
		return false
	}
	v := pl.Unverified
	hasNotBeenUp := v != nil && !v.Restarted && v.HealthyAt.IsZero()
	isReplacement := pl.Replaces != "" && pl.State == api.PlacementReserved
	return hasNotBeenUp && !isReplacement && n.isReachable()
}

// progress counts a module's placements by how far the rollout of its desired revision has come. A
// placement is updated if it has that revision, and outdated if it has another.
type progress struct {
	total            int      // placements that run or should run
	serving          int      // placements of any revision that may have clients
	outdated         int      // placements that have yet to be updated or started, and are not deferred (see below)
	failed           int      // outdated placements that have not been serving since their last change
	updated          int      // updated placements whose node was reachable to start them
	verified         int      // updated placements that are verified
	inFlight         int      // updated placements that are not verified yet
	down             int      // placements in flight that were not working before, and do not count toward the batch size
	expectedFailures int      // placements in flight that have failed on a node that was already failing
	reverted         int      // updated placements whose node has reverted the update
	lost             int      // placements in flight whose node has disconnected since their update
	stopped          int      // guests that an operator has stopped; a rollout does not wait for them
	stopping         int      // updated placements that are being stopped for a drain
	deferred         []string // IDs of the nodes whose placements cannot be updated now
	mixed            bool     // some placement has another revision, even if its node is deferred
}

// measureProgress counts the module's placements by their progress toward revision mod.target.
func (p *plan) measureProgress(mod *moduleState) (c progress) {
	for _, r := range mod.placements {
		n, pl := p.resolve(r)
		if pl.HasEnded() {
			continue
		}
		if pl.State != api.PlacementMoving {
			c.total++
		}
		if pl.IsIncoming() {
			continue // the source of the migration is counted instead
		}
		if n.needsBudget(r.at) { // it may have clients, so stopping it would use the disruption budget
			c.serving++
		}
		updated := mod.isUpdated(pl)
		c.mixed = c.mixed || !updated
		switch v := pl.Unverified; {
		case n.isStoppedByOperator(pl):
			c.stopped++
		case updated && v == nil && !pl.IsSuspended():
			c.updated++
			c.verified++
		case updated && !pl.IsSuspended() && hasBegunVerification(n, v):
			p.countUnverified(&c, mod, r)
		case updated && pl.IsSuspended() && p.deferReason(n, pl) == "": // it has yet to start
			c.outdated++
		case updated || p.deferReason(n, pl) != "":
			c.deferred = append(c.deferred, n.planned.ID)
			if updated && pl.IsStopping() && n.isReachable() {
				c.stopping++
			}
		default:
			c.outdated++
			if v != nil && !n.isServing(r.at) {
				c.failed++
			}
		}
	}
	return c
}

// hasBegunVerification reports whether the deadline of verification v, for a placement on node n, has
// begun to run. It has not if the node has been unreachable since the placement was changed, is no
// longer approved, or is paused.
func hasBegunVerification(n *node, v *api.Verification) bool {
	return !v.StartedAt.IsZero() && !n.isUnapproved() && !n.isConfigPaused()
}

// countUnverified adds placement r, which has the desired revision and is being verified, to the counts in c.
func (p *plan) countUnverified(c *progress, mod *moduleState, r placementRef) {
	n, pl := p.resolve(r)
	c.updated++
	// Once the rollout has ended, an unverified placement delays the updates of other placements only if
	// it was up until muster restarted it.
	if mod.isRollingOut() || pl.Unverified.Restarted && n.isReachable() {
		c.inFlight++
		if p.failedAsExpected(mod, n, r.at) {
			c.expectedFailures++
			if n.wasReverted(pl) || !p.isRestarting(mod, n, r.at) {
				c.down++
			}
		} else if mod.wasNotWorking(n, pl) {
			c.down++
		}
	}
	if n.isStartReverted(pl) {
		c.reverted++
	}
	if mod.isRollingOut() && n.input.Disconnected {
		c.lost++
	}
}

// deferReason returns why a placement is left out of rollouts for now, or "".
func (p *plan) deferReason(n *node, pl *api.BlueprintPlacement) string {
	switch {
	case n.mustKeepPlacements():
		return "its node's declaration cannot be changed"
	case n.isUnapproved():
		return "its node's registration is not approved"
	// On a node that is being removed, a placement that must be evacuated is still updated, because the
	// update may repair a stalled evacuation. A replica is replaced instead.
	case n.input.Policy == api.PolicyQuiesce && !p.runsWhileDrained(pl),
		n.input.Policy == api.PolicyGracefulRemove && (!p.needsEvacuation(pl) || p.isReplica(pl)):
		return "its node is " + describePolicy(n.input.Policy)
	case n.input.Disconnected:
		return "its node is disconnected"
	case n.input.Paused:
		return configPausedReason
	}
	return ""
}

// finishRollouts records each rollout's progress, and completes or stalls it.
func (p *plan) finishRollouts() {
	for _, mod := range p.order {
		if mod.desired != nil && (mod.isRollingOut() || mod.isCatchingUp()) {
			p.finishRollout(mod)
		}
	}
}

// finishRollout stores the counts of the module's rollout, and completes, advances or stalls it.
func (p *plan) finishRollout(mod *moduleState) {
	r, c := mod.rollout, p.measureProgress(mod)
	missing := max(mod.desired.Place.Replicas-c.total, 0) + mod.unplaced
	total := c.total - c.stopped + missing
	started := c.updated - c.reverted
	deferred := slices.Compact(slices.Sorted(slices.Values(append(c.deferred, mod.deferred...))))

	advanced := started > r.Started || c.verified > r.Verified
	countsChanged := total != r.Total || started != r.Started || c.verified != r.Verified
	// A rollout can be paused or halted for days. Do not create a blueprint each time that a node
	// connects or disconnects during that time.
	deferredChanged := r.State != api.RolloutPaused && r.State != api.RolloutHalted && !slices.Equal(deferred, r.Deferred)
	if countsChanged || deferredChanged {
		r.Total, r.Started, r.Verified = total, started, c.verified
		r.Deferred = deferred
		p.rolloutsChanged = true
		if len(p.report.Done) == 0 { // every new blueprint needs at least one line that explains it
			p.reportDone(subject{module: mod.name}, rolloutProgressed, describeRollout(r), r.Verified, r.Total)
		}
	}

	// A completed rollout makes its revision count as known to work. So a rollout must not complete
	// without a verified placement just because no node could take the revision.
	wasPrevented := len(deferred) > 0 || mod.refused || r.State == api.RolloutHalted
	untested := c.verified == 0 && wasPrevented
	remaining := c.outdated + c.inFlight + missing + mod.unremoved
	timeout := max(mod.desired.Rollout.DeadlineTime()+p.minHealthy(mod.desired), minStallTime) + p.maxDNSWait()
	switch {
	case remaining == 0 && !untested && !p.invalid.modules[mod.name]:
		p.transition(r, lifecycle.CompleteRollout, "")
	case advanced && r.State.Running():
		r.ProgressAt = p.input.CreatedAt
		p.transition(r, lifecycle.AdvanceRollout, "")
		p.retryAt(r.ProgressAt.Add(timeout))
	case r.State == api.RolloutProgressing && p.hasMissed(r.ProgressAt, timeout):
		p.transition(r, lifecycle.StallRollout, fmt.Sprintf("no progress for %v: %s", timeout, p.firstObstacle(mod)))
	}
	if r.State == api.RolloutHalted {
		undo := "rollout undo " + mod.name
		switch {
		case r.From.Version == 0: // there is no version to return to
			undo = "module rm " + mod.name
		case r.From.Version == r.To.Version && !r.From.Equal(r.To): // only a secret has changed, which an undo cannot restore
			undo = "secret set NAME"
		}
		p.reportRefusal(subject{module: mod.name, rollout: r.ID, reason: api.PlanRolloutHalted},
			moduleRolloutHalted,
			describeRollout(r), r.Reason, mod.name, undo)
	}
}

// firstObstacle returns the text of the first refused or postponed change of a module in the plan's report.
func (p *plan) firstObstacle(mod *moduleState) string {
	text := ""
	for _, lines := range [][]api.PlanLine{p.report.Refused, p.report.Waits} {
		if i := slices.IndexFunc(lines, func(l api.PlanLine) bool { return l.Module == mod.name }); i >= 0 {
			text = cmp.Or(text, lines[i].Text)
		}
	}
	return cmp.Or(text, "no placement can be updated")
}
