package planner

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A placement runs with values of its own for the inputs of its templates: secrets, labels, values, lists of
// members and its node's address. This file compares those with the desired values, and gives each
// difference to a rollout as an api.InputChange. A rollout changes only what it was given, so one that has
// halted neither holds up another nor is released by it.

// loadInputRollouts gives each desired module its rollouts of inputs, and drops those of other modules.
func (p *plan) loadInputRollouts() {
	p.inputRollouts = slices.DeleteFunc(p.inputRollouts, func(mr *moduleRollout) bool {
		mr.mod = p.moduleStates[mr.rollout.Module]
		if mr.mod == nil || mr.mod.desired == nil {
			p.rolloutsChanged = true
			p.reportDone(subject{module: mr.rollout.Module}, rolloutDropped, describeRollout(mr.rollout))
			return true
		}
		mr.mod.inputRollouts = append(mr.mod.inputRollouts, mr)
		return false
	})
}

// findRollout returns the module's rollout with the given ID, or nil.
func (mod *moduleState) findRollout(id string) *moduleRollout {
	if mod.rollout != nil && mod.rollout.ID == id {
		return &mod.moduleRollout
	}
	for _, mr := range mod.inputRollouts {
		if mr.rollout.ID == id {
			return mr
		}
	}
	return nil
}

// startInputRollout fills in the remaining fields of r, and adds it to the module's rollouts of inputs.
func (p *plan) startInputRollout(mod *moduleState, r api.Rollout) *moduleRollout {
	r.ID = deriveID(p.input.Seed, int64(len(p.inputRollouts)+1), p.input.ID+"/"+mod.name)
	r.Kind, r.Module = api.RolloutInputs, mod.name
	r.Groups = mod.desired.Rollout.Order
	r.State = cmp.Or(r.State, api.RolloutProgressing)
	r.StartedAt, r.ProgressAt = p.input.CreatedAt, p.input.CreatedAt
	mr := &moduleRollout{mod: mod, rollout: &r}
	mod.inputRollouts = append(mod.inputRollouts, mr)
	p.inputRollouts = append(p.inputRollouts, mr)
	p.rolloutsChanged = true
	return mr
}

// moveChanges hands the changes of the rollout with the given ID over to another rollout. The function edit
// may alter each change, and returns false to drop it.
func (p *plan) moveChanges(id string, to *moduleRollout, edit func(*api.BlueprintPlacement, *api.InputChange) bool) {
	if !to.mod.hasChanges {
		return
	}
	for _, r := range to.mod.placements {
		n, pl := p.resolve(r)
		if !slices.ContainsFunc(pl.Changes, func(c api.InputChange) bool { return c.Rollout == id }) {
			continue
		}
		var kept []api.InputChange
		for _, c := range pl.Changes {
			if c.Rollout == id {
				c.Rollout = to.rollout.ID
				if !edit(pl, &c) {
					continue
				}
			}
			kept = append(kept, c)
		}
		n.editPlacement(r.at).Changes = kept
	}
}

func keepChange(*api.BlueprintPlacement, *api.InputChange) bool { return true }

func undoChange(_ *api.BlueprintPlacement, c *api.InputChange) bool {
	c.Undone = true
	return true
}

// startInputRollbacks starts a rollout that restores the earlier inputs, for each one that was rolled back.
func (p *plan) startInputRollbacks(mod *moduleState) {
	for _, mr := range mod.inputRollouts {
		undone := mr.rollout
		if undone.State != api.RolloutRolledBack || !p.anyPlacement(mod.placements, mr.covers) {
			continue
		}
		rollback := p.startInputRollout(mod, api.Rollout{
			Inputs: undone.Inputs, Automatic: undone.Automatic, RollbackOf: undone.ID, RollbackReason: undone.Reason,
		})
		p.moveChanges(undone.ID, rollback, undoChange)
		p.reportDone(subject{module: mod.name, rollout: rollback.rollout.ID}, rolloutStarted, describeRollout(rollback.rollout))
	}
}

