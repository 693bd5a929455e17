package agent

import (
	"maps"

	"muster.internal/api/resource"
)

// A pending ledger entry is an intent to create a resource. After a crash or a failure, its
// Applied state is the only evidence that what exists is the agent's work, so it must describe
// everything that the agent has done to the resource.

// isUnproven reports whether the ledger entry o is only an intent, so that an existing resource is the
// agent's only if it matches that intent. Services and packages need not match, because a declared
// package may start or install them as a side effect.
func isUnproven(o resource.Owned) bool {
	return o.Pending && o.Ref.Kind() != resource.KindService && o.Ref.Kind() != resource.KindPackage
}

// isForeign reports whether someone else has created the resource that the agent intended to create.
// o is the resource's ledger entry, and current is its state.
func isForeign(o resource.Owned, current resource.State) bool {
	return isUnproven(o) && current != nil && !wasCreatedAs(o.Ref, current, o.Applied)
}

// wasCreatedAs reports whether current can be the result of the agent's attempt, possibly interrupted,
// to create the resource in the intended state.
func wasCreatedAs(ref resource.Ref, current, intended resource.State) bool {
	switch kind := ref.Kind(); kind {
	case resource.KindContainer:
		// The container may have exited, or the agent may have stopped it.
		intended = allowingStop(intended, current)
	case resource.KindVM, resource.KindNetwork:
		// These have their type only if the agent's marker or files exist, which is proof enough.
		intended = resource.State{resource.FieldType: string(kind)}
	case resource.KindArchive:
		// An archive is in place before its cleanup is done, and its manifest shows who unpacked it.
		intended = withoutFields(intended, resource.FieldFiles)
	case resource.KindUser:
		// A user is created before its SSH keys are written.
		intended = withoutFields(intended, resource.FieldSSHKeys)
	case resource.KindDisk:
		// An encrypted disk is mounted before it counts as unlocked.
		intended = withoutFields(intended, resource.FieldUnlocked)
	}
	return current.Satisfies(intended)
}

// allowingStop returns a copy of a workload's applied state that tolerates the effects of Halt, Stop
// and Pause. If current says that the workload does not run or does not start at boot, so does the copy.
func allowingStop(applied, current resource.State) resource.State {
	s := maps.Clone(applied)
	for _, field := range []string{resource.FieldRunning, resource.FieldEnabled, resource.FieldRestart} {
		if value := current[field]; s[field] != "" && (value == resource.No || value == resource.Blocked) {
			s[field] = value
		}
	}
	return s
}

// renewIntent updates a pending ledger entry o just before its resource is changed from current to
// want. want differs from the recorded intent if the declaration has changed since, or if the workload
// is exclusive and must not start at boot. It also clears NotCreated, because the change may create the
// resource.
func (a *applier) renewIntent(o resource.Owned, current, want resource.State) error {
	isOutdated := isUnproven(o) && !maps.Equal(o.Applied, want)
	if !isOutdated && !o.NotCreated {
		return nil
	}
	o.NotCreated = false
	if isOutdated && current == nil {
		o.Applied = want
	} else if isOutdated {
		// The existing resource has been recognized as the agent's. A crash may leave it in the old
		// state or the new one, so its ownership must no longer depend on matching an intent.
		o.Pending = false
	}
	return a.recordDurably(o)
}

// recordNotCreated updates the NotCreated flag in the ledger after a resource was applied. before is the
// resource's entry from before that. The flag says that the agent's attempts have had no effect yet. It
// lets the agent forget the resource once it is undeclared, even if the resource is then unreadable.
func (a *applier) recordNotCreated(ref resource.Ref, before resource.Owned) error {
	o, known := a.ledger.Get(ref)
	if !known {
		return nil
	}
	wasAbsent := before.NotCreated || a.absent[ref]
	packageMayHaveCreatedIt := !isUnproven(o) && a.packagesBefore != nil
	mayExist := a.hasChanged(ref) || packageMayHaveCreatedIt
	notCreated := o.Pending && wasAbsent && !mayExist
	if o.NotCreated == notCreated {
		return nil
	}
	o.NotCreated = notCreated
	return a.record(o)
}

