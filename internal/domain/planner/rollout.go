package planner

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// This file starts the rollouts of modules' versions, and rollout_input.go those of their inputs. Both
// kinds then share their lifecycle, in rollout_progress.go, and update.go changes the placements.

// A moduleRollout is the working state of one rollout to the placements of a module.
type moduleRollout struct {
	mod             *moduleState
	rollout         *api.Rollout // nil if the module's version has never had a rollout
	progress        progress
	probes          int // nodes whose change waits for them to answer a probe
	peakUpdateSlots int // see probeLimit

	order       []module.Selector // the parsed rollout.Groups; nil until needed
	groupReason string            // see groupWait; "" until needed
}

// changesVersion reports whether this is the rollout of the module's version.
func (mr *moduleRollout) changesVersion() bool { return mr == &mr.mod.moduleRollout }

// isAutomatic reports whether the rollout's inputs follow the fleet; see api.Rollout.Automatic.
func (mr *moduleRollout) isAutomatic() bool { return mr.rollout != nil && mr.rollout.Automatic }

// changesSecret reports whether the rollout, which must exist, changes a secret.
func (mr *moduleRollout) changesSecret() bool {
	return slices.ContainsFunc(mr.rollout.Inputs, api.IsSecretInput)
}

// isFirst reports whether the rollout is that of the module's first version.
func (mr *moduleRollout) isFirst() bool {
	return mr.changesVersion() && (mr.rollout == nil || mr.rollout.From.Version == 0)
}

// rollouts returns the rollout of the module's version, followed by those of its inputs.
func (mod *moduleState) rollouts() []*moduleRollout {
	return append([]*moduleRollout{&mod.moduleRollout}, mod.inputRollouts...)
}

// loadRollouts copies the parent blueprint's rollouts.
func (p *plan) loadRollouts() {
	p.moduleRollouts = map[string]*api.Rollout{}
	if p.input.Parent == nil {
		return
	}
	for _, r := range p.input.Parent.Rollouts {
		switch r.Kind {
		case api.RolloutModule:
			p.moduleRollouts[r.Module] = &r
		case api.RolloutInputs:
			p.inputRollouts = append(p.inputRollouts, &moduleRollout{rollout: &r})
		default:
			p.rollouts = append(p.rollouts, r)
		}
	}
}

// collectRollouts returns the new blueprint's rollouts: those of modules' versions by name, then
// those of their inputs, and then the others.
func (p *plan) collectRollouts() (all []api.Rollout) {
	for _, r := range p.moduleRollouts {
		all = append(all, *r)
	}
	slices.SortFunc(all, func(a, b api.Rollout) int { return strings.Compare(a.Module, b.Module) })
	for _, mr := range p.inputRollouts {
		all = append(all, *mr.rollout)
	}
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
	about := subject{module: r.Module}
	if r.Kind == api.RolloutInputs {
		about.rollout = r.ID
	}
	p.reportDone(about,
		rolloutStateChanged, describeRollout(r), strings.ReplaceAll(string(next), "_", " "), reasonSuffix(reason))
}

func describeRollout(r *api.Rollout) string { return "the " + r.Title() }

// owns reports whether change c is part of the rollout.
func (mr *moduleRollout) owns(c api.InputChange) bool {
	return mr.rollout != nil && c.Rollout == mr.rollout.ID
}

// covers reports whether the rollout changes placement pl, or has done so.
func (mr *moduleRollout) covers(pl *api.BlueprintPlacement) bool {
	return mr.changesVersion() || slices.ContainsFunc(pl.Changes, mr.owns)
}

// isUpdated reports whether a placement has everything that the rollout gives it.
func (mr *moduleRollout) isUpdated(pl *api.BlueprintPlacement) bool {
	if mr.changesVersion() && pl.Version != mr.mod.target {
		return false
	}
	return mr.hasInputs(pl, api.InputChange.Target)
}

// isStable reports whether a placement has what the rollout started from.
func (mr *moduleRollout) isStable(pl *api.BlueprintPlacement) bool {
	if mr.rollout == nil || mr.changesVersion() && pl.Version != mr.rollout.From.Version {
		return false
	}
	return mr.hasInputs(pl, stableValue)
}