// inheritChanges hands the labels and values that were changed together with a version over to the module's
// new rollout, which follows the rollout last. They share the fate of the version: a rollback undoes them,
// and a corrected version tries them again.
func (p *plan) inheritChanges(mod *moduleState, last *api.Rollout) {
	next := &mod.moduleRollout
	switch {
	case last == nil:
	case next.rollout.RollbackOf != "":
		next.rollout.RollbackReason = last.Reason
		p.moveChanges(last.ID, next, undoChange)
	case last.State == api.RolloutCompleted && last.WithholdsInputs() && !p.changesWorkload(next):
		// Scaling corrects nothing. The inputs stay rolled back, and need a rollout that says so.
		rollback := api.Rollout{Inputs: last.Inputs, RollbackOf: last.RollbackOf, RollbackReason: last.RollbackReason}
		p.moveChanges(last.ID, p.startInputRollout(mod, rollback), keepChange)
	default:
		isCorrection := p.changesWorkload(next)
		p.moveChanges(last.ID, next, func(pl *api.BlueprintPlacement, c *api.InputChange) bool {
			c.Undone = c.Undone && !isCorrection
			return last.State != api.RolloutCompleted || !isInEffect(pl, *c)
		})
	}
}

// isInEffect reports whether pl has the desired value of change c, or no longer uses that input.
func isInEffect(pl *api.BlueprintPlacement, c api.InputChange) bool {
	current, isUsed := pl.Input(c.Name)
	return !c.Undone && (current == c.To || !isUsed)
}

// applyChanges gives pl the inputs that the rollout changes. pl must come from editPlacement.
func (p *plan) applyChanges(mr *moduleRollout, pl *api.BlueprintPlacement) {
	if !slices.ContainsFunc(pl.Changes, mr.owns) {
		return
	}
	mr.setInputs(pl, api.InputChange.Target)
	pl.Changes = slices.Clone(pl.Changes)
	for i := range pl.Changes {
		if mr.owns(pl.Changes[i]) {
			pl.Changes[i].AppliedAt = p.input.CreatedAt
		}
	}
	if mr.isRollingOut() { // the counts do not show this step if the list has changed again
		mr.rollout.ProgressAt = p.input.CreatedAt
		p.rolloutsChanged = true
	}
}

// interrupts reports whether the rollout's change of pl needs room in the disruption budget.
func (p *plan) interrupts(mr *moduleRollout, pl *api.BlueprintPlacement) bool {
	inputs := p.inputsInUse(pl)
	if inputs == nil || mr.changesVersion() {
		return true
	}
	return slices.ContainsFunc(pl.Changes, func(c api.InputChange) bool {
		current, _ := pl.Input(c.Name)
		return mr.owns(c) && current != c.Target() && slices.Contains(inputs.interrupting, c.Name)
	})
}

// trackInputs gives new placements their inputs, and assigns to a rollout each input of an existing
// placement that is not as desired.
func (p *plan) trackInputs() {
	usesInputs := map[string]bool{} // by module name
	for v, m := range p.versions {
		usesInputs[v.name] = usesInputs[v.name] || len(p.inputsOf(m).pinned) > 0
	}
	hasInputs := func(pl *api.BlueprintPlacement) bool { return len(pl.Inputs)+len(pl.Secrets)+len(pl.Changes) > 0 }
	for _, name := range sortedKeys(p.moduleStates) {
		mod := p.moduleStates[name]
		hasWork := usesInputs[name] || len(mod.inputRollouts) > 0 || p.anyPlacement(mod.placements, hasInputs)
		if !hasWork {
			continue
		}
		t := p.trackModule(mod)
		if mod.desired != nil && (mod.hasChanges || len(mod.inputRollouts) > 0) {
			t.mergeSecrets()
			t.changeStarting()
			t.tidy()
		}
	}
}

