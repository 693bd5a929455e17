package agent

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A trigger is a resource that a workload (a service or container) names in restart_on or reload_on,
// or that resource.Graph adds to its restart_on.
// The ledger is the agent's durable record of the resources that it manages. For each of the two lists, a
// workload's ledger entry holds a digest of the triggers as they were at its last start or reload.

// outdated is stored as a workload's RestartDigest or ReloadDigest just before one of its triggers changes.
// It stays until the workload has restarted or reloaded.
const outdated = "outdated"

// A reaction is what the agent must do to a workload after a resource that it watches has changed.
type reaction string

const (
	noReaction reaction = ""
	reload     reaction = "reload"
	restart    reaction = "restart"
)

// markDependents records in the ledger that the workloads which name the given resource in restart_on or
// reload_on must restart or reload. It runs before the resource is changed, so that a crash cannot lose
// a restart. Call undo if the resource turns out not to have changed.
func (a *applier) markDependents(ref resource.Ref) (undo func() error, err error) {
	if a.dependents == nil {
		a.indexDependents()
	}
	var unmarked []resource.Owned // the ledger entries as they were before, for undo
	for _, d := range a.dependents[ref] {
		o, known := a.ledger.Get(d.workload)
		if a.DryRun || !known {
			continue
		}
		a.Jobs.noteMark(d, ref)
		marked := o
		digest := &marked.RestartDigest
		if d.reaction == reload {
			digest = &marked.ReloadDigest
		}
		if *digest == outdated && o.OutdatedInstance == "" {
			continue
		}
		*digest, marked.OutdatedInstance = outdated, ""
		if err := a.ledger.Write(marked); err != nil {
			return nil, err
		}
		unmarked = append(unmarked, o)
	}
	a.changed[ref] = true
	undo = func() (err error) {
		delete(a.changed, ref)
		for _, o := range slices.Backward(unmarked) {
			err = errors.Join(err, a.resetMarks(o, ref))
		}
		return err
	}
	if len(unmarked) == 0 {
		return undo, nil
	}
	return undo, a.sync()
}

// resetMarks gives a workload's ledger entry the restarts and reloads that are due in the entry o. It keeps
// the rest of the entry, which other steps may have changed since o was read. That includes a restart or
// reload that another trigger has asked for, while a job was changing the given ones.
func (a *applier) resetMarks(o resource.Owned, triggers ...resource.Ref) error {
	current, known := a.ledger.Get(o.Ref)
	next := current
	next.OutdatedInstance = o.OutdatedInstance
	if !a.Jobs.isMarkedByOther(dependent{o.Ref, restart}, triggers) {
		next.RestartDigest = o.RestartDigest
	}
	if !a.Jobs.isMarkedByOther(dependent{o.Ref, reload}, triggers) {
		next.ReloadDigest = o.ReloadDigest
	}
	if !known || sameEntry(next, current) {
		return nil
	}
	return a.ledger.Write(next)
}

// A dependent is a workload that reacts to a trigger.
type dependent struct {
	workload resource.Ref
	reaction reaction
}

// indexDependents fills a.dependents, which maps each trigger to the workloads that react to it. It
// includes the triggers recorded in the ledger, because a workload must also react when it or its
// trigger stops being declared.
func (a *applier) indexDependents() {
	a.dependents = map[resource.Ref][]dependent{}
	add := func(workload resource.Ref, how reaction, triggers []resource.Ref) {
		for _, t := range triggers {
			a.dependents[t] = append(a.dependents[t], dependent{workload, how})
		}
	}
	for i := range a.Declaration.Resources {
		if r := &a.Declaration.Resources[i]; r.IsWorkload() {
			add(r.Ref(), restart, a.graph.RestartOn(r.Ref()))
			add(r.Ref(), reload, r.ReloadOn())
		}
	}
	for _, o := range a.ledger.All() {
		isDecidedByDeclaration := func(trigger resource.Ref) bool { return a.declared[o.Ref] != nil && a.declared[trigger] != nil }
		add(o.Ref, restart, slices.DeleteFunc(slices.Clone(o.RestartOn), isDecidedByDeclaration))
		add(o.Ref, reload, slices.DeleteFunc(slices.Clone(o.ReloadOn), isDecidedByDeclaration))
	}
}

