package agent

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A KeyRestorer is a Resources that keeps a user's SSH keys in its home directory.
type KeyRestorer interface {
	// RestoreKeys takes the declared keys out of the home that the user had in the state
	// former, and puts back the original ones.
	RestoreKeys(o resource.Owned, former resource.State) error
	// RevokeKeys removes the user's keys that are not declared, and adds none. If declared is nil,
	// it keeps the original ones. It reports whether there was anything to remove.
	RevokeKeys(o resource.Owned, declared []string) (bool, error)
}

// applyUser applies a user that is in the ledger. The agent manages only the fields that
// a user's declaration names, and o.Applied lists them. A field that is no longer named
// goes back to what it was, so that dropping the last key or group revokes it too.
func (a *applier) applyUser(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	undecided := o.Conflict && !current.Satisfies(want) && a.resolution(r, o) != resource.ResolveTake
	if r.Absent || undecided || o.Origin == resource.OriginFound {
		return a.applyOwned(r, o, current, want)
	}
	if _, hadKeys := o.Applied[resource.FieldSSHKeys]; hadKeys && current == nil && r.User.SSHKeys == nil && !o.Conflict {
		// In a new root the user is missing, but its home still has the dropped keys.
		user, keyless := *r.User, *r
		user.SSHKeys, keyless.User = []string{}, &user
		r, want = &keyless, user.State()
	}
	stored, before := o, current
	o.Applied, o.Found = maps.Clone(o.Applied), maps.Clone(o.Found)
	if o.Conflict { // nothing has been applied yet
		o.Conflict, o.Applied = false, resource.State{}
	}
	released, err := a.releaseFields(&o, current, want)
	if err == nil && len(released) > 0 && !a.DryRun {
		current, err = a.machine.Read(o.Ref)
	}
	if err == nil {
		err = a.claimFields(&o, current, want)
	}
	if err != nil {
		return failedLine("%v", err), nil
	}
	if !maps.Equal(o.Applied, stored.Applied) || o.Conflict != stored.Conflict || o.Original != stored.Original {
		if err := a.record(o); err != nil {
			return resource.Line{}, err
		}
	}
	line, err := a.applyOwned(r, o, current, want)
	if len(released) > 0 && line.Outcome == resource.OutcomeOK {
		line.Outcome, line.Action = resource.OutcomeChanged, "updated"
	}
	line.Differences = append(line.Differences, released...)
	if effect := describeRestoredAccess(stored, released); effect != "" {
		line.AddReason(effect)
	}
	if e := a.clearFormerHome(stored, before); e != nil {
		line = failedLine("its home has changed, but the declared keys are still in %s; delete them there: %v", before[resource.FieldHome], e)
	}
	return line, err
}

// describeRestoredAccess names the access that an adopted user regains by the given changes to its
// original state, or returns "".
func describeRestoredAccess(o resource.Owned, changes []resource.Difference) string {
	var effects []string
	for _, d := range changes {
		switch {
		case o.Applied[d.Field] == "" || d.Want == resource.EmptyList:
		case d.Field == resource.FieldSSHKeys && o.OriginalLost:
			effects = append(effects, "its original SSH keys were lost with the agent's state, so it has none now")
		case d.Field == resource.FieldSSHKeys:
			effects = append(effects, "the SSH keys that it had before it was adopted work again")
		case d.Field == resource.FieldGroups:
			effects = append(effects, "it is back in the groups that it had before it was adopted: "+d.Want)
		}
	}
	return strings.Join(effects, "; ")
}

// clearFormerHome revokes the keys in a home that the user has just left. They would work
// again if the user returned to it.
func (a *applier) clearFormerHome(o resource.Owned, before resource.State) error {
	m, can := a.machine.(KeyRestorer)
	if _, managed := o.Applied[resource.FieldSSHKeys]; !can || !managed || o.Conflict || before == nil || !a.hasChanged(o.Ref) {
		return nil
	}
	now, err := a.machine.Read(o.Ref)
	if err != nil || now == nil || now[resource.FieldHome] == before[resource.FieldHome] {
		return nil // the report has the error
	}
	return m.RestoreKeys(o, before)
}

