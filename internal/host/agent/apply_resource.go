package agent

import (
	"fmt"
	"maps"
	"strings"
	"time"

	"muster.internal/api/resource"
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
	if !known && (current == nil || a.DryRun || r.Adopt) { // recordIntents could not read or back up the resource, or it has since disappeared
		claimed, may, err := a.claimResource(r)
		if err != nil {
			return failedLine("%v", err), nil
		}
		if o, known = claimed, may; may && !a.DryRun {
			if err := a.ledger.Write(o); err != nil {
				return resource.Line{}, err
			}
			if err := a.sync(); err != nil {
				return resource.Line{}, err
			}
		}
	}
	if !known {
		return a.unmanagedLine(r, current, want), nil
	}
	if o.Overruled && !a.Local && r.Resolve != resource.ResolveTake {
		o.Overruled = false
		if err := a.record(o); err != nil {
			return resource.Line{}, err
		}
	}
	return a.applyOwned(r, o, current, want)
}

func failedLine(format string, args ...any) resource.Line {
	return resource.Line{Outcome: resource.OutcomeFailed, Reason: fmt.Sprintf(format, args...)}
}

func unknownLine(format string, args ...any) resource.Line {
	return resource.Line{Outcome: resource.OutcomeUnknown, Reason: fmt.Sprintf(format, args...)}
}

// haltDependent stops a managed workload whose disk is missing. It is restarted when
// the disk returns. Workloads that the agent does not own are left alone.
func (a *applier) haltDependent(r *resource.Resource, on resource.Ref) (resource.Line, error) {
	line := unknownLine("skipped: dependency %s failed", on)
	o, known := a.ledger.Get(r.Ref())
	if !known || o.Origin == resource.OriginFound || o.Conflict || r.Service == nil && r.Container == nil || r.Ref() == agentService {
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
	line.Reason = fmt.Sprintf("this %s already existed and is not managed by the agent; set \"adopt\": true to manage it", r.Kind())
	return line
}

// applyOwned applies a resource that is already in the agent's ledger of owned
// resources.
func (a *applier) applyOwned(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	if o.Pending && current != nil && o.Origin == resource.OriginCreated && r.Kind() != resource.KindService && !wasCreatedAs(o.Ref, current, o.Applied) && !wasCreatedAs(o.Ref, current, want) {
		// The agent recorded that it was about to create this resource, but something
		// else created it first.
		line := a.unmanagedLine(r, current, want)
		if a.DryRun {
			return line, nil
		}
		return line, a.ledger.Forget(o.Ref)
	}
	if o.Origin == resource.OriginFound && !current.Satisfies(want) {
		line := a.unmanagedLine(r, current, want)
		line.Reason = fmt.Sprintf("this %s already existed as declared, so the agent does not manage it, and it has since changed; set \"adopt\": true to manage it", r.Kind())
		if o.Resolved == resource.ResolveKeep {
			line.Reason = reasonKeptByOperator
		}
		return line, nil
	}
	if o.Conflict {
		return a.applyConflict(r, o, current, want)
	}
	if current.Satisfies(want) {
		return a.applyUnchanged(r, o, want)
	}
	return a.applyChange(r, o, current, want)
}

// wasCreatedAs reports whether an attempt to create a resource with the intended state
// can have left the current one. A container may have exited right after its start.
func wasCreatedAs(ref resource.Ref, current, intended resource.State) bool {
	if ref.Kind() == resource.KindContainer {
		intended = maps.Clone(intended)
		delete(intended, resource.FieldRunning)
	}
	return current.Satisfies(intended)
}

// applyConflict handles an adopted resource that differs from its declaration. The
// existing state stays until an operator resolves the conflict.
func (a *applier) applyConflict(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	resolution := a.resolution(r, o)
	switch {
	case current.Satisfies(want):
		o.Conflict = false
		return a.applyUnchanged(r, o, want)
	case resolution == resource.ResolveTake:
		o.Conflict = false
		line, err := a.applyChange(r, o, current, want)
		return line, err
	case resolution == resource.ResolveKeep:
		o.Origin, o.Conflict, o.Resolved, o.Generation = resource.OriginFound, false, resolution, a.Declaration.Generation
		o.Overruled = r.Resolve == resource.ResolveTake
		line := a.unmanagedLine(r, current, want)
		line.Reason = reasonKeptByOperator
		return line, a.record(o)
	}
	line := resource.Line{Outcome: resource.OutcomeKept, Action: "adopted", Differences: resource.Differences(current, want)}
	line.Reason = "adopted, but differs from the declaration; the existing state stays until you choose take or keep with `muster-host adopt resolve` or `muster node resolve`"
	return line, nil
}

const reasonKeptByOperator = "an operator chose to keep the existing state; use `muster-host adopt resolve` or `muster node resolve` to apply the declaration instead"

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
func (a *applier) applyUnchanged(r *resource.Resource, o resource.Owned, want resource.State) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	local := o.Local && a.Local
	stale := a.moveToRoot(&o) || o.Pending || o.Halted || o.Local != local || !want.Satisfies(o.Applied) || !o.Applied.Satisfies(want)
	if o.Pending {
		line.Outcome, line.Action = resource.OutcomeChanged, "created"
		if !a.intended[o.Ref] { // otherwise an earlier resource created it, such as a package that starts its service
			line.Reason = "created by an earlier apply that was interrupted"
		}
	}
	restart, triggers, err := a.restartIfTriggered(r, o)
	switch {
	case err != nil:
		return failedLine("matches the declaration, but the restart failed: %v", err), nil
	case restart:
		line.Outcome, line.Action, line.Reason = resource.OutcomeChanged, "restarted", ""
	}
	if stale || restart || triggers != o.Triggers {
		o.Halted = false
		o.Pending, o.Local, o.Applied, o.Triggers, o.Generation = false, local, want, triggers, a.Declaration.Generation
		return line, a.record(o)
	}
	return line, nil
}