// trackModule brings the inputs and the changes of a module's placements up to date.
func (p *plan) trackModule(mod *moduleState) *inputTracker {
	t := &inputTracker{p: p, mod: mod, started: map[rolloutClass]*moduleRollout{}}
	var starting []placementRef
	for _, r := range mod.placements {
		if n, pl := p.resolve(r); pl.Since == n.newGeneration {
			starting = append(starting, r)
		} else {
			t.track(r)
		}
	}
	t.open = nil // those that start must also find the changes that the others have just got
	for _, r := range starting {
		t.track(r)
	}
	return t
}

// An inputTracker is the working state of trackInputs for one module.
type inputTracker struct {
	p       *plan
	mod     *moduleState
	started map[rolloutClass]*moduleRollout // the rollouts that it has started
	open    map[[2]string]api.InputChange   // see findOpen
}

// A rolloutClass tells apart the changes that cannot share a rollout, because they are undone by other rules.
type rolloutClass struct{ secret, automatic, revokes bool }

func classOf(name string) rolloutClass {
	secret := api.IsSecretInput(name)
	return rolloutClass{secret: secret, automatic: !secret && !module.IsNodeVariable(name)}
}

// track brings the inputs and the changes of placement r up to date.
func (t *inputTracker) track(r placementRef) {
	p := t.p
	n, pl := p.resolve(r)
	if !pl.InDeclaration() || n.mustKeepPlacements() || p.versionOf(pl) == nil {
		return
	}
	changes := t.droppedChanges(n, pl)
	t.pinInputs(r)
	if t.mod.desired == nil {
		return
	}
	_, pl = p.resolve(r)
	for _, name := range p.inputsInUse(pl).pinned {
		if c, exists := t.nextChange(n, pl, name); exists {
			changes = append(changes, c)
		}
	}
	slices.SortFunc(changes, func(a, b api.InputChange) int { return strings.Compare(a.Name, b.Name) })
	if !slices.Equal(changes, pl.Changes) {
		p.reportIfUnexplained(n.subjectOf(pl), inputsRecorded, pl.Name, n.title())
		n.editPlacement(r.at).Changes = changes
		t.mod.hasChanges = true
	}
	p.checkDataPath(r)
	p.withholdRevoked(t.mod, r)
}

// droppedChanges returns the changes of the labels and values that pl, on node n, used before it got the version of
// the module's rollout. That version does not use them, but a rollback has to restore them with the old one.
func (t *inputTracker) droppedChanges(n *node, pl *api.BlueprintPlacement) (all []api.InputChange) {
	version, pinned := &t.mod.moduleRollout, t.p.inputsInUse(pl).pinned
	for _, c := range pl.Changes {
		if version.owns(c) && !slices.Contains(pinned, c.Name) {
			all = append(all, c)
		}
	}
	if !version.isRollingOut() || version.rollout.RollbackOf != "" {
		return all
	}
	// The placement may have got the version before the change of such an input was recorded.
	for name, value := range pl.Inputs {
		isDropped := module.IsNodeVariable(name) && !slices.Contains(pinned, name)
		isRecorded := slices.ContainsFunc(all, func(c api.InputChange) bool { return c.Name == name })
		if !isDropped || isRecorded {
			continue
		}
		c := api.InputChange{Rollout: version.rollout.ID, Name: name, From: value, To: n.variable(name)}
		if c.From != c.To && !t.p.revokesIn(version.rollout.From.Version, pl, c) {
			all = append(all, c)
		}
	}
	return all
}