// dueReaction returns whether the workload r needs a restart or a reload, because one of its triggers has
// changed or an operator has asked for a restart. o is its ledger entry.
func (a *applier) dueReaction(r *resource.Resource, o resource.Owned) reaction {
	isDue := func(triggers []resource.Ref, digest string) bool {
		if digest == outdated || slices.ContainsFunc(triggers, a.hasChanged) {
			return true
		}
		// The digest also differs if triggers were merely added to the list or removed from it. So a
		// different digest counts only if the agent has created or modified one of the triggers.
		return digest != a.triggerDigest(triggers) && slices.ContainsFunc(triggers, a.wasModified)
	}
	switch {
	case isDue(a.digestedTriggers(r), o.RestartDigest), a.isRestartRequested(o):
		return restart
	case slices.ContainsFunc(a.graph.RestartOn(o.Ref), a.hasChanged):
		return restart
	case isDue(r.ReloadOn(), o.ReloadDigest):
		return reload
	}
	return noReaction
}

// digestedTriggers returns the resources that the RestartDigest of workload r covers. It leaves out the unit
// files that a service does not name, as version 0.1.0 did, so that upgrading the agent restarts nothing.
// markDependents alone makes sure that their changes are not missed.
func (a *applier) digestedTriggers(r *resource.Resource) []resource.Ref {
	if r.Service != nil {
		return r.RestartOn()
	}
	return a.graph.RestartOn(r.Ref())
}

// isRestartRequested reports whether an operator has asked to restart the placement of the workload o,
// and o has not restarted yet. Workloads that several placements share are never restarted this way.
func (a *applier) isRestartRequested(o resource.Owned) bool {
	placement := a.lastRestartOf(o.Ref)
	d := cmp.Or(a.Saved, a.Declaration)
	isRestartable := func(ref resource.Ref) bool { return ref.RunsProgram() && !d.IsShared(ref) }
	if placement.Restart <= o.Restarted || !isRestartable(o.Ref) {
		return false
	}
	if o.Origin != resource.OriginFound {
		return true
	}
	// The agent found this workload already running and does not manage it, so it cannot restart it.
	// Still return true if the placement has no managed workload, so that the agent's report says why
	// nothing restarted.
	return !slices.ContainsFunc(placement.Resources, func(ref resource.Ref) bool {
		other, _ := a.ledger.Get(ref)
		return isRestartable(ref) && other.Origin != resource.OriginFound
	})
}

// lastRestartOf returns the most recently restarted of the placements that keep ref running.
func (a *applier) lastRestartOf(ref resource.Ref) (last resource.Workload) {
	for _, w := range cmp.Or(a.Saved, a.Declaration).Workloads {
		if w.Restart > last.Restart && slices.Contains(w.Resources, ref) {
			last = w
		}
	}
	return last
}

// hasChanged reports whether this apply has changed ref, or would in a dry run.
func (a *applier) hasChanged(ref resource.Ref) bool { return a.changed[ref] }

// wasModified reports whether ref differs from how the agent found it.
func (a *applier) wasModified(ref resource.Ref) bool {
	o, _ := a.ledger.Get(ref)
	if o.Origin == resource.OriginAdopted {
		return !o.Found.Satisfies(o.Applied)
	}
	return o.Origin == resource.OriginCreated && !o.Pending
}

