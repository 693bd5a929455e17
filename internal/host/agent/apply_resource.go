package agent

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// agentService is the agent's own service.
var agentService = resource.NewRef(resource.KindService, "muster-host.service")

// applyResource makes one resource match its declaration. A failure of the resource
// goes into the report; an error means that the ledger of owned resources could not be
// written.
func (a *applier) applyResource(r *resource.Resource) (resource.Line, error) {
	if r.Unknown != nil {
		return failedLine("this version of muster-host does not support %s; update it", r.Unknown.Reason), nil
	}
	ref := r.Ref()
	if line, handled := a.packageLines[ref]; handled {
		return line, nil
	}
	if dependency, blocked := a.blocker(ref); blocked {
		if a.lacksDisk[dependency] {
			a.lacksDisk[ref] = true
			return a.haltDependent(r, dependency)
		}
		return unknownLine("skipped: dependency %s failed", dependency), nil
	}
	if r.Action != nil {
		return a.applyAction(r)
	}
	if ref == agentService {
		return failedLine("the agent cannot manage its own service: its package enables it, " +
			"and it restarts by itself when its binary changes; remove it from the declaration"), nil
	}
	if name := a.missingSharedSet(r); name != "" {
		return unknownLine("waiting for the control plane to send %s", name), nil
	}

	want, err := r.DesiredState(a.Names)
	if err != nil {
		return failedLine("%v", err), nil
	}
	current, err := a.machine.Read(ref)
	if err != nil {
		return unknownLine("cannot read its state: %v", err), nil
	}
	if b := a.RolledBack; b.blocksInstall(r, current) {
		return failedLine("version %s was rolled back on %s and will not be reinstalled: %s. Declare another version",
			b.Package, b.At.UTC().Format(time.DateTime), b.Reason), nil
	}
	if a.isMislabeledAgent(r, current) {
		return failedLine("version %s is installed, but its program is version %s. Build the package again under a new version, and declare that",
			r.Package.Version, a.Version), nil
	}

	// Establish whether the agent owns the resource, and record that before changing it.
	o, known := a.ledgerEntry(ref)
	if !known || a.needsNewClaim(r, o, current, want) {
		claimed, owned, err := a.claimResource(r)
		if err != nil {
			return failedLine("%v", err), nil
		}
		if !owned {
			return a.leaveUnmanaged(r, known, current, want)
		}
		o = claimed
		if !a.DryRun {
			if err := a.recordDurably(o); err != nil {
				return resource.Line{}, err
			}
		}
	}
	// Overruled means that an operator on the machine chose to keep the existing state ("keep"),
	// although the declaration said to overwrite it ("take"). That choice overrules "take" only until
	// the control plane sends a declaration without it.
	if o.Overruled && !a.Local && r.Resolve != resource.ResolveTake {
		o.Overruled = false
		if err := a.record(o); err != nil {
			return resource.Line{}, err
		}
	}
	if r.User != nil {
		return a.applyUser(r, o, current, want)
	}
	if r.File != nil {
		return a.applyFile(r, o, current, want)
	}
	if current[resource.FieldStoppedByRepair] != "" {
		return a.applyCutOffContainer(r, o, current, want)
	}
	return a.applyOwned(r, o, current, want)
}

func failedLine(format string, args ...any) resource.Line {
	return resource.Line{Outcome: resource.OutcomeFailed, Reason: fmt.Sprintf(format, args...)}
}

func unknownLine(format string, args ...any) resource.Line {
	return resource.Line{Outcome: resource.OutcomeUnknown, Reason: fmt.Sprintf(format, args...)}
}

func lockedLine(reason string) resource.Line {
	return resource.Line{Outcome: resource.OutcomeUnknown, Locked: true, Reason: reason}
}

