package agent

import (
	"maps"

	"muster.internal/api/resource"
)

// The ledger is the agent's record of the resources that it manages. Before the agent creates a resource,
// it writes an entry marked Pending, called an intent, whose field Applied holds the intended state. After
// a crash or a failure, the agent recognizes an existing resource as its own work only by comparing it with
// that state. Applied must therefore describe everything that the agent has done to the resource.

// reasonNotAsRecorded explains why the agent gives up a resource for which isForeign is true.
const reasonNotAsRecorded = "it differs from what the agent last recorded, so the agent leaves it as it is"

// isUnproven reports whether the ledger entry o shows only that the agent was about to create a resource.
// An existing resource then counts as the agent's only if it matches o.Applied. Services and packages are
// exempt, because installing a declared package may start or install them as a side effect.
func isUnproven(o resource.Owned) bool {
	return o.Pending && o.Ref.Kind() != resource.KindService && o.Ref.Kind() != resource.KindPackage
}

// isForeign reports whether someone else has created the resource that the agent intended to create.
// o is the resource's ledger entry, and the second argument is its present state, or nil if it does not exist.
func isForeign(o resource.Owned, current resource.State) bool {
	return isUnproven(o) && current != nil && !wasCreatedAs(o.Ref, current, o.Applied)
}

// wasCreatedAs reports whether a resource's current state can be the result of the agent's attempt,
// possibly interrupted, to create the resource in the intended state.
func wasCreatedAs(ref resource.Ref, current, intended resource.State) bool {
	switch kind := ref.Kind(); kind {
	case resource.KindContainer:
		// The container may have exited, or the agent may have stopped it.
		intended = allowingStop(intended, current)
	case resource.KindVM, resource.KindNetwork:
		// The state of a VM or network has this type only if the agent's marker or files exist. That proves
		// that the agent created it, so no other field is compared.
		intended = resource.State{resource.FieldType: string(kind)}
	case resource.KindArchive:
		// The agent may have been interrupted after unpacking the archive, but before cleaning up, so the
		// files are not compared. The archive's manifest is enough to show that the agent unpacked it.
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
// and Pause. If the workload is currently not running, or not set to start at boot or to restart, the copy
// says the same, so that a comparison finds no difference in those fields.
func allowingStop(applied, current resource.State) resource.State {
	s := maps.Clone(applied)
	for _, field := range []string{resource.FieldRunning, resource.FieldEnabled, resource.FieldRestart} {
		if value := current[field]; s[field] != "" && (value == resource.No || value == resource.Blocked) {
			s[field] = value
		}
	}
	return s
}

// renewIntent updates the pending ledger entry o just before the agent changes its resource from the current
// state to the wanted one, so that the resource is still recognized as the agent's after a crash. The wanted
// state can differ from o.Applied because the declaration has changed, or because the workload must never
// run twice and so must not start at boot. renewIntent also clears o.NotCreated, because the change may
// create the resource.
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

// recordNotCreated updates the NotCreated flag in the ledger after the agent has tried to apply a resource.
// The second argument is the resource's ledger entry from before the attempt.
//
// The flag says that the agent's attempts have had no effect yet. It
// lets the agent forget the resource once it is undeclared, even if the resource is then unreadable.
func (a *applier) recordNotCreated(ref resource.Ref, before resource.Owned) error {
	o, known := a.ledger.Get(ref)
	if !known {
		return nil
	}
	wasAbsent := before.NotCreated || a.absent[ref]
	packageMayHaveCreatedIt := !isUnproven(o) && a.packageLines != nil
	mayExist := a.hasChanged(ref) || packageMayHaveCreatedIt
	notCreated := o.Pending && wasAbsent && !mayExist
	if o.NotCreated == notCreated {
		return nil
	}
	o.NotCreated = notCreated
	return a.record(o)
}

// recordUnreadAdoption runs after the agent has failed to take ownership of r (claimResource), usually
// because it could not read r's state. It acts only if r is to be adopted and must never run twice. Such a
// workload may already be running, and without a ledger entry it would count as stopped. It therefore gets
// an entry with OriginFound, and a later apply takes ownership of it.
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

// recordGivenUp sets GivenUp in the ledger entries of the resources in Declaration.GiveUp. For those, an
// operator has told the agent to stop waiting for their removal or stop to succeed.
func (a *applier) recordGivenUp() error {
	for _, ref := range a.Declaration.GiveUp {
		o, known := a.ledger.Get(ref)
		if !known || o.GivenUp {
			continue
		}
		o.GivenUp = true
		a.Jobs.withdraw(ref) // its step would overwrite the entry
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
// For an adopted file or directory, the original must still be restored. An encrypted disk that is not
// mounted may still have an open dm-crypt mapping.
func needsCleanupWhenAbsent(o resource.Owned) bool {
	hasOriginal := o.Ref.Kind().IsPath() && o.Removal() == resource.RemovalRestore
	mayHaveMapping := o.Applied[resource.FieldEncrypted] == resource.Yes && !o.Pending
	return hasOriginal || mayHaveMapping
}

// noteCreatedAs runs when the agent has just changed a resource, and finds that its actual state differs
// from the declared one. It copies the differing fields into the resource's pending ledger entry. Otherwise
// a later apply would see the mismatch, and conclude that someone else had created the resource.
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
