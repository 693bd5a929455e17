package agent

import (
	"errors"
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// While the node's configuration is paused, an apply reports what differs and leaves it. It changes only what
// must not wait: it revokes access, stops and removes what leaves the node, and starts again what a drain or
// a reboot has stopped. None of that touches another resource, so an operator's edits survive.

const reasonPaused = "left as it is, because the configuration is paused"

func (a *applier) isPaused() bool { return a.Declaration.Pause != nil }

// keepIfPaused reports whether the declared resource r waits for the end of a pause, and if so returns its
// line for the report. It returns only errors of the ledger.
func (a *applier) keepIfPaused(r *resource.Resource) (line resource.Line, isKept bool, err error) {
	if !a.isPaused() {
		return line, false, nil
	}
	o, known := a.ledger.Get(r.Ref())
	if a.Declaration.Pause.AfterBoot && known && a.wasStoppedByBoot(r, o) {
		o.Halted = true
		if err := a.record(o); err != nil {
			return line, false, err
		}
	}
	if !a.ignoresPause(r, o) {
		line = a.keepPaused(r, o)
		line.Ref = r.Ref()
		return line, true, nil
	}
	if known {
		err = a.noteDeclared(r, o)
	}
	return line, false, err
}

// wasStoppedByBoot reports whether r, with the ledger entry o, is a disk or a workload that waits for the agent
// after a boot. A workload that differs in more than not running, as by being disabled, was changed by hand.
func (a *applier) wasStoppedByBoot(r *resource.Resource, o resource.Owned) bool {
	if !isManaged(o) || o.Pending {
		return false
	}
	if !r.KeepsRunning() {
		return r.Disk != nil
	}
	current, err := a.machine.Read(o.Ref)
	if err != nil {
		return true // its runtime may not be up yet
	}
	return !isRunning(current) && current.Satisfies(withoutFields(o.Applied, resource.FieldRunning))
}

// ignoresPause reports whether the declared resource r is applied during a pause. o is its ledger entry, with
// an empty Origin if there is none.
func (a *applier) ignoresPause(r *resource.Resource, o resource.Owned) bool {
	exclusive, mayStart := a.exclusivity(r)
	isMoving := func(p resource.Part) bool { return p.Moving && slices.Contains(p.Resources, r.Ref()) }
	switch {
	case r.Stopped, exclusive && !mayStart:
		return true // it must not run
	case r.User != nil && r.Absent, r.IsPoolMembership():
		return true // an account or a disk is taken away
	case r.VM != nil && r.VM.Migration != nil:
		return true
	case o.Origin != "" && o.Root != a.Root:
		return true // the machine has booted a new root file system, which has no edits
	case o.Halted:
		return r.Disk != nil || !a.hasPendingChange(r, o) // the agent stopped it, so nobody else would start it
	case slices.ContainsFunc(a.Declaration.Parts, isMoving):
		return a.hasPendingChange(r, o) || a.awaitsReaction(r, o)
	}
	return false
}

// wantedState returns the state that an apply without a pause would give to r. o is the ledger entry of r.
func (a *applier) wantedState(r *resource.Resource, o resource.Owned, current resource.State) (resource.State, error) {
	if exclusive, _ := a.exclusivity(r); exclusive && isManaged(o) {
		r = withoutAutostart(r)
	}
	want, err := r.DesiredState(a.Names)
	if err != nil {
		return nil, err
	}
	r, want = keepUndeclaredPermissions(r, o, current, want)
	_, want = keepUndeclaredSettings(r, o, want)
	return want, nil
}

// hasPendingChange reports whether the declaration of r differs from what its ledger entry o records as applied.
func (a *applier) hasPendingChange(r *resource.Resource, o resource.Owned) bool {
	if o.Origin == "" || o.Pending {
		return true
	}
	want, err := a.wantedState(r, o, o.Applied)
	if err != nil {
		return true
	}
	return !o.Applied.Satisfies(recordedState(r, want))
}

// awaitsReaction reports whether r is a workload that is due for a restart or a reload.
func (a *applier) awaitsReaction(r *resource.Resource, o resource.Owned) bool {
	return r.KeepsRunning() && a.dueReaction(r, o) != noReaction
}

// keepPaused returns the report line of a resource that waits for the end of the pause. If r is a user, it first
// takes away that user's revoked access.
func (a *applier) keepPaused(r *resource.Resource, o resource.Owned) resource.Line {
	line := resource.Line{Outcome: resource.OutcomeKept, Reason: reasonPaused, Paused: true}
	if r.Unknown != nil {
		return line
	}
	current, err := a.machine.Read(r.Ref())
	if err != nil {
		return unknownLine("cannot read its state: %v", err)
	}
	want, err := a.wantedState(r, o, current)
	if err != nil {
		return line
	}
	before := current
	isOurs := o.Origin != "" && isManaged(o)
	if r.User != nil && current != nil && isOurs {
		current, err = a.revokeAccess(r, o, current)
		if err != nil {
			return failedLine("cannot take away its revoked access: %v", err)
		}
	}
	awaitsReaction := a.awaitsReaction(r, o)
	if current.Satisfies(want) && !awaitsReaction {
		line = resource.Line{Outcome: resource.OutcomeOK}
	} else {
		line.Differences = resource.Differences(current, want)
		line.Drift = !awaitsReaction && !a.hasPendingChange(r, o)
	}
	if !maps.Equal(before, current) {
		line.Outcome, line.Action = resource.Worst(line.Outcome, resource.OutcomeChanged), resource.LineUpdated
		line.AddReason("its revoked access was taken away")
	}
	return line
}

// revokeAccess takes from the user r the SSH keys and groups that were revoked since the agent last applied it. It
// grants nothing but the new keys of a user who loses one, and keeps the keys and groups that were added by hand. It
// returns the user's new state.
func (a *applier) revokeAccess(r *resource.Resource, o resource.Owned, current resource.State) (resource.State, error) {
	name := r.User.Name
	keysChanged := o.Applied[resource.FieldSSHKeys] != r.User.State()[resource.FieldSSHKeys]
	appliedGroups, groups := splitGroups(o.Applied), splitGroups(current)
	keyChange, groupChange := resource.User{Name: name}, resource.User{Name: name}
	for _, revoked := range a.Declaration.Revoked {
		if revoked.User != name || slices.Contains(r.Access(revoked.Module), revoked.Access) {
			continue
		}
		if revoked.Key != "" && keysChanged {
			keyChange.RevokedKeys = append(keyChange.RevokedKeys, revoked.Key)
		}
		if i := slices.Index(groups, revoked.Group); i >= 0 && slices.Contains(appliedGroups, revoked.Group) {
			groups = slices.Delete(groups, i, i+1)
			groupChange.Groups = groups
		}
		if revoked.Group == current[resource.FieldGroup] && revoked.Group == o.Applied[resource.FieldGroup] {
			groupChange.Group = r.User.Group
		}
	}
	var keysErr, groupsErr error
	if keyChange.RevokedKeys != nil {
		keyChange.NewKeys = a.Declaration.Pause.NewKeys[name]
		keysErr = a.machine.Update(&resource.Resource{User: &keyChange}, "", current)
	}
	if keysErr == nil && len(keyChange.NewKeys) > 0 {
		keysErr = a.recordKeys(o) // so that a return to the earlier keys counts as a change
	}
	if groupChange.Groups != nil || groupChange.Group != "" {
		groupsErr = a.machine.Update(&resource.Resource{User: &groupChange}, "", current)
	}
	if err := errors.Join(keysErr, groupsErr); err != nil {
		return nil, err
	}
	return a.machine.Read(o.Ref)
}

// splitGroups returns the supplementary groups in the state of a user.
func splitGroups(s resource.State) []string {
	if text := s[resource.FieldGroups]; text != "" && text != resource.EmptyList {
		return strings.Split(text, ",")
	}
	return nil
}

// withoutPaused takes the ledger entries of undeclared resources, and returns those that may be released now.
// During a pause, it adds the others to the report.
func (a *applier) withoutPaused(undeclared []resource.Owned) (release []resource.Owned) {
	pause := a.Declaration.Pause
	if pause == nil {
		return undeclared
	}
	for _, o := range undeclared {
		isRevoked := slices.ContainsFunc(a.Declaration.Revoked, func(r resource.Revocation) bool {
			return r.Key == "" && r.Group == "" && o.Ref == resource.NewRef(resource.KindUser, r.User)
		})
		leavesNode := o.Exclusive || slices.Contains(pause.Departed, o.Ref)
		isStorage := slices.Contains([]resource.Kind{resource.KindDisk, resource.KindPoolMember, resource.KindFormerMember}, o.Ref.Kind())
		if isRevoked || leavesNode || isStorage {
			release = append(release, o)
			continue
		}
		line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: "no longer declared, but " + reasonPaused, Paused: true}
		a.report.Lines = append(a.report.Lines, line)
	}
	return release
}
