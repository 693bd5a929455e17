package agent

import (
	"cmp"
	"fmt"

	"muster.internal/api/resource"
)

// needsNewClaim reports whether the ledger entry o no longer tells who owns the resource r, so that
// claimResource must decide again. That happens, for example, if a package earlier in this apply has
// created or replaced the resource.
func (a *applier) needsNewClaim(r *resource.Resource, o resource.Owned, current, want resource.State) bool {
	switch {
	case o.Origin == resource.OriginFound:
		if o.Resolved != "" {
			return false
		}
		// An exclusive workload (one that must not run on two nodes) is entered as found even if it
		// differs from its declaration. If it has been stopped since, the agent may now own it.
		freed := r.Exclusive && isUnclaimed(r, current) && !o.Found.Satisfies(want)
		isAvailable := current == nil || freed
		return isAvailable || r.Absent || a.wantsAdoption(r, o)
	case o.Origin == resource.OriginAdopted:
		return false
	case r.Absent && current == nil:
		return true
	case !isUnproven(o) || current == nil:
		return false
	case a.intended[o.Ref]:
		return true // the resource has appeared since this apply recorded that it would create it
	}
	return !wasCreatedAs(o.Ref, current, o.Applied) && !wasCreatedAs(o.Ref, current, want)
}

// leaveUnmanaged returns the report line of a resource that the agent does not own. If inLedger is true,
// the resource has a ledger entry, which leaveUnmanaged deletes.
func (a *applier) leaveUnmanaged(r *resource.Resource, inLedger bool, current, want resource.State) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	if !r.Absent || current != nil {
		line = withUnmanagedCrash(a.unmanagedLine(r, current, want), current, want)
	}
	if !inLedger || a.DryRun {
		return line, nil
	}
	return line, a.ledger.Forget(r.Ref())
}

// isManaged reports whether the agent may change the resource of the ledger entry o. It may not if
// the resource already existed and was not adopted, or if its adoption awaits an operator's decision.
func isManaged(o resource.Owned) bool {
	return o.Origin != resource.OriginFound && !o.Conflict
}

// unmanagedLine returns the report line for an existing resource that the agent has
// never owned.
func (a *applier) unmanagedLine(r *resource.Resource, current, want resource.State) resource.Line {
	if current == nil {
		return unknownLine("it disappeared during the apply; the next apply will check again")
	}
	line := resource.Line{Outcome: resource.OutcomeKept, Differences: resource.Differences(current, want)}
	line.Reason = fmt.Sprintf("this %s already existed and is not managed by the agent; %s", r.Kind(), adoptionRemedy(line))
	if o, _ := a.ledger.Get(r.Ref()); isForeign(o, current) && !a.intended[o.Ref] {
		line.Reason = reasonNotAsRecorded + "; " + adoptionRemedy(line)
	}
	if r.VM != nil {
		return failedLine("libvirt has a domain of this name that muster did not create, and will not change; rename one of them")
	}
	if r.Absent {
		line.Reason = fmt.Sprintf("the agent did not create this %s; set \"adopt\": true and \"resolve\": \"take\" to delete it", r.Kind())
	}
	if err := pathObstacle(r, current); err != nil {
		line.Reason = err.Error()
	}
	return line
}

// checkMountedDisk returns an error if the agent leaves the disk r alone, as the report line says, although
// another file system is mounted at its path. What depends on the disk would otherwise use that file system.
func (a *applier) checkMountedDisk(r *resource.Resource, line resource.Line) error {
	if r.Disk == nil || line.Outcome != resource.OutcomeKept {
		return nil
	}
	if o, _ := a.ledger.Get(r.Ref()); o.Resolved == resource.ResolveKeep {
		return nil // an operator has accepted that file system
	}
	current, err := a.machine.Read(r.Ref())
	if err != nil {
		return err
	}
	if current[resource.FieldID] == r.Disk.ID {
		return nil
	}
	return OtherMountError(r.Disk.Path, current)
}