// pinInputs gives placement r a value for exactly those inputs that its version pins. They differ if it is
// new or has a new version, if a neighbor has come or gone, or if musterd was upgraded. A placement that
// keeps running already uses the desired value of each input that it lacks.
func (t *inputTracker) pinInputs(r placementRef) {
	n, pl := t.p.resolve(r)
	names := t.p.inputsInUse(pl).pinned
	isMissing := func(name string) bool { _, found := pl.Input(name); return !found }
	if len(pl.Inputs)+len(pl.Secrets) == len(names) && !slices.ContainsFunc(names, isMissing) {
		return
	}
	isStarting := pl.Since == n.newGeneration
	next := *pl
	next.Inputs, next.Secrets = nil, nil
	for _, name := range names {
		value, found := pl.Input(name)
		if !found {
			value = t.p.desiredInput(n, pl, name)
		}
		if !found && isStarting && api.IsSecretInput(name) {
			if open, isOpen := t.findOpen(name, value); isOpen {
				value = open.From // an unproven secret must not spread through new placements
			}
		}
		if !found && isStarting {
			value = t.p.sharedValue(n, pl, name, value)
		}
		next.SetInput(name, value)
	}
	t.p.reportIfUnexplained(n.subjectOf(pl), inputsRecorded, pl.Name, n.title())
	n.bumpGeneration()
	pl = n.editPlacement(r.at)
	pl.Inputs, pl.Secrets = next.Inputs, next.Secrets
}

// nextChange returns the change that pl, on node n, should have for the named input, if it should have one.
func (t *inputTracker) nextChange(n *node, pl *api.BlueprintPlacement, name string) (c api.InputChange, exists bool) {
	current, _ := pl.Input(name)
	c = api.InputChange{Name: name, From: current, To: t.p.desiredInput(n, pl, name)}
	var old api.InputChange
	if i := slices.IndexFunc(pl.Changes, func(c api.InputChange) bool { return c.Name == name }); i >= 0 && t.stands(pl, pl.Changes[i]) {
		old = pl.Changes[i]
		if old.To == c.To {
			return old, true
		}
	}
	isUnproven := pl.Unverified != nil && !old.AppliedAt.IsZero()
	if isUnproven {
		if !t.mod.findRollout(old.Rollout).rollout.Revokes { // an undo must not return what that has revoked
			c.From = old.From
		}
	} else if current == c.To {
		c.From = t.replacedSecret(c)
		if c.From == "" {
			return c, false
		}
	}

	class := classOf(name)
	class.revokes = t.revokes(pl, c)
	// The same value is the same change, even if it reaches the planner one node at a time.
	if open, isOpen := t.findOpen(name, c.To); isOpen && t.mod.findRollout(open.Rollout).rollout.Revokes == class.revokes {
		c.Rollout, c.Undone = open.Rollout, open.Undone
	} else {
		c.Rollout = t.rolloutFor(class, c).rollout.ID
	}
	if c.Rollout == old.Rollout {
		c.AppliedAt = old.AppliedAt
	}
	return c, true
}

// stands reports whether change c of placement pl is still of use. A change that is in effect is kept only
// for an undo, which the module's latest rollout of inputs allows, and one that some placements have yet to
// catch up with. A change that was undone stands until an operator resumes its finished rollback.
func (t *inputTracker) stands(pl *api.BlueprintPlacement, c api.InputChange) bool {
	mr := t.mod.findRollout(c.Rollout)
	if mr == nil {
		return false
	}
	r := mr.rollout
	switch {
	case r.State != api.RolloutCompleted:
		return true
	case c.Undone:
		return !r.ResumedAt.After(r.ProgressAt)
	case !isInEffect(pl, c) || mr.changesVersion():
		return true
	case r.Automatic || r.Revokes:
		return false
	case mr.isCatchingUp():
		return true
	}
	return !slices.ContainsFunc(t.mod.inputRollouts, func(other *moduleRollout) bool {
		return !other.isAutomatic() && other.rollout.StartedAt.After(r.StartedAt)
	})
}

// findOpen returns a change of one of the module's placements that leads to the given value of the named
// input, and whose rollout has not completed, or has been undone.
func (t *inputTracker) findOpen(name, value string) (c api.InputChange, found bool) {
	if t.open == nil {
		t.open = map[[2]string]api.InputChange{}
		for _, r := range t.mod.placements {
			_, pl := t.p.resolve(r)
			for _, c := range pl.Changes {
				if t.stands(pl, c) && (c.Undone || t.mod.findRollout(c.Rollout).isRollingOut()) {
					t.open[[2]string{c.Name, c.To}] = c
				}
			}
		}
	}
	c, found = t.open[[2]string{name, value}]
	return c, found
}

