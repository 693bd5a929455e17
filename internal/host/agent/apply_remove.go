package agent

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// removeUndeclared releases each resource that the agent manages but that is no longer declared. To
// release a resource is to delete, stop, restore or leave it, depending on its kind and on whether the
// agent created it or found it on the machine.
//
// It returns the resources that the caller must release after applying the declared ones: workloads that
// keep running and so need their final configuration, and groups that are still a user's primary group.
func (a *applier) removeUndeclared() (releaseLast []resource.Ref, err error) {
	if a.Local {
		return nil, nil
	}
	all := a.ledger.All()
	unidentified := a.Declaration.FirstUnidentified()
	undeclared := a.withoutPaused(a.undeclared(all))
	var deferred map[resource.Ref]bool
	if a.Trigger == resource.TriggerRetire {
		deferred = findDeferred(undeclared)
	}
	a.restoreMarks(undeclared)
	for _, o := range undeclared {
		// Workloads that are declared as stopped must stop before a disk is unmounted, or they would keep
		// it busy. They stop no earlier, because removing an undeclared container may need their runtime.
		if o.Ref.Kind() == resource.KindDisk {
			if err := a.stopDeclared(); err != nil {
				return nil, err
			}
		}
		postponed := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeOK}
		if unidentified != "" {
			postponed.Outcome = resource.OutcomeKept
			postponed.Reason = fmt.Sprintf("no longer declared, but it may have been replaced by %s, "+
				"which this version of muster-host does not understand; a newer version will check again", unidentified)
		} else if deferred[o.Ref] {
			postponed.Outcome = resource.OutcomeKept
			postponed.Reason, postponed.Deferred = reasonDeferred, true
		} else if child, found := a.findOwnedChild(o, all); found {
			postponed.Reason = fmt.Sprintf("will be removed once the agent no longer manages %s, which is inside it", child)
		} else if unit, found := a.findUnstoppedUnit(o.Ref); found {
			postponed.Reason = fmt.Sprintf("will be removed once %s has stopped", unit)
		}
		if postponed.Reason != "" {
			a.report.Lines = append(a.report.Lines, postponed)
		} else if isRestoredLast(o) || a.isPrimaryGroup(o.Ref) {
			releaseLast = append(releaseLast, o.Ref)
		} else if err := a.release(stageRemove, o.Ref); err != nil {
			return nil, ledgerError(o.Ref, err)
		}
	}
	slices.Reverse(releaseLast)
	return releaseLast, nil
}

// findUnstoppedUnit returns the service whose unit file is ref, if that service is exclusive (must not run
// on two nodes) and this apply has failed to stop it. The file must then stay: without it, systemd no
// longer knows which service a socket or timer has started.
func (a *applier) findUnstoppedUnit(ref resource.Ref) (resource.Ref, bool) {
	unit := resource.NewRef(resource.KindService, path.Base(ref.Key()))
	if !ref.Kind().IsPath() || a.failures[unit] == "" {
		return "", false
	}
	o, _ := a.ledger.Get(unit)
	return unit, o.Exclusive
}

// isRestoredLast reports whether the workload o will be running or enabled once the agent has put it back
// into the state in which it first found it. Such a workload is restored last, after its files and after
// the removal of any systemd mask. A workload that has to stop is handled before its files instead.
func isRestoredLast(o resource.Owned) bool {
	if o.Conflict || o.Exclusive {
		return false
	}
	return isRunning(o.Found) || (isActive(o.Found) && !isRunning(o.Applied))
}

// undeclared takes the list of all resources that the agent manages, and returns those that are no
// longer declared, in the order in which to remove them. It leaves out resources that were applied
// locally, without the control plane. If the node is being retired, it notes in the report that those
// stay on the machine.
func (a *applier) undeclared(all []resource.Owned) (gone []resource.Owned) {
	for _, o := range all {
		switch {
		case a.declared[o.Ref] != nil:
		case !o.Local:
			gone = append(gone, o)
		case a.Trigger == resource.TriggerRetire:
			const reason = "created by a local apply, so it stays on the machine"
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: reason})
		}
	}
	return sortForRemoval(gone)
}