// triggerDigest hashes the last applied state of each of the given resources. A resource that is not in
// the ledger contributes only its name.
func (a *applier) triggerDigest(triggers []resource.Ref) string {
	if len(triggers) == 0 {
		return ""
	}
	b := new(strings.Builder)
	for _, ref := range triggers {
		o, _ := a.ledger.Get(ref)
		// The differences from nil are a list of the applied state's fields.
		fmt.Fprintln(b, ref, formatDifferences(resource.Differences(nil, lastApplied(o))))
	}
	return resource.Hash(b.String())
}

// markLoaded records in the ledger entry o that workload r needs no restart or reload, because it runs
// with the current state of the resources in its restart_on and reload_on.
func (a *applier) markLoaded(r *resource.Resource, o *resource.Owned) {
	o.RestartDigest = a.triggerDigest(a.digestedTriggers(r))
	o.ReloadDigest = a.triggerDigest(r.ReloadOn())
	o.OutdatedInstance = ""
	o.Restarted = max(o.Restarted, a.lastRestartOf(o.Ref).Restart)
}

// loadTriggers restarts or reloads the already running workload r if one of its triggers has changed. It
// updates the ledger entry o, and returns a line for the agent's report. The line has no outcome if there
// was nothing to do.
func (a *applier) loadTriggers(r *resource.Resource, o *resource.Owned, current resource.State) (resource.Line, error) {
	due := a.dueReaction(r, *o)
	instance := current[resource.FieldInstance]
	triggers := a.graph.Triggers(o.Ref)
	restartedManually := o.OutdatedInstance != "" && o.OutdatedInstance != instance && !slices.ContainsFunc(triggers, a.hasChanged)
	if due == noReaction || restartedManually {
		a.markLoaded(r, o)
		return resource.Line{}, nil
	}
	if o.Origin == resource.OriginFound {
		cause := "its configuration has changed"
		o.OutdatedInstance = instance // so that a later apply can tell when someone has restarted it
		if a.isRestartRequested(*o) {
			cause = "an operator asked for it"
		}
		reason := fmt.Sprintf("%s pending: %s, but this %s was already running and is not managed by the agent; "+
			"set \"adopt\": true, or restart it yourself", due, cause, r.Kind())
		return resource.Line{Outcome: resource.OutcomeKept, Reason: reason}, nil
	}
	if trigger, failed := a.firstFailed(triggers); failed {
		return unknownLine("%s postponed: %s failed", due, trigger), nil
	}
	line, err := a.react(o.Ref, due)
	if line.Outcome == resource.OutcomeChanged {
		a.markLoaded(r, o)
	}
	return line, err
}

// repeatOutdatedStart restarts a service whose start began before one of its triggers changed, and has not
// ended. systemd would merge a further start with that one, which may hang or has loaded the old state.
// The ledger alone cannot decide this, because it keeps a restart due until the new start has succeeded.
func (a *applier) repeatOutdatedStart(r *resource.Resource, current resource.State) error {
	if r.Service == nil || !r.KeepsRunning() || isRunning(current) {
		return nil
	}
	o, _ := a.ledger.Get(r.Ref())
	isOutdated := a.Jobs.takeMarks(o.Ref) && a.dueReaction(r, o) != noReaction
	isStarting := current[resource.FieldInstance] != ""
	if !isOutdated || !isStarting {
		return nil
	}
	return a.machine.Restart(o.Ref)
}

// react restarts or reloads a workload. It first marks the workloads that name this one in restart_on or
// reload_on, so that they restart or reload after it.
func (a *applier) react(ref resource.Ref, how reaction) (resource.Line, error) {
	if _, err := a.markDependents(ref); err != nil {
		return resource.Line{}, err
	}
	do, did := a.machine.Restart, resource.LineRestarted
	if how == reload {
		do, did = a.machine.Reload, resource.LineReloaded
	}
	if !a.DryRun {
		a.Jobs.takeMarks(ref)
		if err := do(ref); err != nil {
			return failedLine("%v", err), nil
		}
	}
	return resource.Line{Outcome: resource.OutcomeChanged, Action: did}, nil
}