// haltDependent returns the report line of a resource that depends, directly or indirectly, on a
// missing or locked disk.
// If r is a running workload that the agent manages, it also stops r. A later apply
// starts r again when the disk has returned.
func (a *applier) haltDependent(r *resource.Resource, dependency resource.Ref) (resource.Line, error) {
	line := unknownLine("skipped: dependency %s failed", dependency)
	if a.locked[dependency] {
		line = lockedLine(fmt.Sprintf("waiting for %s, because an encrypted disk is locked", dependency))
	}
	o, known := a.ledger.Get(r.Ref())
	if !known || !isManaged(o) {
		return line, nil
	}
	if !r.IsWorkload() || r.Ref() == agentService {
		return line, nil
	}
	current, err := a.machine.Read(r.Ref())
	if err != nil {
		return line, nil // the line already reports an unknown outcome
	}
	if !isRunning(current) {
		return line, nil
	}
	line.Action = resource.LineStopped
	if a.DryRun {
		return line, nil
	}
	o.Halted = true
	if err := a.ledger.Write(o); err != nil {
		return line, err
	}
	if err := a.ledger.Sync(); err != nil {
		return line, err
	}
	if err := a.machine.Halt(r.Ref()); err != nil {
		return failedLine("dependency %s failed, and stopping this resource also failed: %v", dependency, err), nil
	}
	return line, nil
}

// applyOwned applies a resource that is already in the agent's ledger of owned
// resources.
func (a *applier) applyOwned(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	r, want = keepUndeclaredPermissions(r, o, current, want)
	r, want = keepUndeclaredSettings(r, o, want)
	if lost := lostSettings(r, o, current); len(lost) > 0 {
		return failedLine("it is gone, and its declaration omits the %s that it had; declare them", strings.Join(lost, ", ")), nil
	}
	if o.Origin == resource.OriginFound && !current.Satisfies(want) {
		line := a.unmanagedLine(r, current, want)
		if o.Resolved == resource.ResolveKeep {
			line.Reason = reasonKeptByOperator
		} else if o.Found.Satisfies(o.Applied) {
			line.Reason = fmt.Sprintf("this %s already existed as declared, so the agent does not manage it, "+
				"and it has since changed; %s", r.Kind(), adoptionRemedy(line))
		}
		return withUnmanagedCrash(line, current, want), nil
	}
	if o.Conflict {
		return a.applyConflict(r, o, current, want)
	}
	if current.Satisfies(want) {
		return a.applyUnchanged(r, o, current, want)
	}
	return a.applyChange(r, o, current, want)
}

// withoutFields returns a copy of s without the given fields.
func withoutFields(s resource.State, fields ...string) resource.State {
	s = maps.Clone(s)
	for _, f := range fields {
		delete(s, f)
	}
	return s
}

// applyUnchanged handles a resource that already matches its declaration. It may still
// need a restart or a ledger update.
func (a *applier) applyUnchanged(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	before := o
	// A resource that differs from its pending entry is not the result of that intent. The agent only
	// takes it back, as after the recovery of a lost ledger.
	isResultOfIntent := o.Pending && !isForeign(o, current)
	if isResultOfIntent && (r.Service == nil || isActive(want)) {
		line.Outcome, line.Action = resource.OutcomeChanged, changeAction(r, o, nil, want)
		// The entry is pending, yet the change has been made. If this apply marked it as pending, an
		// earlier resource made the change as a side effect, as when a package starts its service.
		// Otherwise an interrupted apply made it.
		if !a.intended[o.Ref] {
			line.Reason = string(line.Action) + " by an earlier apply that was interrupted"
		}
	}
	a.moveToRoot(&o)
	o.NotCreated, o.Pending, o.Halted = false, false, false
	o.Local = o.Local && a.Local
	o.Applied = recordedState(r, want)
	if r.IsWorkload() {
		var err error
		if line, err = a.finishWorkload(r, &o, line, current); err != nil {
			return line, err
		}
		// A workload that runs but also reports a failure is in a crash loop.
		failure := current[resource.FieldFailure]
		if failure != "" && isRunning(current) && line.Outcome == resource.OutcomeOK {
			markCrashed(&line, failure)
		}
	}
	a.recallDrift(&o, &line)
	if sameEntry(o, before) {
		return line, nil
	}
	o.Generation = a.Declaration.Generation
	return line, a.record(o)
}

// sameEntry reports whether x and y agree in the fields that applyUnchanged sets.
func sameEntry(x, y resource.Owned) bool {
	return x.Root == y.Root &&
		x.Pending == y.Pending &&
		x.Halted == y.Halted &&
		x.RevertCount == y.RevertCount &&
		x.Local == y.Local &&
		maps.Equal(x.Applied, y.Applied) &&
		x.Position == y.Position &&
		slices.Equal(x.RestartOn, y.RestartOn) &&
		slices.Equal(x.ReloadOn, y.ReloadOn) &&
		x.RestartDigest == y.RestartDigest &&
		x.ReloadDigest == y.ReloadDigest &&
		x.OutdatedInstance == y.OutdatedInstance &&
		x.Restarted == y.Restarted
}

