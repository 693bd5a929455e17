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
	// RestoreKeys removes the declared keys from the user's previous home directory, and puts back the
	// keys that were there before the agent adopted (began to manage) the user. The second argument
	// is the earlier state of the user, and names that directory.
	RestoreKeys(o resource.Owned, former resource.State) error
	// RevokeKeys removes the user's keys that are not in the given list, and adds none. If the list is
	// nil, the keys that the user had before the agent managed it stay. It reports whether it removed
	// any key.
	RevokeKeys(o resource.Owned, declared []string) (bool, error)
}

// applyUser applies a user account that already has the entry o in the ledger, the agent's record of
// the resources that it manages. The agent manages only the fields that the user's declaration names,
// and o.Applied lists them. A field that is no longer named returns to its original value. Otherwise,
// deleting the last SSH key or group from the declaration would leave that key or group in place.
func (a *applier) applyUser(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	// undecided means that an adopted user differs from its declaration, and no operator has allowed the
	// agent to change it.
	undecided := a.awaitsResolution(r, o) && !current.Satisfies(want)
	if r.Absent || undecided || o.Origin == resource.OriginFound {
		return a.applyOwned(r, o, current, want)
	}
	_, hadKeys := o.Applied[resource.FieldSSHKeys]
	keysDropped := hadKeys && r.User.SSHKeys == nil && !o.Conflict
	if keysDropped && current == nil {
		// In a new root file system the user does not exist yet, but its home directory still has
		// the keys that are no longer declared. Creating the user with an empty list removes them.
		r = new(*r)
		r.User = new(*r.User)
		r.User.SSHKeys = []string{}
		want = r.User.State()
	}

	// Update the ledger's list of managed fields before applying them.
	stored, before := o, current
	o.Applied, o.Found = maps.Clone(o.Applied), maps.Clone(o.Found)
	if o.Conflict {
		o.Conflict = false
		o.Applied = resource.State{} // nothing has been applied yet
	}
	released, err := a.releaseFields(&o, current, want)
	if err != nil {
		return failedLine("%v", err), nil
	}
	if len(released) > 0 && !a.DryRun {
		if current, err = a.machine.Read(o.Ref); err != nil {
			return failedLine("%v", err), nil
		}
	}
	if err := a.claimFields(&o, current, want); err != nil {
		return failedLine("%v", err), nil
	}
	if !maps.Equal(o.Applied, stored.Applied) || o.Conflict != stored.Conflict || o.Original != stored.Original {
		if err := a.record(o); err != nil {
			return resource.Line{}, err
		}
	}

	line, err := a.applyOwned(r, o, current, want)
	if len(released) > 0 && line.Outcome == resource.OutcomeOK {
		line.Outcome, line.Action = resource.OutcomeChanged, resource.LineUpdated
	}
	line.Differences = append(line.Differences, released...)
	if effect := describeRestoredAccess(stored, released); effect != "" {
		line.AddReason(effect)
	}
	if err := a.clearFormerHome(stored, before); err != nil {
		line = failedLine("its home has changed, but the declared keys are still in %s; delete them there: %v",
			before[resource.FieldHome], err)
	}
	return line, err
}