// findOwnedChild looks inside o, if that is a directory or archive to be deleted, for another path that
// the agent created and has not removed yet. ownedResources lists the resources that the agent manages.
func (a *applier) findOwnedChild(o resource.Owned, ownedResources []resource.Owned) (resource.Ref, bool) {
	holdsPaths := o.Ref.Kind() == resource.KindDirectory || o.Ref.Kind() == resource.KindArchive
	if !holdsPaths || o.Removal() != resource.RemovalRemove {
		return "", false
	}
	prefix := o.Ref.Key() + "/"
	for _, child := range ownedResources {
		isInside := child.Ref.Kind().IsPath() && strings.HasPrefix(child.Ref.Key(), prefix)
		if isInside && !a.released[child.Ref] && child.Removal() == resource.RemovalRemove {
			return child.Ref, true
		}
	}
	return "", false
}

// release removes an undeclared resource, and deletes its entry from the ledger, the agent's record of what
// it manages. If the removal fails, the entry stays and the next apply retries.
func (a *applier) release(s stage, ref resource.Ref) error {
	line, err := a.step(s, ref, func() (resource.Line, error) { return a.removeAndRevoke(stepID{s, ref}) })
	a.report.Lines = append(a.report.Lines, line)
	if err != nil {
		return err
	}
	if line.InProgress {
		return nil
	}
	if isFailedOrUnknown(line.Outcome) {
		a.failures[ref] = line.Outcome
		return nil
	}
	a.released[ref] = true
	if a.DryRun {
		return nil
	}
	a.removals = append(a.removals, line)
	return a.ledger.Forget(ref)
}

// removeAndRevoke is the step of release.
func (a *applier) removeAndRevoke(id stepID) (line resource.Line, err error) {
	o, _ := a.ledger.Get(id.ref)
	switch {
	case id.ref.Kind() == resource.KindUser && a.findObstacle(id) != "":
		// Removing the user would kill a service that is still stopping.
		line = resource.Line{Outcome: resource.OutcomeUnknown, Reason: "not removed yet"}
	case o.Exclusive:
		line, err = a.removeExclusive(o)
	default:
		line, err = a.removeAndReact(o)
	}
	line.Ref = id.ref
	if err == nil {
		// If this is a user who has not been removed, still take away the user's SSH keys.
		err = a.revokeKeysAnyway(nil, &line)
	}
	return a.withRemarks(line), err
}

// removeAndReact calls Remove for o. If o is a workload that keeps running, and resources in its
// restart_on or reload_on were removed or restored, it also restarts or reloads the workload.
func (a *applier) removeAndReact(o resource.Owned) (resource.Line, error) {
	due := noReaction
	if isRunning(o.Found) && !o.Conflict {
		if trigger, failed := a.firstFailed(slices.Concat(o.RestartOn, o.ReloadOn)); failed {
			return unknownLine("no longer declared, but not released yet: %s failed", trigger), nil
		}
		due = a.dueAfterRemoval(o)
	}
	// Record first which workloads must restart or reload when o changes, so that a crash cannot lose that.
	unmarkDependents, err := a.markDependents(o.Ref)
	if err != nil {
		return resource.Line{}, err
	}
	line := Remove(o, a.machine, a.DryRun)
	if line.Outcome != resource.OutcomeChanged {
		if err := unmarkDependents(); err != nil {
			return line, err
		}
	}
	if due == noReaction || line.CanGiveUp || o.GivenUp {
		return line, nil
	}
	if o.Origin == resource.OriginFound {
		line.Outcome = resource.OutcomeKept
		line.Reason = "its configuration has changed, but it is not managed by the agent; restart it yourself"
		return line, nil
	}
	line, err = a.react(o.Ref, due)
	if line.Outcome == resource.OutcomeChanged {
		line.Reason = string(line.Action) + " to load its restored configuration"
		line.Action = resource.LineRestored
	}
	line.CanGiveUp = line.Outcome == resource.OutcomeFailed
	return line, err
}

// dueAfterRemoval returns whether an undeclared workload needs a restart or a reload, because the
// resources in its restart_on or reload_on were removed or restored. A workload that is not running
// needs neither.
func (a *applier) dueAfterRemoval(o resource.Owned) reaction {
	if current, err := a.machine.Read(o.Ref); err == nil && !isRunning(current) {
		return noReaction
	}
	switch {
	case o.RestartDigest == outdated || slices.ContainsFunc(o.RestartOn, a.hasChanged):
		return restart
	case o.ReloadDigest == outdated || slices.ContainsFunc(o.ReloadOn, a.hasChanged):
		return reload
	}
	return noReaction
}

