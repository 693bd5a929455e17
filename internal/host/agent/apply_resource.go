package agent

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/clock"
)

const (
	// maxDriftReverts is how many times the agent reverts the same external change.
	// After that it reports the change and leaves it.
	maxDriftReverts = 2
	// driftResetAfter is how long the change must stay away for the count to reset.
	driftResetAfter = 24 * time.Hour
)

// agentService is the agent's own service.
var agentService = resource.NewRef(resource.KindService, "muster-host.service")

// applyResource makes one resource match its declaration. A failure of the resource
// goes into the report; an error means that the ledger of owned resources could not be
// written.
func (a *applier) applyResource(r *resource.Resource, dirs map[string]resource.Ref) (resource.Line, error) {
	if r.Unknown != nil {
		return failedLine("this version of muster-host does not support %s; update it", r.Unknown.Reason), nil
	}
	ref := r.Ref()
	if on, blocked := a.failedDependency(r, dirs); blocked {
		if a.missing[on] {
			a.missing[ref] = true
			return a.haltDependent(r, on)
		}
		return unknownLine("skipped: dependency %s failed", on), nil
	}
	if r.Action != nil {
		return a.applyAction(r)
	}
	if ref == agentService {
		return failedLine("the agent cannot manage its own service: its package enables it, and it restarts by itself when its binary changes; remove it from the declaration"), nil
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
		return failedLine("version %s was rolled back on %s and will not be reinstalled: %s. Declare another version", b.Package, b.At.UTC().Format(time.DateTime), b.Reason), nil
	}
	o, known := a.ledgerEntry(ref)
	if !known || a.needsNewClaim(r, o, current, want) {
		claimed, owned, err := a.claimResource(r)
		if err != nil {
			return failedLine("%v", err), nil
		}
		if !owned {
			return a.leaveUnmanaged(r, known, current, want)
		}
		if o = claimed; !a.DryRun {
			if err := errors.Join(a.ledger.Write(o), a.sync()); err != nil {
				return resource.Line{}, err
			}
		}
	}
	if o.Overruled && !a.Local && r.Resolve != resource.ResolveTake {
		o.Overruled = false
		if err := a.record(o); err != nil {
			return resource.Line{}, err
		}
	}
	if r.User != nil {
		return a.applyUser(r, o, current, want)
	}
	return a.applyOwned(r, o, current, want)
}

// needsNewClaim reports whether the ledger entry o no longer says who owns the resource,
// as when a package earlier in this apply has created or replaced it.
func (a *applier) needsNewClaim(r *resource.Resource, o resource.Owned, current, want resource.State) bool {
	switch {
	case o.Origin == resource.OriginFound:
		freed := r.Exclusive && isUnclaimed(r, current) && !o.Found.Satisfies(want)
		return o.Resolved == "" && (current == nil || freed || r.Absent || r.Adopt && a.resolution(r, o) != resource.ResolveKeep)
	case o.Origin == resource.OriginAdopted:
		return false
	case r.Absent && current == nil:
		return true
	case !isUnproven(o) || current == nil:
		return false
	}
	return a.intended[o.Ref] || !wasCreatedAs(o.Ref, current, o.Applied) && !wasCreatedAs(o.Ref, current, want)
}

// leaveUnmanaged reports a resource that the agent does not own, and deletes its ledger
// entry if it has one.
func (a *applier) leaveUnmanaged(r *resource.Resource, known bool, current, want resource.State) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	if !r.Absent || current != nil {
		line = withUnmanagedCrash(a.unmanagedLine(r, current, want), current, want)
	}
	if !known || a.DryRun {
		return line, nil
	}
	return line, a.ledger.Forget(r.Ref())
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

// haltDependent stops a managed workload whose disk is missing or locked. It is restarted when
// the disk returns. Workloads that the agent does not own are left alone.
func (a *applier) haltDependent(r *resource.Resource, on resource.Ref) (resource.Line, error) {
	line := unknownLine("skipped: dependency %s failed", on)
	if a.locked[on] {
		line = lockedLine(fmt.Sprintf("waiting for %s, because an encrypted disk is locked", on))
	}
	o, known := a.ledger.Get(r.Ref())
	if !known || o.Origin == resource.OriginFound || o.Conflict || !r.IsWorkload() || r.Ref() == agentService {
		return line, nil
	}
	current, err := a.machine.Read(r.Ref())
	if err != nil || current[resource.FieldRunning] != resource.Yes {
		return line, nil
	}
	if line.Action = "stopped"; a.DryRun {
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
		return failedLine("dependency %s failed, and stopping this resource also failed: %v", on, err), nil
	}
	return line, nil
}

