package agent

import (
	"cmp"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// removeUndeclared deletes, stops, restores or leaves each owned resource that is no
// longer declared, depending on its kind and on whether the agent created or adopted
// it. It returns the workloads that will keep running. The caller releases those last,
// once their configuration is final.
func (a *applier) removeUndeclared() (last []resource.Ref, err error) {
	if a.Local {
		return nil, nil
	}
	all, unclear := a.ledger.All(), a.Declaration.FirstUnidentified()
	undeclared := a.undeclared(all)
	var deferred map[resource.Ref]bool
	if a.Trigger == resource.TriggerRetire {
		deferred = findDeferred(undeclared)
	}
	for _, o := range undeclared {
		// A workload that still runs would keep a disk busy. It stops no earlier, because it may be the
		// runtime of an undeclared one.
		if o.Ref.Kind() == resource.KindDisk {
			if err := a.stopDeclared(); err != nil {
				return nil, err
			}
		}
		if unclear != "" {
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: fmt.Sprintf("no longer declared, but it may have been replaced by %s, which this version of muster-host does not understand; a newer version will check again", unclear)})
		} else if deferred[o.Ref] {
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: reasonDeferred, Deferred: true})
		} else if in, found := a.findOwnedChild(o, all); found {
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeOK, Reason: fmt.Sprintf("will be removed once the agent no longer manages %s, which is inside it", in)})
		} else if unit, found := a.findUnstoppedUnit(o.Ref); found {
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeOK, Reason: fmt.Sprintf("will be removed once %s has stopped", unit)})
		} else if isRestoredLast(o) || a.isPrimaryGroup(o.Ref) {
			last = append(last, o.Ref)
		} else if err := a.release(o.Ref); err != nil {
			return nil, ledgerError(o.Ref, err)
		}
	}
	slices.Reverse(last)
	return last, nil
}

// findUnstoppedUnit returns the exclusive service that the file ref defines, if stopping it has failed.
// Without the file, systemd no longer knows what a socket or timer has started.
func (a *applier) findUnstoppedUnit(ref resource.Ref) (resource.Ref, bool) {
	unit := resource.NewRef(resource.KindService, path.Base(ref.Key()))
	if !ref.Kind().IsPath() || a.failures[unit] == "" {
		return "", false
	}
	o, _ := a.ledger.Get(unit)
	return unit, o.Exclusive
}

// isRestoredLast reports whether o is a workload that will be started or enabled, which
// needs its files restored and any mask removed. One that must stop goes first instead.
func isRestoredLast(o resource.Owned) bool {
	return !o.Conflict && !o.Exclusive && (o.Found[resource.FieldRunning] == resource.Yes || isActive(o.Found) && o.Applied[resource.FieldRunning] != resource.Yes)
}

// undeclared returns the entries that are no longer declared, in the order of removal.
func (a *applier) undeclared(all []resource.Owned) (gone []resource.Owned) {
	declared := map[resource.Ref]bool{}
	for i := range a.Declaration.Resources {
		declared[a.Declaration.Resources[i].Ref()] = true
	}
	for _, o := range all {
		switch {
		case declared[o.Ref]:
		case !o.Local:
			gone = append(gone, o)
		case a.Trigger == resource.TriggerRetire:
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: "created by a local apply, so it stays on the machine"})
		}
	}
	slices.SortFunc(gone, func(x, y resource.Owned) int {
		if x.Ref.Kind().IsPath() && y.Ref.Kind().IsPath() {
			return comparePathRemovals(x, y)
		}
		return cmp.Or(
			slices.Index(resource.RemovalOrder, x.Ref.Kind())-slices.Index(resource.RemovalOrder, y.Ref.Kind()),
			triggerRank(y.Ref)-triggerRank(x.Ref),
			y.Position-x.Position,                     // a workload may depend on earlier ones
			strings.Compare(y.Ref.Key(), x.Ref.Key()), // deeper mount points first
		)
	})
	return gone
}

// triggerRank is 1 for a unit that starts another, and so has to stop before it.
func triggerRank(ref resource.Ref) int {
	if ref.Kind() == resource.KindService && slices.Contains([]string{".socket", ".timer", ".path"}, path.Ext(ref.Key())) {
		return 1
	}
	return 0
}

// findOwnedChild returns an owned resource that still exists inside o, a directory or
// archive that the agent created.
func (a *applier) findOwnedChild(o resource.Owned, all []resource.Owned) (resource.Ref, bool) {
	if k := o.Ref.Kind(); k != resource.KindDirectory && k != resource.KindArchive || o.Removal() != resource.RemovalRemove {
		return "", false
	}
	for _, in := range all {
		if in.Ref.Kind().IsPath() && !a.released[in.Ref] && in.Removal() == resource.RemovalRemove && strings.HasPrefix(in.Ref.Key(), o.Ref.Key()+"/") {
			return in.Ref, true
		}
	}
	return "", false
}