// revokes reports whether change c takes access away from placement pl: an account, an SSH key, a group, or
// a member's place in the list of those that are admitted.
func (t *inputTracker) revokes(pl *api.BlueprintPlacement, c api.InputChange) bool {
	if c.Name == module.Admitted {
		return !isSubset(t.p.membersOf(pl.Inputs[c.Name]), t.p.membersOf(c.To))
	}
	if !module.IsNodeVariable(c.Name) {
		return false
	}
	return t.p.revokesIn(pl.Version, pl, c)
}

// revokesIn reports whether the change c of a label or value takes access away from pl, if pl has the given version.
func (p *plan) revokesIn(version int64, pl *api.BlueprintPlacement, c api.InputChange) bool {
	before := *pl
	before.Version = version
	revised := before
	revised.SetInput(c.Name, c.To)
	return len(p.lostAccess(&before, &revised)) > 0
}

func isSubset[T comparable](part, whole []T) bool {
	return !slices.ContainsFunc(part, func(x T) bool { return !slices.Contains(whole, x) })
}

// rolloutFor returns the rollout for the new change c of the given class, and starts it if there is none.
func (t *inputTracker) rolloutFor(class rolloutClass, c api.InputChange) *moduleRollout {
	if mr := t.started[class]; mr != nil {
		return mr
	}
	// Labels and values that arrive with a version are part of the same change.
	version := t.mod.rollout
	isNewVersion := version != nil && version.StartedAt.Equal(t.p.input.CreatedAt) && version.RollbackOf == ""
	if class == (rolloutClass{}) && isNewVersion && version.State.Running() {
		return &t.mod.moduleRollout
	}
	// A list that changes again joins its unfinished rollout. After a halt it starts a new one, because the
	// new list may correct the failure.
	for _, mr := range t.mod.inputRollouts {
		r := mr.rollout
		isOpen := mr.isRollingOut() && r.State != api.RolloutHalted && r.RollbackOf == ""
		if isOpen && r.Automatic && class == (rolloutClass{automatic: true, revokes: r.Revokes}) {
			return mr
		}
	}
	r := api.Rollout{Inputs: []string{c.Name}, Automatic: class.automatic, Revokes: class.revokes}
	if class.secret && t.mod.isOnHold() && holdsSecret(version, c) {
		r.State, r.Reason = version.State, version.Reason
	}
	mr := t.p.startInputRollout(t.mod, r)
	t.started[class] = mr
	t.p.reportDone(subject{module: t.mod.name, rollout: mr.rollout.ID}, rolloutStarted, describeRollout(mr.rollout))
	return mr
}

// holdsSecret reports whether rollout r, from muster 0.1.0, leads to the same version of a secret as change c.
func holdsSecret(r *api.Rollout, c api.InputChange) bool {
	return r.To.Secrets[strings.TrimPrefix(c.Name, resource.SecretPrefix)] == api.SecretVersionOf(c.To)
}

// replacedSecret returns the earlier version of the secret of change c, if a placement that already has the new version
// needs the change nevertheless, and otherwise "". It does if it started with a secret that has since been undone. It
// also does if an unfinished rollout from muster 0.1.0 has reached it, for that rollout's verdict and its undo.
func (t *inputTracker) replacedSecret(c api.InputChange) string {
	name, isSecret := strings.CutPrefix(c.Name, resource.SecretPrefix)
	if !isSecret {
		return ""
	}
	if open, _ := t.findOpen(c.Name, c.To); open.Undone {
		return open.From
	}
	if !t.mod.isRollingOut() {
		return ""
	}
	r := t.mod.rollout
	before := r.From.Secrets[name]
	isReplaced := before != r.To.Secrets[name] && holdsSecret(r, c)
	if !isReplaced || before == 0 || r.From.Version != r.To.Version {
		return ""
	}
	hasOld := func(pl *api.BlueprintPlacement) bool { return pl.Secrets[name] == before }
	if !t.p.anyPlacement(t.mod.placements, hasOld) {
		return "" // a version that no placement uses has been deleted
	}
	return strconv.FormatInt(before, 10)
}