// unmanagedLine returns the report line for an existing resource that the agent has
// never owned.
func (a *applier) unmanagedLine(r *resource.Resource, current, want resource.State) resource.Line {
	if current == nil {
		return unknownLine("it disappeared during the apply; the next apply will check again")
	}
	line := resource.Line{Outcome: resource.OutcomeKept, Differences: resource.Differences(current, want)}
	line.Reason = fmt.Sprintf("this %s already existed and is not managed by the agent; %s", r.Kind(), adoptionRemedy(line))
	if r.VM != nil {
		return failedLine("libvirt has a domain of this name that muster did not create, and will not change; rename one of them")
	}
	if r.Absent {
		line.Reason = fmt.Sprintf("the agent did not create this %s; set \"adopt\": true and \"resolve\": \"take\" to delete it", r.Kind())
	}
	return line
}

// adoptionRemedy returns what lets the agent apply a resource that it does not own. Adoption alone changes nothing.
func adoptionRemedy(line resource.Line) string {
	if len(line.Differences) == 0 {
		return `set "adopt": true to manage it`
	}
	return `set "adopt": true and "resolve": "take" to change it`
}

// withUnmanagedCrash turns the line of an unmanaged workload into a failure if it has crashed.
func withUnmanagedCrash(line resource.Line, current, want resource.State) resource.Line {
	if failure := current[resource.FieldFailure]; failure != "" && want[resource.FieldRunning] == resource.Yes {
		markCrashed(&line, failure+`; the agent does not manage it, so start it yourself or set "adopt": true and "resolve": "take"`)
	}
	return line
}