// recordUnreadAdoption runs for a resource that claimResource failed on, usually because it was
// unreadable. An exclusive workload that is to be adopted may already be running, and without a ledger
// entry it would count as stopped. It is therefore recorded as found, and claimed in a later apply.
func (a *applier) recordUnreadAdoption(r *resource.Resource) error {
	if !r.Exclusive || !r.Adopt {
		return nil
	}
	if o, known := a.ledgerEntry(r.Ref()); known {
		return a.noteDeclared(r, o)
	}
	return a.record(resource.Owned{
		Ref: r.Ref(), Origin: resource.OriginFound, Exclusive: true,
		Local: a.Local, Since: a.machine.Now(), Generation: a.Declaration.Generation, Root: a.Root,
	})
}

// recordGivenUp marks in the ledger the resources for which an operator has told the agent not to wait
// until they are removed or stopped.
func (a *applier) recordGivenUp() error {
	for _, ref := range a.Declaration.GiveUp {
		o, known := a.ledger.Get(ref)
		if !known || o.GivenUp {
			continue
		}
		o.GivenUp = true
		if err := a.record(o); err != nil {
			return ledgerError(ref, err)
		}
	}
	return nil
}

// whyNotAwaited returns the reason why the agent need not confirm the stop or removal of an unreadable
// resource, or "" if it must. o is the resource's ledger entry, with an empty Origin if there is none.
func whyNotAwaited(o resource.Owned) string {
	switch {
	case o.Origin == "", o.NotCreated:
		return "the agent never created it"
	case o.GivenUp:
		return "an operator gave it up"
	}
	return ""
}

// judgeFailedRemoval returns the report line of a resource whose removal has failed with the given
// cause. If the line has CanGiveUp, the agent keeps the resource in its ledger and retries. Otherwise
// the agent forgets the resource.
func judgeFailedRemoval(o resource.Owned, m Resources, cause string) resource.Line {
	current, err := m.Read(o.Ref)
	if err != nil {
		if excuse := whyNotAwaited(o); excuse != "" {
			return forgottenLine(o.Ref, resource.OutcomeOK, excuse+", and its state is unknown: "+err.Error())
		}
		reason := "no longer declared, but its state is unknown: " + err.Error()
		return resource.Line{Ref: o.Ref, Outcome: resource.OutcomeUnknown, Reason: reason, CanGiveUp: true}
	}
	switch {
	case current == nil && !needsCleanupWhenAbsent(o):
		return forgottenLine(o.Ref, resource.OutcomeOK, "it does not exist, but cleaning up after it failed: "+cause)
	case o.GivenUp:
		return forgottenLine(o.Ref, resource.OutcomeOK, "an operator gave it up, so it stays on the machine: "+cause)
	}
	return resource.Line{Ref: o.Ref, Outcome: resource.OutcomeFailed, Reason: cause, CanGiveUp: true}
}

// needsCleanupWhenAbsent reports whether a removal has work left even if the resource reads as absent.
// An adopted path still has its original to restore, and an encrypted disk that is not mounted may
// still have an open mapping.
func needsCleanupWhenAbsent(o resource.Owned) bool {
	hasOriginal := o.Ref.Kind().IsPath() && o.Removal() == resource.RemovalRestore
	mayHaveMapping := o.Applied[resource.FieldEncrypted] == resource.Yes && !o.Pending
	return hasOriginal || mayHaveMapping
}

// noteCreatedAs runs when a resource that the agent has just changed reads back as actual instead of
// its declared state. It records actual as the intent, so that a later apply does not take the resource
// for someone else's.
func (a *applier) noteCreatedAs(ref resource.Ref, actual resource.State) error {
	o, _ := a.ledger.Get(ref)
	if !isForeign(o, actual) {
		return nil
	}
	o.Applied = maps.Clone(o.Applied)
	for _, d := range resource.Differences(actual, withoutFields(o.Applied, resource.FieldRunning)) {
		o.Applied[d.Field] = actual[d.Field]
	}
	return a.recordDurably(o)
}