// OtherMountError explains that the file system with the given state is mounted in place of a declared disk.
func OtherMountError(path string, current resource.State) error {
	return fmt.Errorf("something else is mounted at %s: %s %s on %s; unmount it, or declare another path", path,
		current[resource.FieldFilesystem], cmp.Or(current[resource.FieldID], "unknown"), cmp.Or(current[resource.FieldIdentity], "unknown"))
}

// adoptionRemedy returns the advice for the report line of a resource that the agent does not own.
// Adoption alone never changes a resource, so one that differs from its declaration also needs the
// resolution "take", which lets the agent overwrite it.
func adoptionRemedy(line resource.Line) string {
	if len(line.Differences) == 0 {
		return `set "adopt": true to manage it`
	}
	return `set "adopt": true and "resolve": "take" to change it`
}

// withUnmanagedCrash returns the report line of a workload that the agent does not manage, changed to
// a failure if the workload has crashed.
func withUnmanagedCrash(line resource.Line, current, want resource.State) resource.Line {
	if hasCrashed(current, want) {
		const remedy = `; the agent does not manage it, so start it yourself or set "adopt": true and "resolve": "take"`
		markCrashed(&line, current[resource.FieldFailure]+remedy)
	}
	return line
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
		o.Origin = resource.OriginFound
		o.Conflict = false
		o.Resolved, o.Generation = resolution, a.Declaration.Generation
		o.Overruled = r.Resolve == resource.ResolveTake
		line := a.unmanagedLine(r, current, want)
		line.Reason = reasonKeptByOperator
		return line, a.record(o)
	}
	line := resource.Line{Outcome: resource.OutcomeKept, Action: resource.LineAdopted, Differences: resource.Differences(current, want)}
	line.Reason = "adopted, but differs from the declaration; set \"resolve\": \"take\" to change it, " +
		"or choose take or keep with `muster-host adopt resolve` or `muster machine config resolve`"
	return line, nil
}

// takeOver makes the first change to an adopted resource that is in conflict with its declaration.
// It durably clears the conflict in the ledger beforehand, because the agent never restores the
// original of a resource that is marked as in conflict. A change that failed or was interrupted
// halfway could otherwise never be undone.
func (a *applier) takeOver(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	taken := o
	taken.Conflict = false
	if r.Container != nil {
		// Applied is the state that was found. Without the conflict, all of it would count as managed.
		taken.Applied = withoutFields(o.Applied, r.Container.Unmanaged...)
	}
	if a.DryRun {
		return a.applyChange(r, taken, current, want)
	}
	if err := a.recordDurably(taken); err != nil {
		return resource.Line{}, err
	}
	line, err := a.applyChange(r, taken, current, want)
	if err != nil {
		return line, err
	}
	if !a.hasChanged(o.Ref) {
		// The change failed without any effect, so the resource is in conflict again.
		return line, a.record(o)
	}
	return line, nil
}

const reasonKeptByOperator = "an operator chose to keep the existing state; " +
	"use `muster-host adopt resolve` or `muster machine config resolve` to apply the declaration instead"

// resolution returns the operator's latest decision (take or keep) about an adopted
// resource that differs from its declaration. In order of precedence it comes from a command run on
// the machine, from a declaration that is newer than the ledger entry o, or from that entry.
func (a *applier) resolution(r *resource.Resource, o resource.Owned) resource.Resolution {
	if local := a.Resolve[o.Ref]; local != "" {
		return local
	}
	if o.Overruled && !a.Local {
		return o.Resolved
	}
	declarationIsNewer := o.Resolved == "" || a.Local || a.Declaration.Generation > o.Generation
	if r.Resolve != "" && declarationIsNewer {
		return r.Resolve
	}
	return o.Resolved
}

// awaitsResolution reports whether the adopted resource r, whose ledger entry is o, is in conflict
// with its declaration, and no operator has allowed the agent to change it.
func (a *applier) awaitsResolution(r *resource.Resource, o resource.Owned) bool {
	return o.Conflict && a.resolution(r, o) != resource.ResolveTake
}