// applyChange puts a resource into its declared state and reads it back.
func (a *applier) applyChange(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeChanged, Action: "updated", Differences: resource.Differences(current, want)}
	switch {
	case r.Disk != nil:
		line.Action = "mounted"
	case r.PoolMember != nil:
		line.Action = "put into the pool"
	case r.FormerMember != nil:
		line.Action = "taken out"
	case o.Halted:
		line.Action = "started"
	case current == nil || o.Pending:
		line.Action = "created"
	}
	newRoot := a.moveToRoot(&o)
	if line.Drift = !newRoot && !o.Pending && !o.Halted && !r.IsStorage() && !o.Conflict && o.Applied.Satisfies(want) && want.Satisfies(o.Applied); line.Drift {
		if left := a.recordDrift(&o, &line, current); left {
			return line, nil
		}
	}
	if a.DryRun {
		return line, nil
	}
	if err := a.markRestartPending(r.Ref()); err != nil {
		return line, err
	}
	if err := a.createOrUpdate(r, current); err != nil {
		bad := failedLine("%v", err)
		bad.Differences, bad.Drift = line.Differences, line.Drift
		return bad, nil
	}
	now, err := a.machine.Read(r.Ref())
	if err != nil {
		return unknownLine("cannot read its state after changing it: %v", err), nil
	}
	if !now.Satisfies(want) {
		line = failedLine("still differs after being changed: %s", formatDifferences(resource.Differences(now, want)))
		return line, nil
	}
	o.Halted = false
	o.Pending, o.Conflict, o.Local, o.Applied, o.Generation = false, false, a.Local && (o.Local || line.Action == "created" || line.Action == "mounted"), want, a.Declaration.Generation
	o.Triggers = a.triggerDigest(r) // the resource was just started, so it needs no restart
	return line, a.record(o)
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

func (a *applier) createOrUpdate(r *resource.Resource, current resource.State) error {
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
// that two tools do not fight forever.
func (a *applier) recordDrift(o *resource.Owned, line *resource.Line, current resource.State) (left bool) {
	now := a.machine.Now()
	what := resource.Hash(formatDifferences(resource.Differences(current, o.Applied)))
	if o.Drift != what || o.RevertedAt == nil || now.Sub(*o.RevertedAt) > driftResetAfter {
		o.Drift, o.RevertCount = what, 0
	}
	line.Reason = "changed outside muster since it was last applied"
	if o.RevertCount >= maxDriftReverts && !a.Local {
		line.Outcome, line.Action, line.RecurringDrift = resource.OutcomeKept, "", true
		line.Reason = fmt.Sprintf("the same external change keeps recurring; the agent reverted it %d times and now leaves it. Find its source (another configuration tool?). To enforce this resource again, change its declaration or run `muster-host apply`", o.RevertCount)
		return true
	}
	o.RevertCount++
	o.RevertedAt = &now
	if line.RecurringDrift = o.RevertCount > 1; line.RecurringDrift {
		line.Reason = fmt.Sprintf("the same external change recurred after the agent reverted it; reverted %d times so far", o.RevertCount)
	}
	return false
}

// markRestartPending durably marks the resources that must restart when ref changes. It
// runs before the change, so that a crash cannot lose a restart.
func (a *applier) markRestartPending(ref resource.Ref) error {
	wrote := false
	for _, s := range a.triggered[ref] {
		if o, known := a.ledger.Get(s); known && o.Triggers != "" {
			o.Triggers = ""
			if err := a.ledger.Write(o); err != nil {
				return err
			}
			wrote = true
		}
	}
	if wrote {
		return a.sync()
	}
	return nil
}

// triggerDigest hashes the last applied state of each restart_on trigger of r. A
// trigger that the agent does not own contributes only its name.
func (a *applier) triggerDigest(r *resource.Resource) string {
	refs := r.RestartOn()
	if len(refs) == 0 {
		return ""
	}
	b := new(strings.Builder)
	for _, ref := range refs {
		o, _ := a.ledger.Get(ref)
		fmt.Fprintln(b, ref, formatDifferences(resource.Differences(nil, o.Applied)))
	}
	return resource.Hash(b.String())
}

// restartIfTriggered restarts r if one of its triggers has changed since it last
// started. A workload that was found running and not adopted is left alone.
func (a *applier) restartIfTriggered(r *resource.Resource, o resource.Owned) (bool, string, error) {
	now := a.triggerDigest(r)
	if now == o.Triggers {
		return false, now, nil
	}
	running := r.Service == nil || r.Service.Running == nil || *r.Service.Running
	if o.Origin == resource.OriginFound || !running {
		return false, now, nil
	}
	if a.DryRun {
		return true, now, nil
	}
	return true, now, a.machine.Restart(r.Ref())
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
	if a.DryRun {
		return line, nil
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
// text in its ledger entries (Triggers and Drift), so changing the wording would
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
		fmt.Fprintf(b, "%s is %s and should be %s", d.Field, current, d.Want)
	}
	return b.String()
}