// finishWorkload restarts or reloads a workload that now matches its declaration, if one of its triggers
// (the resources in restart_on and reload_on) has changed. stateBefore is the workload's state at the
// start of this apply. finishWorkload updates the ledger entry o, and returns the given report line with
// any restart or reload added.
func (a *applier) finishWorkload(r *resource.Resource, o *resource.Owned, line resource.Line, stateBefore resource.State) (resource.Line, error) {
	o.RestartOn, o.ReloadOn = a.graph.RestartOn(o.Ref), r.ReloadOn()
	o.Position = a.workloadCount
	recreated := r.Container != nil && !stateBefore.Satisfies(o.Applied)
	if vm := r.VM; vm != nil {
		if vm.Migration != nil && vm.Migration.Role == resource.MigrationSource {
			return line, nil // a restart waits for the migration to end
		}
		// A guest that migrates to this node counts as newly started, so it is not restarted for changes
		// to the resources in restart_on.
		recreated = vm.Migration != nil || len(resource.VMRestartFields(stateBefore, o.Applied)) > 0
	}
	if recreated || !isRunning(stateBefore) || !isRunning(o.Applied) {
		// No restart is needed: the workload has just read the resources in restart_on and reload_on as
		// it started, or will read them when it next starts.
		a.markLoaded(r, o)
		return line, nil
	}
	reacted, err := a.loadTriggers(r, o, stateBefore)
	if reacted.Outcome != "" {
		line.Outcome, line.Action, line.Reason = reacted.Outcome, reacted.Action, reacted.Reason
		line.Crashed = false
	}
	return line, err
}

// applyChange changes the resource r from its current state to the wanted one, reads it back, and records
// the result in its ledger entry o. A failure of the resource goes into the returned line; an error means
// that the ledger could not be written.
func (a *applier) applyChange(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	line := resource.Line{
		Outcome:     resource.OutcomeChanged,
		Action:      changeAction(r, o, current, want),
		Differences: resource.Differences(current, want),
	}
	if fields := resource.VMRestartFields(current, want); r.VM != nil && len(fields) > 0 && isRunning(current) {
		line.Reason = "needs a restart of the guest to change " + strings.Join(fields, ", ")
	}
	if trigger, failed := a.firstFailed(a.graph.Triggers(o.Ref)); failed && o.Pending {
		return unknownLine("not started: %s failed", trigger), nil
	}

	// A difference that the agent did not cause is a crash or drift.
	isNewRoot := a.moveToRoot(&o)
	if !isNewRoot && !a.expectsDifference(r, o, want) {
		if hasCrashed(current, want) {
			markCrashed(&line, current[resource.FieldFailure]+"; the agent starts it again")
			line.Action = resource.LineStarted
		} else if !a.mayAwaitStart(r, current, want) {
			a.recordDrift(&o, &line)
		}
	}

	if r.Package != nil && !a.DryRun {
		return a.changePackage(packageChange{declared: r, entry: o, current: current, want: want, line: line})
	}

	// Before making the change, record it in the ledger, together with the restarts and reloads that it
	// makes necessary, so that they are not forgotten if the agent crashes.
	unmarkDependents, err := a.markDependents(o.Ref)
	if err != nil {
		return line, err
	}
	if a.DryRun {
		return line, nil
	}
	if err := a.renewIntent(o, current, want); err != nil {
		return line, err
	}
	o.NotCreated = false
	replacesArchiveOrAccount := current != nil && (r.Archive != nil || r.Kind().IsAccount())
	if replacesArchiveOrAccount {
		a.noteIntact(o.Ref)
	}
	return a.finishChange(r, o, current, want, line, a.change(r, current), unmarkDependents)
}

