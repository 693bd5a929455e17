package agent

import (
	"errors"
	"maps"

	"muster.internal/api/resource"
)

// A pending ledger entry is an intent to create a resource. After a crash or a failure, its
// Applied state is the only evidence that what exists is the agent's work, so it must describe
// everything that the agent has done to the resource.

// isUnproven reports whether o owns its resource only if that matches the intent. Services and
// packages need not match, because a declared package may start or install them.
func isUnproven(o resource.Owned) bool {
	return o.Pending && o.Ref.Kind() != resource.KindService && o.Ref.Kind() != resource.KindPackage
}

// isForeign reports whether someone else has created what the agent was about to create.
func isForeign(o resource.Owned, current resource.State) bool {
	return isUnproven(o) && current != nil && !wasCreatedAs(o.Ref, current, o.Applied)
}

// wasCreatedAs reports whether an attempt to create a resource with the intended state
// can have left the current one.
func wasCreatedAs(ref resource.Ref, current, intended resource.State) bool {
	switch k := ref.Kind(); k {
	case resource.KindContainer: // it may have exited, or the agent may have stopped it
		intended = allowingStop(intended, current)
	case resource.KindVM, resource.KindNetwork: // the domain's mark, or the agent's own files, prove it
		intended = resource.State{resource.FieldType: string(k)}
	case resource.KindArchive: // it is in place before the cleanup, and its manifest proves it
		intended = withoutFields(intended, resource.FieldFiles)
	case resource.KindUser: // it exists before its keys do
		intended = withoutFields(intended, resource.FieldSSHKeys)
	case resource.KindDisk: // it is mounted before it counts as unlocked
		intended = withoutFields(intended, resource.FieldUnlocked)
	}
	return current.Satisfies(intended)
}

// allowingStop returns applied with those differences of current that Halt, Stop or Pause can
// cause: the workload does not run, or does not start at boot.
func allowingStop(applied, current resource.State) resource.State {
	s := maps.Clone(applied)
	for _, field := range []string{resource.FieldRunning, resource.FieldEnabled, resource.FieldRestart} {
		if is := current[field]; s[field] != "" && (is == resource.No || is == resource.Blocked) {
			s[field] = is
		}
	}
	return s
}

// renewIntent runs before a resource is changed to want. That differs from the intent if the
// declaration has changed since, or if the workload is exclusive and must not start at boot.
// From here on, the resource may exist.
func (a *applier) renewIntent(o resource.Owned, current, want resource.State) error {
	isOutdated := isUnproven(o) && !maps.Equal(o.Applied, want)
	if !isOutdated && !o.NotCreated {
		return nil
	}
	o.NotCreated = false
	if isOutdated && current == nil {
		o.Applied = want
	} else if isOutdated { // it is known to be the agent's, and a crash may leave either state
		o.Pending = false
	}
	return errors.Join(a.ledger.Write(o), a.sync())
}

// recordNotCreated runs after the turn of a resource, which had the ledger entry before. If the intent
// has still had no effect, it records that, because the resource may be unreadable when it is undeclared.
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

// recordUnreadAdoption runs for a resource that could not be claimed. An exclusive workload that is to be
// adopted may already run, and without a ledger entry it would count as stopped. It is therefore recorded
// as found, and claimed once it can be read.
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

// recordGivenUp records the resources that an operator has given up.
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

// whyNotAwaited returns why nothing has to wait for a resource that cannot be read, or "". o has no
// origin if the resource is not in the ledger.
func whyNotAwaited(o resource.Owned) string {
	switch {
	case o.Origin == "", o.NotCreated:
		return "the agent never created it"
	case o.GivenUp:
		return "an operator gave it up"
	}
	return ""
}

// judgeFailedRemoval decides whether the agent still owns a resource whose removal has failed with
// the given cause.
func judgeFailedRemoval(o resource.Owned, m Resources, cause string) resource.Line {
	line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeOK, Action: "forgotten"}
	current, err := m.Read(o.Ref)
	switch {
	case err != nil && whyNotAwaited(o) != "":
		line.Reason = whyNotAwaited(o) + ", and its state is unknown: " + err.Error()
	case err != nil:
		line.Outcome, line.Action, line.CanGiveUp = resource.OutcomeUnknown, "", true
		line.Reason = "no longer declared, but its state is unknown: " + err.Error()
	case current == nil && !outlastsAbsence(o):
		line.Reason = "it does not exist, but cleaning up after it failed: " + cause
	case o.GivenUp:
		line.Reason = "an operator gave it up, so it stays on the machine: " + cause
	default:
		line.Outcome, line.Action, line.Reason, line.CanGiveUp = resource.OutcomeFailed, "", cause, true
	}
	return line
}

// outlastsAbsence reports whether the agent still holds something when a resource reads as absent: the
// original of a path, or the open mapping of an encrypted disk that is not mounted.
func outlastsAbsence(o resource.Owned) bool {
	hasOriginal := o.Ref.Kind().IsPath() && o.Removal() == resource.RemovalRestore
	return hasOriginal || o.Applied[resource.FieldEncrypted] == resource.Yes && !o.Pending
}

// noteCreatedAs corrects the intent for a resource that the agent has created, but that reads
// back differently.
func (a *applier) noteCreatedAs(ref resource.Ref, now resource.State) error {
	o, _ := a.ledger.Get(ref)
	if !isForeign(o, now) {
		return nil
	}
	o.Applied = maps.Clone(o.Applied)
	for _, d := range resource.Differences(now, withoutFields(o.Applied, resource.FieldRunning)) {
		o.Applied[d.Field] = now[d.Field]
	}
	return errors.Join(a.ledger.Write(o), a.sync())
}