func stableValue(c api.InputChange) string { return c.From }

// hasInputs reports whether a placement has the given value of each input that the rollout changes.
func (mr *moduleRollout) hasInputs(pl *api.BlueprintPlacement, valueOf func(api.InputChange) string) bool {
	for _, c := range pl.Changes {
		if current, isUsed := pl.Input(c.Name); isUsed && mr.owns(c) && current != valueOf(c) {
			return false
		}
	}
	return true
}

// isRollingOut reports whether there is a rollout, and it has not ended.
func (mr *moduleRollout) isRollingOut() bool { return mr.rollout != nil && !mr.rollout.State.Ended() }

// isCatchingUp reports whether the rollout has completed without some placements, such as
// those on disconnected nodes. The rollout's counts keep being updated as those placements catch up.
func (mr *moduleRollout) isCatchingUp() bool {
	r := mr.rollout
	if r == nil || r.State != api.RolloutCompleted {
		return false
	}
	return len(r.Deferred) > 0 || r.Verified < r.Total
}

// isForced reports whether the rollout is unfinished, and an operator has exempted it from
// the disruption budget.
func (mr *moduleRollout) isForced() bool { return mr.isRollingOut() && mr.rollout.Forced }

// isOnHold reports whether the rollout allows no change now, because it is paused, halted
// or just rolled back.
func (mr *moduleRollout) isOnHold() bool {
	r := mr.rollout
	return r != nil && !r.State.Running() && r.State != api.RolloutCompleted
}