// Remove deletes, stops, restores or leaves an owned resource, depending on its kind
// and on whether the agent created it or found it, and returns the report line. Unless that
// line has CanGiveUp set, the caller forgets the resource and nothing checks it again. Remove
// therefore reads the resource's state afterwards, to verify that the removal worked.
func Remove(o resource.Owned, m Resources, dryRun bool) resource.Line {
	line := tryRemoval(o, m, dryRun)
	if line.Outcome != resource.OutcomeFailed {
		return line
	}
	return judgeFailedRemoval(o, m, line.Reason)
}

// tryRemoval carries out the removal that Remove describes, and returns its report line. If the removal
// fails, Remove goes on to decide what to do about that.
func tryRemoval(o resource.Owned, m Resources, dryRun bool) resource.Line {
	if !dryRun {
		// This is the last chance to delete a temporary copy, even if the resource itself stays.
		m.RemoveTemporary(o.Ref)
	}
	how := o.Removal()
	neverChanged := o.Conflict || o.Ref == agentService
	if neverChanged || how == resource.RemovalForget {
		return forgetResource(o, m, dryRun)
	}
	failed := func(reason string) resource.Line {
		return resource.Line{Ref: o.Ref, Outcome: resource.OutcomeFailed, Reason: reason}
	}

	// Leave the resource alone if it is gone, or is no longer the one that the agent managed.
	current, err := m.Read(o.Ref)
	if err != nil {
		return failed(fmt.Sprintf("cannot read its state: %v", err))
	}
	o, whyKept := sparingContent(o, current)
	mountedID := current[resource.FieldID]
	switch {
	case current == nil && (how != resource.RemovalRestore || o.Ref.Kind().IsAccount()):
		// Clean up after an interrupted creation, or the mount point of a locked disk.
		if (how == resource.RemovalRemove || o.Applied[resource.FieldEncrypted] == resource.Yes) && !dryRun {
			if err := m.Remove(o.Ref); err != nil && !errors.Is(err, ErrNotEmpty) {
				return failed(err.Error())
			}
		}
		if how == resource.RemovalRejoin {
			return forgottenLine(o.Ref, resource.OutcomeOK, "the pool uses it")
		}
		return forgottenLine(o.Ref, resource.OutcomeOK, "already removed")
	case isForeign(o, current):
		return forgottenLine(o.Ref, resource.OutcomeKept, reasonNotAsRecorded)
	case whyKept != "":
		return forgottenLine(o.Ref, resource.OutcomeOK, whyKept)
	case how == resource.RemovalRestore && current == nil && lacksBackup(o):
		return forgottenLine(o.Ref, resource.OutcomeOK, "already removed")
	case how == resource.RemovalUnmount && mountedID != o.Applied[resource.FieldID] && mountedID != resource.Gone:
		return forgottenLine(o.Ref, resource.OutcomeKept, "another file system is now mounted there")
	case how == resource.RemovalRestore && isAsFound(o, current):
		return forgottenLine(o.Ref, resource.OutcomeOK, "")
	case current != nil && o.Applied[resource.FieldType] == resource.TypeAbsent:
		return forgottenLine(o.Ref, resource.OutcomeKept, "the original was not restored, because something else has created it again")
	case current != nil && o.Applied[resource.FieldType] != current[resource.FieldType]:
		reason := fmt.Sprintf("the agent created a %s there, but it is now a %s", o.Applied[resource.FieldType], current[resource.FieldType])
		return forgottenLine(o.Ref, resource.OutcomeKept, reason)
	}

	line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeChanged, Action: removalActions[how]}
	if how == resource.RemovalRestore && lacksBackup(o) {
		line.Reason = "its contents stay, because the agent does not manage them"
	}
	if o.Ref.Kind() == resource.KindUser {
		line.Reason = "its processes are ended, and its files stay"
		if how == resource.RemovalRestore {
			line.Reason = describeRestoredAccess(o, resource.Differences(current, o.Found))
		}
	}
	if how == resource.RemovalStop && !isActive(current) && current[resource.FieldFailure] == "" {
		// The service is already stopped. Stop is called all the same, to cancel a start in progress.
		line.Outcome, line.Action = resource.OutcomeOK, resource.LineForgotten
	}
	if dryRun {
		return line
	}

	switch how {
	case resource.RemovalRemove, resource.RemovalUnmount, resource.RemovalRejoin:
		err = m.Remove(o.Ref)
	case resource.RemovalStop:
		err = m.Stop(o.Ref)
	case resource.RemovalRestore:
		err = m.Restore(o)
	}
	if errors.Is(err, ErrNotEmpty) {
		return forgottenLine(o.Ref, resource.OutcomeKept, err.Error())
	}
	if err != nil {
		return failed(err.Error())
	}
	if err := verifyRemoval(o, m, current, &line); err != nil {
		return failed(err.Error())
	}
	return line
}