// release removes an undeclared resource and deletes its ledger entry. If that fails, the
// entry stays and the next apply retries.
func (a *applier) release(ref resource.Ref) error {
	o, _ := a.ledger.Get(ref)
	remove := a.removeAndReact
	if o.Exclusive {
		remove = a.removeExclusive
	}
	line, err := remove(o)
	line.Ref = ref
	if err == nil {
		err = a.revokeKeysAnyway(nil, &line)
	}
	a.report.Lines = append(a.report.Lines, a.withRemarks(line))
	switch {
	case err != nil:
		return err
	case line.Outcome == resource.OutcomeFailed, line.Outcome == resource.OutcomeUnknown:
		a.failures[ref] = line.Outcome
		return nil
	}
	if a.released[ref] = true; a.DryRun {
		return nil
	}
	return a.ledger.Forget(ref)
}

// removeAndReact removes o. If o is a workload that keeps running and its triggers were
// removed or restored, it also restarts or reloads it.
func (a *applier) removeAndReact(o resource.Owned) (resource.Line, error) {
	due := noReaction
	if o.Found[resource.FieldRunning] == resource.Yes && !o.Conflict {
		if on, failed := a.firstFailed(slices.Concat(o.RestartOn, o.ReloadOn)); failed {
			return unknownLine("no longer declared, but not released yet: %s failed", on), nil
		}
		due = a.dueAfterRemoval(o)
	}
	undo, err := a.markDependents(o.Ref)
	if err != nil {
		return resource.Line{}, err
	}
	line := Remove(o, a.machine, a.DryRun)
	if line.Outcome != resource.OutcomeChanged {
		err = undo()
	}
	switch {
	case err != nil, due == noReaction, line.CanGiveUp, o.GivenUp:
		return line, err
	case o.Origin == resource.OriginFound:
		line.Outcome, line.Reason = resource.OutcomeKept, "its configuration has changed, but it is not managed by the agent; restart it yourself"
		return line, nil
	}
	if line, err = a.react(o.Ref, due); line.Outcome == resource.OutcomeChanged {
		line.Action, line.Reason = "restored", line.Action+" to load its restored configuration"
	}
	line.CanGiveUp = line.Outcome == resource.OutcomeFailed
	return line, err
}