// finishChange reads the resource r back after an attempt to change it, which ended with changeErr, and records
// the result in its ledger entry o. line is the report line for a success. It calls unmarkDependents if the
// resource has not changed.
func (a *applier) finishChange(r *resource.Resource, o resource.Owned, current, want resource.State,
	line resource.Line, changeErr error, unmarkDependents func() error) (resource.Line, error) {
	after, readErr := a.machine.Read(o.Ref)
	switch {
	case errors.Is(changeErr, ErrLocked):
		return lockedLine(changeErr.Error()), unmarkDependents()
	case changeErr != nil:
		failure := failedLine("%v", changeErr)
		failure.Differences, failure.Drift = line.Differences, line.Drift
		if readErr == nil && maps.Equal(after, current) {
			// Nothing has changed, as when a new file did not pass validation.
			return failure, unmarkDependents()
		}
		return failure, nil
	case readErr != nil:
		return unknownLine("cannot read its state after changing it: %v", readErr), nil
	case !after.Satisfies(want):
		failure := failedLine("still differs after being changed: %s", formatDifferences(resource.Differences(after, want)))
		return failure, a.noteCreatedAs(o.Ref, after)
	case r.Absent && (o.Origin == resource.OriginCreated || r.Path() == ""):
		// The deleted resource has no original to restore. The agent forgets it, because it would
		// not own a resource that someone creates in its place.
		return line, a.ledger.Forget(o.Ref)
	}

	// Local marks a resource that was applied from a file on the machine, and that the control plane's
	// declarations therefore do not remove. An apply from a file adds the mark only to new resources and
	// to disks. An apply of the control plane's declaration clears it.
	isNew := o.Pending || current == nil
	mayBeLocal := o.Local || isNew || r.Disk != nil
	o.Local = a.Local && mayBeLocal
	o.Pending, o.Halted, o.Conflict = false, false, false
	o.Applied = recordedState(r, want)
	o.Generation = a.Declaration.Generation
	if r.IsWorkload() {
		var err error
		if line, err = a.finishWorkload(r, &o, line, current); err != nil {
			return line, err
		}
	}
	return line, a.record(o)
}

// hasCrashed reports whether a workload that should be running has failed by itself.
func hasCrashed(current, want resource.State) bool {
	return current[resource.FieldFailure] != "" && isRunning(want)
}

// expectsDifference reports whether the agent itself can account for resource r differing from its
// wanted state. If it cannot, r has crashed or was changed outside muster. o is r's ledger entry.
func (a *applier) expectsDifference(r *resource.Resource, o resource.Owned, want resource.State) bool {
	switch {
	case a.AfterPatch != nil, a.intact[o.Ref], r.Container != nil && a.hasRestartedDocker:
		return true // the difference is a side effect of a patch, or of an earlier change in this apply
	case o.Pending, o.Halted, r.IsStorage():
		return true
	case r.Network != nil:
		// The network also differs after a lost link or a failed change.
		return true
	case !maps.Equal(o.Applied, want):
		return true // the declaration has changed
	case r.IsWorkload():
		return a.dueReaction(r, o) != noReaction || slices.ContainsFunc(a.graph.Requires(o.Ref), a.hasChanged)
	}
	return false
}

// noteIntact runs before a package, archive or account changes, since that can alter other resources.
// On its first call in an apply, it goes through the resources that are declared after the given one,
// and notes in a.intact which are still as last applied. If one of those differs later in the apply,
// that is a side effect and not drift. It leaves out workloads that should be running, because a
// workload that stops later may have crashed.
func (a *applier) noteIntact(changing resource.Ref) {
	if a.intact != nil {
		return
	}
	a.intact = map[resource.Ref]bool{}
	for i := len(a.Declaration.Resources) - 1; a.Declaration.Resources[i].Ref() != changing; i-- {
		r := &a.Declaration.Resources[i]
		if r.Unknown != nil || r.Action != nil || r.IsStorage() {
			continue
		}
		o, known := a.ledger.Get(r.Ref())
		if !known || o.Pending || isRunning(o.Applied) {
			continue
		}
		if a.Jobs.has(o.Ref) {
			continue // reading it may take as long as its job
		}
		current, err := a.machine.Read(o.Ref)
		a.intact[o.Ref] = err == nil && current.Satisfies(o.Applied)
	}
}

func markCrashed(l *resource.Line, reason string) {
	l.Outcome = resource.OutcomeFailed
	l.Crashed = true
	l.Reason = "crashed: " + reason
}