// forgetResource returns the report line of an undeclared resource that stays on the machine as it is.
// If it is a package that the agent marked as manually installed, that mark is undone.
func forgetResource(o resource.Owned, m Resources, dryRun bool) resource.Line {
	line := forgottenLine(o.Ref, resource.OutcomeOK, "")
	switch kind := o.Ref.Kind(); {
	case o.OriginalLost:
		line.Outcome = resource.OutcomeKept
		line.Reason = "its original was lost with the agent's state, so it stays as last declared"
	case kind == resource.KindPackage && o.Origin == resource.OriginCreated && !o.Pending:
		line.Reason = "it stays installed"
	case kind.IsWorkload() && isRunning(o.Applied) && o.Ref != agentService:
		line.Reason = "it is not stopped, because the agent did not create it"
	}
	restoreMark(o, m, dryRun, &line)
	return line
}

// forgottenLine returns the report line of a resource that the agent stops managing without changing it.
func forgottenLine(ref resource.Ref, outcome resource.Outcome, reason string) resource.Line {
	return resource.Line{Ref: ref, Outcome: outcome, Action: resource.LineForgotten, Reason: reason}
}

// verifyRemoval reads back a resource that was just deleted, stopped, restored or unmounted, and returns
// an error if that had no effect. stateBefore is the resource's state before the removal. If something
// remains of a stopped service, verifyRemoval notes that in the report line.
func verifyRemoval(o resource.Owned, m Resources, stateBefore resource.State, line *resource.Line) error {
	how := o.Removal()
	if how == resource.RemovalRejoin || (how == resource.RemovalRestore && o.Ref.Kind() != resource.KindService) {
		return nil // these are not read back
	}
	after, err := m.Read(o.Ref)
	if err != nil {
		return err
	}
	switch how {
	case resource.RemovalRemove:
		if after != nil {
			return errors.New("still exists after removal; will retry")
		}
	case resource.RemovalStop:
		if isRunning(after) {
			return errors.New("still running after being stopped; will retry")
		}
		if leftover := after[resource.FieldLeftover]; leftover != "" {
			line.Reason = leftover
		} else if after[resource.FieldEnabled] == resource.Blocked {
			line.Reason = "another unit would start it, so it keeps the drop-in muster-stopped.conf; delete that to use it again"
		}
	case resource.RemovalRestore:
		if !isAsFound(o, after) {
			return errors.New("not in its original state after being restored; will retry")
		}
	case resource.RemovalUnmount:
		if after != nil && after[resource.FieldID] == stateBefore[resource.FieldID] {
			return errors.New("still mounted after unmounting; will retry")
		}
	}
	return nil
}

// isAsFound reports whether a resource is in the state in which the agent found it before it first
// changed it.
func isAsFound(o resource.Owned, current resource.State) bool {
	if o.Ref.Kind().IsAccount() {
		// The agent manages only those fields of an account that were declared.
		isManagedField := func(d resource.Difference) bool { return o.Applied[d.Field] != "" }
		return !slices.ContainsFunc(resource.Differences(current, o.Found), isManagedField)
	}
	return current != nil && current.Satisfies(withoutRunDetails(o.Found))
}

// withoutRunDetails returns s without the fields that describe a particular execution of a workload, such
// as how it failed.
func withoutRunDetails(s resource.State) resource.State {
	return withoutFields(s, resource.FieldInstance, resource.FieldFailure, resource.FieldLeftover, resource.FieldStoppedByRepair)
}

// removalActions holds the word with which a report describes each kind of removal.
var removalActions = map[resource.Removal]resource.LineAction{
	resource.RemovalUnmount: resource.LineUnmounted,
	resource.RemovalRejoin:  resource.LineTakenBack,
	resource.RemovalRemove:  resource.LineRemoved,
	resource.RemovalStop:    resource.LineStopped,
	resource.RemovalRestore: resource.LineRestored,
}