// describeRestoredAccess describes, for a report, the SSH keys and groups that an adopted user gets
// back through the given changes, which return fields to their original values. It returns "" if the
// user gets none back.
func describeRestoredAccess(o resource.Owned, changes []resource.Difference) string {
	var effects []string
	for _, d := range changes {
		switch {
		case o.Applied[d.Field] == "" || d.Want == resource.EmptyList:
			// The agent never managed the field, or its original value gives no access.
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

// noteLostAccess adds to a user's report line the groups that the declaration takes away. If the user
// is left as it is for now, it says which groups and keys the resolution "take" would cost.
func noteLostAccess(line *resource.Line) {
	if line.Ref.Kind() != resource.KindUser {
		return
	}
	for _, d := range line.Differences {
		if d.Is == "" || d.Is == resource.EmptyList {
			continue
		}
		isKept := line.Outcome == resource.OutcomeKept
		if d.Field == resource.FieldSSHKeys && isKept {
			line.AddReason("that would remove its SSH keys that are not declared")
		}
		if d.Field != resource.FieldGroups {
			continue
		}
		declared := strings.Split(d.Want, ",")
		lost := slices.DeleteFunc(strings.Split(d.Is, ","), func(group string) bool { return slices.Contains(declared, group) })
		switch {
		case len(lost) == 0:
		case isKept:
			line.AddReason("that would take it out of the groups " + strings.Join(lost, ","))
		case line.Outcome == resource.OutcomeChanged:
			line.AddReason("it loses the groups " + strings.Join(lost, ","))
		}
	}
}

// clearFormerHome revokes the declared SSH keys in a user's previous home directory, if this apply
// has given the user another home. The keys would work again if the user ever moved back. The two
// arguments are the user's ledger entry and the user's state, both from before the apply.
func (a *applier) clearFormerHome(o resource.Owned, before resource.State) error {
	restorer, ok := a.machine.(KeyRestorer)
	_, managesKeys := o.Applied[resource.FieldSSHKeys]
	if !ok || !managesKeys || o.Conflict {
		return nil
	}
	if before == nil || !a.hasChanged(o.Ref) {
		return nil
	}
	after, err := a.machine.Read(o.Ref)
	if err != nil {
		return nil // the user's report line already has this error
	}
	if after == nil || after[resource.FieldHome] == before[resource.FieldHome] {
		return nil
	}
	return restorer.RestoreKeys(o, before)
}

// revokeKeysAnyway removes the undeclared SSH keys of a user whose apply or removal failed or was
// skipped, and says so in the given report line. An unrelated failure, such as a missing group or an
// open session, must not keep a revoked key working. r is nil if the resource is no longer declared.
// The only error that it returns is a failure to update the ledger.
func (a *applier) revokeKeysAnyway(r *resource.Resource, line *resource.Line) error {
	restorer, ok := a.machine.(KeyRestorer)
	if !ok || !isFailedOrUnknown(line.Outcome) || a.DryRun {
		return nil
	}
	if r != nil && r.User == nil {
		// r is of another kind, or is a user that this version cannot decode and whose declared
		// keys are therefore unknown.
		return nil
	}
	o, _ := a.ledger.Get(line.Ref)
	_, hasKeys := o.Applied[resource.FieldSSHKeys]
	if !hasKeys || !isManaged(o) || o.Pending {
		return nil
	}
	var declared []string
	switch {
	case r == nil:
		// A nil list keeps the keys that the user had before it was adopted.
	case r.Absent:
		declared = []string{}
	default:
		declared = r.User.SSHKeys
	}
	removedAny, err := restorer.RevokeKeys(o, declared)
	if err != nil {
		line.AddReason("its undeclared SSH keys may still work: " + err.Error())
		return nil
	}
	if !removedAny {
		return nil
	}
	line.AddReason("its undeclared SSH keys were removed all the same")
	return a.recordKeys(o)
}

// addKeysAnyway writes the declared SSH keys of an existing user whose apply has failed. Otherwise a
// user whose key is being replaced would be left with neither key. A skipped user gets no key, because
// the resource that it waits for may be what restricts its logins.
func (a *applier) addKeysAnyway(r *resource.Resource, line *resource.Line) error {
	if r.User == nil || line.Outcome != resource.OutcomeFailed || a.DryRun {
		return nil
	}
	o, _ := a.ledger.Get(line.Ref)
	_, managesKeys := o.Applied[resource.FieldSSHKeys]
	if !managesKeys || !isManaged(o) || o.Pending {
		return nil
	}
	lacksBackup := o.Origin == resource.OriginAdopted && o.Original == "" && !o.OriginalLost
	if lacksBackup || a.awaitsResolution(r, o) || len(r.User.SSHKeys) == 0 {
		return nil
	}
	keys := resource.User{Name: r.User.Name, SSHKeys: r.User.SSHKeys}
	current, _ := a.machine.Read(o.Ref) // the line already says if that fails
	if current == nil || current[resource.FieldSSHKeys] == keys.State()[resource.FieldSSHKeys] {
		return nil
	}
	if err := a.machine.Update(&resource.Resource{User: &keys}, "", current); err != nil {
		if !strings.Contains(line.Reason, err.Error()) { // writing the keys may be what has failed before
			line.AddReason("its new SSH keys may not work: " + err.Error())
		}
		return nil
	}
	line.AddReason("its declared SSH keys were added")
	return a.recordKeys(o)
}

// recordKeys notes in the ledger entry o that the user's present SSH keys are the agent's work.
func (a *applier) recordKeys(o resource.Owned) error {
	// If the read fails, the ledger keeps the old keys, and the next apply merely reports drift.
	after, _ := a.machine.Read(o.Ref)
	o.Applied = maps.Clone(o.Applied)
	o.Applied[resource.FieldSSHKeys] = cmp.Or(after[resource.FieldSSHKeys], o.Applied[resource.FieldSSHKeys])
	return a.record(o)
}

// revokeGroupsAnyway is like revokeKeysAnyway, for the groups that the agent has given to the declared user r.
func (a *applier) revokeGroupsAnyway(r *resource.Resource, line *resource.Line) {
	if r.User == nil || !isFailedOrUnknown(line.Outcome) || a.DryRun {
		return
	}
	o, _ := a.ledger.Get(line.Ref)
	if !isManaged(o) || o.Pending {
		return
	}
	allowed := r.User.Groups
	if allowed == nil {
		allowed = splitGroups(o.Found)
	}
	current, _ := a.machine.Read(o.Ref) // the line already says if that fails
	isRevoked := func(group string) bool {
		return slices.Contains(splitGroups(o.Applied), group) && !slices.Contains(allowed, group)
	}
	groups := splitGroups(current)
	if !slices.ContainsFunc(groups, isRevoked) {
		return
	}
	change := resource.User{Name: r.User.Name, Groups: slices.DeleteFunc(groups, isRevoked)}
	if err := a.machine.Update(&resource.Resource{User: &change}, "", current); err != nil {
		line.AddReason("it is still in groups that are no longer declared: " + err.Error())
		return
	}
	line.AddReason("it has left the groups that are no longer declared all the same")
}

// releaseFields stops managing the fields of a user that are in o.Applied but no longer in the declared
// state, want. It deletes them from o.Applied, restores their original values on the machine, and returns
// those changes.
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
	changes := resource.Differences(current, dropped)
	// Before the change, record which workloads must react to it, so that a crash cannot lose a restart.
	if _, err := a.markDependents(o.Ref); err != nil {
		return changes, err
	}
	if a.DryRun {
		return changes, nil
	}
	// Restore resets the fields in the entry that it gets, so give it one with just the dropped fields.
	onlyDropped := *o
	onlyDropped.Applied, onlyDropped.Found = dropped, dropped
	return changes, a.machine.Restore(onlyDropped)
}

// claimFields starts managing the fields that the declared state, want, names for the first time. It adds
// them to the user's ledger entry o. For an adopted user, it also saves their current values as the
// originals, and backs up the SSH keys. The caller records o before the fields change, so that they can
// be restored even if the change fails halfway.
func (a *applier) claimFields(o *resource.Owned, current, want resource.State) (err error) {
	for _, field := range slices.Sorted(maps.Keys(want)) {
		_, claimed := o.Applied[field]
		if !claimed {
			o.Applied[field] = current[field]
		}
		if o.Origin != resource.OriginAdopted {
			continue
		}
		neverBackedUp := o.Original == "" && !o.OriginalLost
		needsBackup := field == resource.FieldSSHKeys && (!claimed || neverBackedUp)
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

// isPrimaryGroup reports whether ref is currently the primary group of a declared user. Such a group
// can be removed only after the user has been given another primary group.
func (a *applier) isPrimaryGroup(ref resource.Ref) bool {
	return ref.Kind() == resource.KindGroup && slices.ContainsFunc(a.Declaration.Resources, func(r resource.Resource) bool {
		if r.User == nil {
			return false
		}
		current, _ := a.machine.Read(r.Ref())
		return current[resource.FieldGroup] == ref.Key()
	})
}