// applyOwned applies a resource that is already in the agent's ledger of owned
// resources.
func (a *applier) applyOwned(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	r, want = keepUnnamedAccess(r, o, current, want)
	if o.Origin == resource.OriginFound && !current.Satisfies(want) {
		line := a.unmanagedLine(r, current, want)
		if o.Resolved == resource.ResolveKeep {
			line.Reason = reasonKeptByOperator
		} else if o.Found.Satisfies(o.Applied) {
			line.Reason = fmt.Sprintf("this %s already existed as declared, so the agent does not manage it, and it has since changed; %s", r.Kind(), adoptionRemedy(line))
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

// applyConflict handles an adopted resource that differs from its declaration. The
// existing state stays until an operator resolves the conflict.
func (a *applier) applyConflict(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	resolution := a.resolution(r, o)
	switch {
	case current.Satisfies(want):
		o.Conflict = false
		return a.applyUnchanged(r, o, current, want)
	case resolution == resource.ResolveTake:
		return a.takeOver(r, o, current, want)
	case resolution == resource.ResolveKeep:
		o.Origin, o.Conflict, o.Resolved, o.Generation = resource.OriginFound, false, resolution, a.Declaration.Generation
		o.Overruled = r.Resolve == resource.ResolveTake
		line := a.unmanagedLine(r, current, want)
		line.Reason = reasonKeptByOperator
		return line, a.record(o)
	}
	line := resource.Line{Outcome: resource.OutcomeKept, Action: "adopted", Differences: resource.Differences(current, want)}
	line.Reason = "adopted, but differs from the declaration; set \"resolve\": \"take\" to change it, or choose take or keep with `muster-host adopt resolve` or `muster machine config resolve`"
	return line, nil
}

// takeOver makes the first change to an adopted resource. It ends the conflict durably
// beforehand, because a resource in conflict is never restored, and the change may fail or
// be interrupted halfway.
func (a *applier) takeOver(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	taken := o
	if taken.Conflict = false; a.DryRun {
		return a.applyChange(r, taken, current, want)
	}
	if err := errors.Join(a.ledger.Write(taken), a.sync()); err != nil {
		return resource.Line{}, err
	}
	line, err := a.applyChange(r, taken, current, want)
	if err == nil && !a.hasChanged(o.Ref) { // it failed without any effect
		err = a.record(o)
	}
	return line, err
}

const reasonKeptByOperator = "an operator chose to keep the existing state; use `muster-host adopt resolve` or `muster machine config resolve` to apply the declaration instead"

// resolution returns the operator's latest decision (take or keep) about an adopted
// resource that differs from its declaration. In order of precedence it comes from the
// local command, a newer declaration, or the ledger entry.
func (a *applier) resolution(r *resource.Resource, o resource.Owned) resource.Resolution {
	switch w := a.Resolve[o.Ref]; {
	case w != "":
		return w
	case o.Overruled && !a.Local:
	case r.Resolve != "" && (o.Resolved == "" || a.Local || a.Declaration.Generation > o.Generation):
		return r.Resolve
	}
	return o.Resolved
}

// applyUnchanged handles a resource that already matches its declaration. It may still
// need a restart or a ledger update.
func (a *applier) applyUnchanged(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	line, before := resource.Line{Outcome: resource.OutcomeOK}, o
	if o.Pending && (r.Service == nil || isActive(want)) {
		line.Outcome, line.Action = resource.OutcomeChanged, changeAction(r, o, nil, want)
		if !a.intended[o.Ref] { // otherwise an earlier resource did it, such as a package that starts its service
			line.Reason = line.Action + " by an earlier apply that was interrupted"
		}
	}
	a.moveToRoot(&o)
	o.NotCreated = false
	o.Pending, o.Halted, o.Local, o.Applied = false, false, o.Local && a.Local, recordedState(r, want)
	if r.IsWorkload() {
		var err error
		if line, err = a.finishWorkload(r, &o, line, current); err != nil {
			return line, err
		}
		if failure := current[resource.FieldFailure]; failure != "" && current[resource.FieldRunning] == resource.Yes && line.Outcome == resource.OutcomeOK {
			markCrashed(&line, failure)
		}
	}
	if sameEntry(o, before) {
		return line, nil
	}
	o.Generation = a.Declaration.Generation
	return line, a.record(o)
}

// sameEntry reports whether x and y agree in the fields that applyUnchanged sets.
func sameEntry(x, y resource.Owned) bool {
	return x.Root == y.Root && x.Pending == y.Pending && x.Halted == y.Halted && x.Local == y.Local && maps.Equal(x.Applied, y.Applied) &&
		x.Position == y.Position && slices.Equal(x.RestartOn, y.RestartOn) && slices.Equal(x.ReloadOn, y.ReloadOn) &&
		x.RestartDigest == y.RestartDigest && x.ReloadDigest == y.ReloadDigest && x.OutdatedInstance == y.OutdatedInstance && x.Restarted == y.Restarted
}

// finishWorkload completes the apply of a service or container that now matches its
// declaration. before is its state at the start of its turn. It updates o, and returns
// line unless there is a restart or reload to report.
func (a *applier) finishWorkload(r *resource.Resource, o *resource.Owned, line resource.Line, before resource.State) (resource.Line, error) {
	o.RestartOn, o.ReloadOn, o.Position = r.RestartOn(), r.ReloadOn(), a.workloads
	recreated := r.Container != nil && !before.Satisfies(o.Applied)
	if v := r.VM; v != nil && v.Migration != nil && v.Migration.Role == resource.MigrationSource {
		return line, nil // a restart waits for the migration to end
	} else if v != nil { // an arriving guest counts as having loaded its triggers
		recreated = v.Migration != nil || len(resource.VMRestartFields(before, o.Applied)) > 0
	}
	if recreated || before[resource.FieldRunning] != resource.Yes || o.Applied[resource.FieldRunning] != resource.Yes {
		a.markLoaded(r, o) // it has just started, or will load its triggers when it does
		return line, nil
	}
	reacted, err := a.loadTriggers(r, o, before)
	if reacted.Outcome != "" {
		line.Outcome, line.Action, line.Reason, line.Crashed = reacted.Outcome, reacted.Action, reacted.Reason, false
	}
	return line, err
}

// applyChange puts a resource into its declared state and reads it back.
func (a *applier) applyChange(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeChanged, Action: changeAction(r, o, current, want), Differences: resource.Differences(current, want)}
	if fields := resource.VMRestartFields(current, want); r.VM != nil && len(fields) > 0 && current[resource.FieldRunning] == resource.Yes {
		line.Reason = "needs a restart of the guest to change " + strings.Join(fields, ", ")
	}
	if on, failed := a.firstFailed(r.Triggers()); failed && o.Pending {
		return unknownLine("not started: %s failed", on), nil
	}
	if newRoot := a.moveToRoot(&o); !newRoot && !a.expectsDifference(r, o, want) && (r.VM == nil || hasCrashed(current, want)) {
		if hasCrashed(current, want) {
			markCrashed(&line, current[resource.FieldFailure]+"; the agent starts it again")
			line.Action = "started"
		} else if line.Drift = true; a.recordDrift(r, &o, &line, current) {
			return line, nil
		}
	}
	undo, err := a.markDependents(o.Ref)
	if err != nil || a.DryRun {
		return line, err
	}
	if err := a.renewIntent(o, current, want); err != nil {
		return line, err
	}
	o.NotCreated = false
	if r.Package != nil || current != nil && (r.Archive != nil || r.Kind().IsAccount()) {
		a.noteIntact(o.Ref)
	}
	changeErr := a.change(r, current)
	now, err := a.machine.Read(o.Ref)
	switch {
	case errors.Is(changeErr, ErrLocked):
		return lockedLine(changeErr.Error()), undo()
	case changeErr != nil:
		bad := failedLine("%v", changeErr)
		bad.Differences, bad.Drift = line.Differences, line.Drift
		if err == nil && maps.Equal(now, current) { // for example, a file that did not pass validation
			return bad, undo()
		}
		return bad, nil
	case err != nil:
		return unknownLine("cannot read its state after changing it: %v", err), nil
	case !now.Satisfies(want):
		bad := failedLine("still differs after being changed: %s", formatDifferences(resource.Differences(now, want)))
		return bad, a.noteCreatedAs(o.Ref, now)
	case r.Absent && (o.Origin == resource.OriginCreated || r.Path() == ""): // nothing to restore, and whatever appears next is not the agent's
		return line, a.ledger.Forget(o.Ref)
	}
	o.Local = a.Local && (o.Local || o.Pending || current == nil || r.Disk != nil)
	o.Pending, o.Halted, o.Conflict, o.Applied, o.Generation = false, false, false, recordedState(r, want), a.Declaration.Generation
	if r.IsWorkload() {
		if line, err = a.finishWorkload(r, &o, line, current); err != nil {
			return line, err
		}
	}
	return line, a.record(o)
}

// hasCrashed reports whether a workload that should run has stopped by itself. A virtual machine
// has no other drift: it also stops with its machine, and nothing else starts it.
func hasCrashed(current, want resource.State) bool {
	return current[resource.FieldFailure] != "" && want[resource.FieldRunning] == resource.Yes
}

// expectsDifference reports whether the agent itself can account for a resource that
// differs from want. Otherwise the resource has crashed or was changed outside muster. The network
// also differs after a lost link or a failed change, and its revert must never be given up as drift.
func (a *applier) expectsDifference(r *resource.Resource, o resource.Owned, want resource.State) bool {
	if a.AfterPatch != nil {
		return true
	}
	return o.Pending || o.Halted || r.IsStorage() || r.Network != nil || a.intact[o.Ref] || !maps.Equal(o.Applied, want) ||
		r.IsWorkload() && (a.dueReaction(r, o) != noReaction || slices.ContainsFunc(r.After, a.hasChanged))
}

// noteIntact runs before a package, archive or account changes. The first time, it notes
// which of the later resources are still as last applied, so that the effects on them are not
// taken for drift. Running services and containers are left out: one that stops may have crashed.
func (a *applier) noteIntact(changing resource.Ref) {
	if a.intact != nil {
		return
	}
	a.intact = map[resource.Ref]bool{}
	for i := len(a.Declaration.Resources) - 1; a.Declaration.Resources[i].Ref() != changing; i-- {
		r := &a.Declaration.Resources[i]
		if o, known := a.ledger.Get(r.Ref()); known && !o.Pending && r.Unknown == nil && r.Action == nil && !r.IsStorage() && o.Applied[resource.FieldRunning] != resource.Yes {
			current, err := a.machine.Read(o.Ref)
			a.intact[o.Ref] = err == nil && current.Satisfies(o.Applied)
		}
	}
}

func markCrashed(l *resource.Line, reason string) {
	l.Outcome, l.Crashed, l.Reason = resource.OutcomeFailed, true, "crashed: "+reason
}

// changeAction names the change that takes r from current to want.
func changeAction(r *resource.Resource, o resource.Owned, current, want resource.State) string {
	starts := want[resource.FieldRunning] == resource.Yes && current[resource.FieldRunning] != resource.Yes
	switch {
	case r.Absent:
		return "deleted"
	case r.Disk != nil:
		return "mounted"
	case r.PoolMember != nil:
		return "put into the pool"
	case r.FormerMember != nil:
		return "taken out"
	case o.Halted, starts && (r.Service != nil || r.VM != nil && current != nil && !o.Pending):
		return "started"
	case r.Service == nil && (current == nil || o.Pending):
		return "created"
	}
	return "updated"
}

// moveToRoot reports whether o was last applied in another root file system. If so, it
// assigns o to the current root and resets its drift count.
func (a *applier) moveToRoot(o *resource.Owned) bool {
	if o.Root == a.Root {
		return false
	}
	o.Root, o.Drift, o.RevertCount, o.RevertedAt = a.Root, "", 0, nil
	return true
}

// change creates, updates or deletes a resource to match its declaration.
func (a *applier) change(r *resource.Resource, current resource.State) error {
	if r.Package != nil {
		a.notePackages()
	}
	if r.Absent {
		return a.machine.Remove(r.Ref())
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

// recordDrift counts an external change to a managed resource, and reports whether to
// leave it in place. The same change is reverted twice and after that only reported, so
// that two tools do not fight forever. Access is never left, because the other party may be an intruder.
func (a *applier) recordDrift(r *resource.Resource, o *resource.Owned, line *resource.Line, current resource.State) (left bool) {
	now := a.machine.Now()
	what := resource.Hash(formatDifferences(resource.Differences(current, o.Applied)))
	if o.Drift != what || o.RevertedAt == nil || clock.Since(*o.RevertedAt, now) > driftResetAfter {
		o.Drift, o.RevertCount = what, 0
	}
	line.Reason = "changed outside muster since it was last applied"
	isRequested := a.Local || a.Trigger == resource.TriggerRequested
	if o.RevertCount >= maxDriftReverts && !isRequested && !r.ControlsAccess() {
		line.Outcome, line.Action, line.RecurringDrift = resource.OutcomeKept, "", true
		line.Reason = fmt.Sprintf("the same external change keeps recurring; the agent reverted it %d times and now leaves it. "+
			"Find its source (another configuration tool?). To enforce this resource again, run `muster %s`", o.RevertCount, resource.RetryCommand("MACHINE"))
		return true
	}
	o.RevertCount++
	o.RevertedAt = &now
	if line.RecurringDrift = o.RevertCount > 1; line.RecurringDrift {
		line.Reason = fmt.Sprintf("the same external change recurred after the agent reverted it; reverted %d times so far", o.RevertCount)
	}
	if a.Trigger == resource.TriggerRequested && o.RevertCount > maxDriftReverts {
		o.RevertCount = 1 // later applies correct it again too
	}
	return false
}

// applyAction runs an action that is not done yet. An action without "unless" runs once
// for each distinct command.
func (a *applier) applyAction(r *resource.Resource) (resource.Line, error) {
	act := r.Action
	o, known := a.ledger.Get(r.Ref())
	form := resource.State{resource.FieldCommand: strings.Join(act.Command, "\x00")}
	done := false
	switch {
	case len(act.Unless) > 0:
		var err error
		if done, err = a.machine.Done(act); err != nil {
			return unknownLine("cannot determine whether it is done: %v", err), nil
		}
	case known && o.Applied.Satisfies(form):
		if o.Pending {
			return unknownLine("interrupted with an unknown result, and will not be run twice; add an \"unless\" check or run it manually"), nil
		}
		done = true
	}
	if done {
		var err error
		if local := o.Local && a.Local; known && (o.Pending || o.Local != local) {
			o.Pending, o.Local = false, local
			err = a.record(o)
		}
		return resource.Line{Outcome: resource.OutcomeOK}, err
	}
	line := resource.Line{Outcome: resource.OutcomeChanged, Action: "ran"}
	if _, err := a.markDependents(r.Ref()); err != nil || a.DryRun {
		return line, err
	}
	o = resource.Owned{Ref: r.Ref(), Origin: resource.OriginCreated, Local: a.Local, Since: a.machine.Now(), Generation: a.Declaration.Generation, Applied: form, Pending: true}
	err := a.ledger.Write(o)
	if err == nil {
		err = a.sync()
	}
	if err != nil {
		return line, err
	}
	if err := a.machine.Run(act); err != nil {
		e := a.ledger.Forget(o.Ref) // allow a retry
		if e == nil {
			e = a.sync()
		}
		return failedLine("%v", err), e
	}
	o.Pending = false
	return line, a.record(o)
}

// formatDifferences formats differences on one line. The agent stores hashes of this
// text in its ledger entries (the trigger digests and Drift), so changing the wording would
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