// mergeSecrets lets a new rollout of secrets take over from the unfinished ones, unless those are paused. Secrets
// are set one by one, although a certificate, for example, works only together with its key.
func (t *inputTracker) mergeSecrets() {
	newest := t.started[rolloutClass{secret: true}]
	if newest == nil {
		return
	}
	for _, mr := range t.mod.inputRollouts {
		r := mr.rollout
		isOpen := mr != newest && mr.isRollingOut() && r.State != api.RolloutPaused
		if isOpen && r.RollbackOf == "" && mr.changesSecret() {
			t.p.moveChanges(r.ID, newest, keepChange)
		}
	}
}

// changeStarting gives the placements that start in this pass the changes that they would otherwise be
// restarted for right away. A placement that starts for one rollout gets no other's changes.
func (t *inputTracker) changeStarting() {
	p := t.p
	for _, mr := range t.mod.rollouts() {
		isMeasured := false
		for _, r := range t.mod.placements {
			n, pl := p.resolve(r)
			isStarting := pl.Declared() && pl.Since == n.newGeneration && pl.Unverified != nil
			if !isStarting || mr.isOnHold() || mr.hasInputs(pl, api.InputChange.Target) {
				continue
			}
			if !isMeasured {
				p.measureProgress(mr)
				isMeasured = true
			}
			// A placement that has never run makes a poor canary, unless it was started to be one.
			isCanary := mr.updateSlots() > 0 && (pl.Unverified.Restarted || pl.Replaces != "")
			isDue := mr.isAutomatic() || mr.canaryPassed() || isCanary
			mayChange := isDue && !mr.isEarly(n) && len(pl.Unverified.Rollouts) == 0
			if mr.changesVersion() {
				mayChange = pl.Version == t.mod.target
			}
			restartsNeighbor := len(p.withRestartedNeighbors(n, r.at, mr.revised(pl))) > 1
			involvesNeighbor := restartsNeighbor || p.sharerWait(mr, n, pl) != ""
			if mayChange && !involvesNeighbor && p.revisionBlocker(mr, n, pl) == nil {
				p.applyChanges(mr, n.editPlacement(r.at))
				mr.countChange()
			}
		}
	}
}

// tidy records which inputs each rollout of the module changes by now, and drops those that have none left.
// One that has just ended stays until the control plane has recorded how.
func (t *inputTracker) tidy() {
	p, names := t.p, map[string][]string{} // by rollout ID
	for _, r := range t.mod.placements {
		_, pl := p.resolve(r)
		for _, c := range pl.Changes {
			if !pl.HasEnded() && !slices.Contains(names[c.Rollout], c.Name) {
				names[c.Rollout] = append(names[c.Rollout], c.Name)
			}
		}
	}
	for _, mr := range t.mod.rollouts() {
		r := mr.rollout
		if r == nil {
			continue
		}
		inputs := names[r.ID]
		slices.Sort(inputs)
		about := subject{module: r.Module, rollout: r.ID}
		isUnrecorded := r.Automatic && r.State == api.RolloutCompleted && r.RollbackOf == ""
		switch {
		case slices.Equal(inputs, r.Inputs):
		case len(inputs) > 0 || mr.changesVersion():
			r.Inputs, p.rolloutsChanged = inputs, true
			p.reportIfUnexplained(about, rolloutProgressed, describeRollout(r), r.Verified, r.Total)
		case !r.State.Ended() || isUnrecorded || p.isStored(r.ProgressAt):
			isDropped := func(other *moduleRollout) bool { return other == mr }
			t.mod.inputRollouts = slices.DeleteFunc(t.mod.inputRollouts, isDropped)
			p.inputRollouts = slices.DeleteFunc(p.inputRollouts, isDropped)
			p.rolloutsChanged = true
			p.reportDone(about, rolloutDropped, describeRollout(r))
		}
	}
}