// holdReason returns a text such as "its rollout is paused" if the rollout allows no change now,
// and otherwise "".
func (mr *moduleRollout) holdReason() string {
	if mr.isOnHold() {
		return "its rollout is " + strings.ReplaceAll(string(mr.rollout.State), "_", " ")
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
	p.loadInputRollouts()
	for _, mod := range p.order {
		if mod.desired == nil {
			continue
		}
		mod.rollout, mod.target = p.moduleRollouts[mod.name], mod.desired.Version
		if p.needsRollout(mod) {
			p.startRollout(mod)
		}
		p.measureProgress(&mod.moduleRollout)
		// A placement for which the desired version changes nothing gets that version without a restart.
		mayAdopt := mod.progress.mixed && !mod.isOnHold() && !p.invalid.modules[mod.name]
		if mayAdopt && p.adoptVersion(mod) {
			p.measureProgress(&mod.moduleRollout)
		}
		for _, mr := range mod.rollouts() {
			if mr.isRollingOut() {
				p.measureProgress(mr)
				p.detectFailures(mr)
				p.measureProgress(mr)
			}
			// Deal with the changes that agents have reverted: return those placements to their earlier
			// revision, or try again if an operator has asked for that.
			p.restoreReverted(mr)
			p.retryReverted(mr)
		}
		p.startInputRollbacks(mod)
		p.chooseStartVersion(mod)
		p.retryRequested(mod)
		mod.settled = !mod.progress.mixed && !mod.isRollingOut() && mod.startVersion == mod.desired
	}
}

// needsRollout reports whether the module needs a new rollout to reach version mod.target.
func (p *plan) needsRollout(mod *moduleState) bool {
	if last := mod.rollout; last != nil {
		if last.To.Version != mod.target {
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
			if pl.Version != mod.target {
				return true
			}
		}
	}
	return !hasPlacements
}

// startRollout replaces the module's latest rollout with a new one, from the last version that is
// known to work to the desired version.
func (p *plan) startRollout(mod *moduleState) {
	now, last := p.input.CreatedAt, mod.rollout
	r := &api.Rollout{
		ID:         deriveID(p.input.Seed, 0, p.input.ID+"/"+mod.name),
		Kind:       api.RolloutModule,
		State:      api.RolloutProgressing,
		Module:     mod.name,
		From:       api.Revision{Version: p.stableVersion(mod)},
		To:         api.Revision{Version: mod.target},
		Groups:     mod.desired.Rollout.Order,
		StartedAt:  now,
		ProgressAt: now,
	}
	if last != nil && last.State == api.RolloutRolledBack && last.From.Version == r.To.Version {
		r.RollbackOf = last.ID
		if len(last.Groups) > 0 { // the earlier version may have been written before the order
			r.Groups = last.Groups
		}
		p.haltGivers(last)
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
	p.inheritChanges(mod, last)
	p.rolloutsChanged = true
	switch {
	case r.RollbackOf != "":
		p.reportDone(subject{module: mod.name}, rollbackStarted, mod.name, r.To.Version)
	case !r.State.Running():
		p.reportDone(subject{module: mod.name}, rolloutStateInherited, describeRollout(r), r.State)
	default:
		p.reportDone(subject{module: mod.name}, rolloutStarted, describeRollout(r))
	}
}

// inheritsHold reports whether a module's next rollout inherits the paused or halted state of its
// latest one. It does if the new version differs only in its replicas or minimum, because scaling
// corrects no failure.
func (p *plan) inheritsHold(mod *moduleState) bool {
	last := mod.rollout
	if !mod.isRollingOut() || last.State.Running() || last.From.Version == 0 {
		return false
	}
	onHold := p.versions[versionKey{mod.name, last.To.Version}]
	if onHold == nil || last.From.Version == mod.target {
		return false
	}
	// Copy the scaling fields of the desired version, to see whether anything else differs.
	scaled := *onHold
	scaled.Version = mod.desired.Version
	scaled.Place.Replicas, scaled.Place.Minimum = mod.desired.Place.Replicas, mod.desired.Place.Minimum
	return scaled.Equal(mod.desired) && p.changesWorkload(&mod.moduleRollout)
}

// stableVersion returns the last version of a module that is known to work, or 0 if there is none.
func (p *plan) stableVersion(mod *moduleState) (stable int64) {
	switch last := mod.rollout; {
	case last == nil: // take the oldest version that is running
		for _, r := range mod.placements {
			if _, pl := p.resolve(r); pl.Declared() && (stable == 0 || pl.Version < stable) {
				stable = pl.Version
			}
		}
	case last.State == api.RolloutCompleted:
		stable = last.To.Version
	case p.changesOnlyRule(last): // the default minimum must go on following the replicas that were reached
		stable = last.From.Version
	case (last.From.Version == 0 || last.State == api.RolloutStalled) && p.isMostlyVerified(mod, last.To.Version):
		stable = last.To.Version
	default:
		stable = last.From.Version
	}
	if p.versions[versionKey{mod.name, stable}] == nil {
		return 0
	}
	return stable
}

// changesOnlyRule reports whether the versions of rollout r differ only in their placement rules.
func (p *plan) changesOnlyRule(r *api.Rollout) bool {
	from, to := p.versions[versionKey{r.Module, r.From.Version}], p.versions[versionKey{r.Module, r.To.Version}]
	if from == nil || to == nil {
		return false
	}
	moved := from.WithRuleOf(to)
	moved.Version = to.Version
	return moved.Equal(to)
}

// isMostlyVerified reports whether more than half of a module's running placements are verified with
// the given version. The version then counts as working, although a few bad nodes keep its rollout
// from completing.
func (p *plan) isMostlyVerified(mod *moduleState, version int64) bool {
	verified, total := 0, 0
	for _, r := range mod.placements {
		if n, pl := p.resolve(r); pl.Declared() {
			total++
			if n.isVerified(r.at) && pl.Version == version {
				verified++
			}
		}
	}
	return 2*verified > total
}

// changesWorkload reports whether the rollout changes what the placements run, and so can be the cause of
// a failure. A change of only the number of replicas, for example, does not.
func (p *plan) changesWorkload(mr *moduleRollout) bool {
	if len(mr.rollout.Inputs) > 0 {
		return true
	}
	old := p.versions[versionKey{mr.mod.name, mr.rollout.From.Version}]
	return old == nil || !p.sameWorkload(old, mr.mod.desired)
}