// changeAction returns the report's word, such as created or started, for the change that takes r from
// its current state to the wanted one.
func changeAction(r *resource.Resource, o resource.Owned, current, want resource.State) resource.LineAction {
	starts := isRunning(want) && !isRunning(current)
	isNew := current == nil || o.Pending
	switch {
	case r.Absent:
		return resource.LineDeleted
	case r.Disk != nil:
		return resource.LineMounted
	case r.PoolMember != nil:
		return resource.LinePutIntoPool
	case r.FormerMember != nil:
		return resource.LineTakenOut
	case o.Halted, starts && r.Service != nil, starts && r.VM != nil && !isNew:
		return resource.LineStarted
	case r.Service == nil && isNew:
		return resource.LineCreated
	}
	return resource.LineUpdated
}

// moveToRoot reports whether the resource of ledger entry o was last applied in another root file
// system, as when the node has since booted another image. If so, it assigns o to the current root and
// resets its drift count.
func (a *applier) moveToRoot(o *resource.Owned) bool {
	if o.Root == a.Root {
		return false
	}
	o.Root = a.Root
	o.RevertCount, o.RevertedAt = 0, nil
	return true
}

// change creates, updates or deletes a resource to match its declaration.
func (a *applier) change(r *resource.Resource, current resource.State) error {
	if r.Absent {
		return a.machine.Remove(r.Ref())
	}
	if err := a.repeatOutdatedStart(r, current); err != nil {
		return err
	}
	text := ""
	if r.File != nil {
		var err error
		if text, err = r.File.Text(a.Names); err != nil {
			return err
		}
	}
	if current == nil {
		return a.machine.Create(r, text)
	}
	return a.machine.Update(r, text, current)
}

// applyAction runs an action that is not done yet. The action's "unless" check says whether it is
// done. An action without that check runs once, and again whenever its command is changed.
func (a *applier) applyAction(r *resource.Resource) (resource.Line, error) {
	act := r.Action
	o, known := a.ledger.Get(r.Ref())
	commandState := resource.State{resource.FieldCommand: strings.Join(act.Command, "\x00")}
	done := false
	switch {
	case len(act.Unless) > 0:
		var err error
		if done, err = a.machine.Done(act); err != nil {
			return unknownLine("cannot determine whether it is done: %v", err), nil
		}
	case known && o.Applied.Satisfies(commandState):
		if o.Pending {
			return unknownLine("interrupted with an unknown result, and will not be run twice; add an \"unless\" check or run it manually"), nil
		}
		done = true
	}
	if done {
		var err error
		// Clear Pending if an interrupted apply left it set. Clear Local if the action, first applied
		// from a file on the machine, now comes from the control plane's declaration.
		local := o.Local && a.Local
		if known && (o.Pending || o.Local != local) {
			o.Pending, o.Local = false, local
			err = a.record(o)
		}
		return resource.Line{Outcome: resource.OutcomeOK}, err
	}

	line := resource.Line{Outcome: resource.OutcomeChanged, Action: resource.LineRan}
	if _, err := a.markDependents(r.Ref()); err != nil {
		return line, err
	}
	if a.DryRun {
		return line, nil
	}
	// Write a pending ledger entry to disk before the command starts, so that a crash of the agent
	// cannot make the command run twice.
	o = resource.Owned{
		Ref:        r.Ref(),
		Origin:     resource.OriginCreated,
		Pending:    true,
		Local:      a.Local,
		Since:      a.machine.Now(),
		Generation: a.Declaration.Generation,
		Applied:    commandState,
	}
	if err := a.ledger.Write(o); err != nil {
		return line, err
	}
	if err := a.sync(); err != nil {
		return line, err
	}
	if err := a.machine.Run(act); err != nil {
		// Without a ledger entry, the next apply runs the action again.
		line = failedLine("%v", err)
		if err := a.ledger.Forget(o.Ref); err != nil {
			return line, err
		}
		return line, a.sync()
	}
	o.Pending = false
	return line, a.record(o)
}

// formatDifferences formats differences on one line. The agent stores hashes of this
// text in its ledger entries (the trigger digests), so changing the wording would
// restart services after an agent upgrade.
func formatDifferences(all []resource.Difference) string {
	b := new(strings.Builder)
	for i, d := range all {
		if i > 0 {
			b.WriteString(", ")
		}
		current := d.Is
		if current == "" {
			current = "nothing"
		}
		fmt.Fprintf(b, resource.DifferenceFormat, d.Field, current, d.Want)
	}
	return b.String()
}