// dueAfterRemoval returns what an undeclared workload needs in order to load its
// triggers. One that is not running will load them when it is started.
func (a *applier) dueAfterRemoval(o resource.Owned) reaction {
	if current, err := a.machine.Read(o.Ref); err == nil && current[resource.FieldRunning] != resource.Yes {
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
// and on how the agent came to own it, and returns the result. Unless the result has
// CanGiveUp, the caller deletes the ledger entry and nothing checks the resource again,
// so Remove reads the result back.
func Remove(o resource.Owned, m Resources, dryRun bool) resource.Line {
	line := tryRemoval(o, m, dryRun)
	if line.Outcome != resource.OutcomeFailed {
		return line
	}
	return judgeFailedRemoval(o, m, line.Reason)
}

func tryRemoval(o resource.Owned, m Resources, dryRun bool) resource.Line {
	line := resource.Line{Ref: o.Ref, Outcome: resource.OutcomeChanged}
	if !dryRun { // also if the resource itself stays: nothing will look there again
		m.RemoveTemporary(o.Ref)
	}
	how := o.Removal()
	if o.Conflict || o.Ref == agentService { // the agent never changed this resource
		how = resource.RemovalForget
	}
	if how == resource.RemovalForget {
		line.Outcome, line.Action = resource.OutcomeOK, "forgotten"
		switch kind := o.Ref.Kind(); {
		case o.OriginalLost:
			line.Outcome, line.Reason = resource.OutcomeKept, "its original was lost with the agent's state, so it stays as last declared"
		case kind == resource.KindPackage && o.Origin == resource.OriginCreated && !o.Pending:
			line.Reason = "it stays installed"
		case kind.IsWorkload() && o.Applied[resource.FieldRunning] == resource.Yes && o.Ref != agentService:
			line.Reason = "it is not stopped, because the agent did not create it"
		}
		restoreMark(o, m, dryRun, &line)
		return line
	}
	current, err := m.Read(o.Ref)
	switch {
	case err != nil:
		line.Outcome, line.Reason = resource.OutcomeFailed, fmt.Sprintf("cannot read its state: %v", err)
		return line
	case current == nil && (how != resource.RemovalRestore || o.Ref.Kind().IsAccount()):
		line.Outcome, line.Action, line.Reason = resource.OutcomeOK, "forgotten", "already removed"
		if how == resource.RemovalRejoin {
			line.Reason = "the pool uses it"
		}
		// Clean up after an interrupted creation, or the mount point of a locked disk.
		if (how == resource.RemovalRemove || o.Applied[resource.FieldEncrypted] == resource.Yes) && !dryRun {
			if err := m.Remove(o.Ref); err != nil && !errors.Is(err, ErrNotEmpty) {
				line.Outcome, line.Action, line.Reason = resource.OutcomeFailed, "", err.Error()
			}
		}
		return line
	case isForeign(o, current):
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", "it is not the resource that the agent was about to create"
		return line
	case how == resource.RemovalUnmount && current[resource.FieldID] != o.Applied[resource.FieldID] && current[resource.FieldID] != resource.Gone:
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", "another file system is now mounted there"
		return line
	case how == resource.RemovalRestore && isAsFound(o, current):
		line.Outcome, line.Action = resource.OutcomeOK, "forgotten"
		return line
	case current != nil && o.Applied[resource.FieldType] == resource.TypeAbsent:
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", "the original was not restored, because something else has created it again"
		return line
	case current != nil && o.Applied[resource.FieldType] != current[resource.FieldType]:
		line.Outcome, line.Action = resource.OutcomeKept, "forgotten"
		line.Reason = fmt.Sprintf("the agent created a %s there, but it is now a %s", o.Applied[resource.FieldType], current[resource.FieldType])
		return line
	}
	line.Action = removalActions[how]
	if o.Ref.Kind() == resource.KindUser {
		if line.Reason = "its processes are ended, and its files stay"; how == resource.RemovalRestore {
			line.Reason = describeRestoredAccess(o, resource.Differences(current, o.Found))
		}
	}
	if how == resource.RemovalStop && !isActive(current) && current[resource.FieldFailure] == "" {
		line.Outcome, line.Action = resource.OutcomeOK, "forgotten" // Stop still runs, to cancel a start in progress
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
	switch {
	case errors.Is(err, ErrNotEmpty):
		line.Outcome, line.Action, line.Reason = resource.OutcomeKept, "forgotten", err.Error()
	case err == nil && how == resource.RemovalRemove:
		if current, err = m.Read(o.Ref); err == nil && current != nil {
			err = errors.New("still exists after removal; will retry")
		}
	case err == nil && how == resource.RemovalStop:
		if current, err = m.Read(o.Ref); err == nil && current[resource.FieldRunning] == resource.Yes {
			err = errors.New("still running after being stopped; will retry")
		} else if left := current[resource.FieldLeftover]; left != "" {
			line.Reason = left
		} else if current[resource.FieldEnabled] == resource.Blocked {
			line.Reason = "another unit would start it, so it keeps the drop-in muster-stopped.conf; delete that to use it again"
		}
	case err == nil && how == resource.RemovalRestore && o.Ref.Kind() == resource.KindService:
		if current, err = m.Read(o.Ref); err == nil && !isAsFound(o, current) {
			err = errors.New("not in its original state after being restored; will retry")
		}
	case err == nil && how == resource.RemovalUnmount:
		id := current[resource.FieldID]
		if current, err = m.Read(o.Ref); err == nil && current != nil && current[resource.FieldID] == id {
			err = errors.New("still mounted after unmounting; will retry")
		}
	}
	if err != nil && line.Outcome != resource.OutcomeKept {
		line.Outcome, line.Action, line.Reason = resource.OutcomeFailed, "", err.Error()
	}
	return line
}

// isAsFound reports whether an adopted resource is in its original state.
func isAsFound(o resource.Owned, current resource.State) bool {
	if o.Ref.Kind().IsAccount() { // only the declared fields are the agent's
		return !slices.ContainsFunc(resource.Differences(current, o.Found), func(d resource.Difference) bool { return o.Applied[d.Field] != "" })
	}
	return current != nil && current.Satisfies(withoutRunDetails(o.Found))
}

// withoutRunDetails returns s without the fields that describe one run of a workload.
func withoutRunDetails(s resource.State) resource.State {
	return withoutFields(s, resource.FieldInstance, resource.FieldFailure, resource.FieldLeftover)
}

var removalActions = map[resource.Removal]string{resource.RemovalUnmount: "unmounted", resource.RemovalRejoin: "taken back", resource.RemovalRemove: "removed", resource.RemovalStop: "stopped", resource.RemovalRestore: "restored"}