// revokeKeysAnyway runs after the turn of a resource, whose line it completes. r is nil if that is no longer
// declared. A user that was skipped or has failed still loses its undeclared keys, because a missing group or an
// open session must not prolong anyone's access. It gets no new key, since its restrictions may be what failed.
func (a *applier) revokeKeysAnyway(r *resource.Resource, line *resource.Line) error {
	m, can := a.machine.(KeyRestorer)
	isUnfinished := line.Outcome == resource.OutcomeFailed || line.Outcome == resource.OutcomeUnknown
	if !can || !isUnfinished || a.DryRun {
		return nil
	}
	if r != nil && r.User == nil { // it may be a user with a field that this version does not understand
		return nil
	}
	o, _ := a.ledger.Get(line.Ref)
	_, hasKeys := o.Applied[resource.FieldSSHKeys]
	if !hasKeys || o.Origin == resource.OriginFound || o.Conflict || o.Pending {
		return nil
	}
	var declared []string
	switch {
	case r == nil:
	case r.Absent:
		declared = []string{}
	default:
		declared = r.User.SSHKeys
	}
	found, err := m.RevokeKeys(o, declared)
	if err != nil {
		line.AddReason("its undeclared SSH keys may still work: " + err.Error())
		return nil
	}
	if !found {
		return nil
	}
	line.AddReason("its undeclared SSH keys were removed all the same")
	now, _ := a.machine.Read(o.Ref) // if that fails, the next change only looks like drift
	o.Applied = maps.Clone(o.Applied)
	o.Applied[resource.FieldSSHKeys] = cmp.Or(now[resource.FieldSSHKeys], o.Applied[resource.FieldSSHKeys])
	return a.record(o)
}

// releaseFields restores the fields of o.Applied that want lacks, deletes them from
// o.Applied, and returns the changes.
func (a *applier) releaseFields(o *resource.Owned, current, want resource.State) ([]resource.Difference, error) {
	original := o.Found
	if o.Origin == resource.OriginCreated {
		original = resource.State{resource.FieldGroups: resource.EmptyList, resource.FieldSSHKeys: resource.EmptyList}
	}
	dropped := resource.State{}
	for field := range o.Applied {
		if _, named := want[field]; named {
			continue
		}
		delete(o.Applied, field)
		if value, known := original[field]; known && current != nil && value != current[field] {
			dropped[field] = value
		}
	}
	if len(dropped) == 0 {
		return nil, nil
	}
	if _, err := a.markDependents(o.Ref); err != nil || a.DryRun {
		return resource.Differences(current, dropped), err
	}
	part := *o
	part.Applied, part.Found = dropped, dropped
	return resource.Differences(current, dropped), a.machine.Restore(part)
}

// claimFields adds the fields that want newly names to o, with their current values as
// the originals. This is recorded before they change, so that they are released even if
// the change fails halfway.
func (a *applier) claimFields(o *resource.Owned, current, want resource.State) (err error) {
	for _, field := range slices.Sorted(maps.Keys(want)) {
		_, claimed := o.Applied[field]
		if !claimed {
			o.Applied[field] = current[field]
		}
		if o.Origin != resource.OriginAdopted {
			continue
		}
		needsBackup := field == resource.FieldSSHKeys && (!claimed || o.Original == "" && !o.OriginalLost)
		if current != nil && (!claimed || needsBackup) {
			o.Found[field] = current[field]
		}
		if needsBackup && !a.DryRun {
			o.OriginalLost = false
			if o.Original, err = a.machine.Backup(o.Ref); err != nil {
				return err
			}
		}
	}
	return nil
}

// isPrimaryGroup reports whether ref is the primary group of a declared user. Such a
// group can be removed only after that user has moved to another.
func (a *applier) isPrimaryGroup(ref resource.Ref) bool {
	return ref.Kind() == resource.KindGroup && slices.ContainsFunc(a.Declaration.Resources, func(r resource.Resource) bool {
		if r.User == nil {
			return false
		}
		current, _ := a.machine.Read(r.Ref())
		return current[resource.FieldGroup] == ref.Key()
	})
}
