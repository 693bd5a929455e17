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
func (a *applier) renewIntent(o resource.Owned, current, want resource.State) error {
	if !isUnproven(o) || maps.Equal(o.Applied, want) {
		return nil
	}
	if current == nil {
		o.Applied = want
	} else { // it is known to be the agent's, and a crash may leave either state
		o.Pending = false
	}
	return errors.Join(a.ledger.Write(o), a.sync())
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
