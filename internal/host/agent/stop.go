package agent

import (
	"cmp"
	"errors"
	"slices"

	"muster.internal/api/resource"
)

// This file stops workloads that are declared as stopped, and exclusive ones (which must not run twice)
// that are no longer declared. The control plane takes the outcome ok or changed in the workload's
// report line as proof that the workload does not run. So the outcome must be a failure whenever the
// workload may still run.

const reasonNotOurs = "still running or enabled, and the agent stops only what it has created or adopted; " +
	"stop and disable it, or declare it in an each_node module if it must keep running"

// stopDeclared stops the workloads that are declared as stopped, each before those that it depends on. It
// runs before the other changes, so that installing a package cannot start one of them.
func (a *applier) stopDeclared() error {
	var stopped []resource.Owned
	for i := range a.Declaration.Resources {
		if r := &a.Declaration.Resources[i]; r.Stopped {
			stopped = append(stopped, resource.Owned{Ref: r.Ref(), Needs: a.graph.Upstream(r.Ref()), Position: i})
		}
	}
	for _, o := range sortForRemoval(stopped) {
		r := a.Declaration.Find(o.Ref)
		line, err := a.step(stageStop, o.Ref, func() (resource.Line, error) { return a.applyStopped(r) })
		if err != nil {
			return ledgerError(o.Ref, err)
		}
		if !line.InProgress {
			a.stops[o.Ref] = line
		}
	}
	return nil
}

// applyStopped makes sure that r, a workload that is declared as stopped, does not run. It can be called
// several times in one apply, and then keeps the result of an earlier failure or stop.
func (a *applier) applyStopped(r *resource.Resource) (resource.Line, error) {
	earlier := a.stops[r.Ref()]
	if earlier.Outcome == resource.OutcomeFailed {
		return earlier, nil
	}
	o, known := a.ledgerEntry(r.Ref())
	if !known {
		o.Ref = r.Ref()
	}
	o.Conflict = a.awaitsResolution(r, o)
	line, err := a.ensureStopped(o)
	if line.Outcome == resource.OutcomeOK && earlier.Outcome == resource.OutcomeChanged {
		line = earlier
	}
	return line, err
}

// ensureStopped stops a workload if the agent is allowed to, verifies that it has stopped, and records
// that in the ledger, the agent's record of the resources that it manages. o is the workload's ledger
// entry, with an empty Origin if there is none.
func (a *applier) ensureStopped(o resource.Owned) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	current, err := a.machine.Read(o.Ref)
	if err != nil {
		return a.judgeUnreadableStop(o, err)
	}
	isOurs := mayStop(o, current)
	switch {
	case !isOurs && isActive(current):
		return failedLine(reasonNotOurs), nil
	case !isOurs && whyMayStillRun(current) != "":
		return failedLine("the agent stops only what it has created or adopted, and %s", whyMayStillRun(current)), nil
	case o.Origin == "", o.Stopped && isStopped(o.Ref, current):
		return line, nil
	case isOurs:
		if isActive(current) {
			line.Outcome, line.Action = resource.OutcomeChanged, resource.LineStopped
		}
		if a.DryRun {
			return line, nil
		}
		o.Halted = true   // so that its next start is not reported as the repair of an outside change
		o.Stopped = false // until the stop is verified
		if err := a.recordDurably(o); err != nil {
			return line, err
		}
		if err := a.pause(o.Ref); err != nil {
			switch {
			case a.isAbsent(o.Ref):
				line.Reason = "it does not exist, but keeping it from starting failed: " + err.Error()
			case o.GivenUp:
				line = resource.Line{Outcome: resource.OutcomeOK, Reason: "an operator gave it up, and stopping it failed: " + err.Error()}
			default:
				line = failedLine("stopping it failed and will be retried: %v", err)
				line.CanGiveUp = true
				return line, nil
			}
		}
	}
	o.Stopped = true
	return line, a.record(o)
}

// judgeUnreadableStop returns the report line of a workload that must be stopped, but whose state could
// not be read. The argument cause is the read error. The line is a failure, unless the workload's ledger
// entry o gives a reason to treat the workload as stopped.
func (a *applier) judgeUnreadableStop(o resource.Owned, cause error) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	switch excuse := whyNotAwaited(o); {
	case excuse != "":
		line.Reason = excuse + ", and its state is unknown: " + cause.Error()
	case o.Stopped && o.Ref.Kind() != resource.KindService:
		// A container or guest is unreadable while its runtime is down, and the same declaration may
		// have stopped the runtime.
		line.Reason = "it was read back as stopped, and cannot be read now: " + cause.Error()
	default:
		line = failedLine("cannot confirm that it has stopped, because its state is unknown: %v", cause)
		line.CanGiveUp = true
		return line, nil
	}
	if o.Origin == "" || o.Stopped {
		return line, nil
	}
	o.Halted, o.Stopped = true, true
	return line, a.record(o)
}

// isAbsent reports whether the resource is known not to exist. It returns false if the read fails.
func (a *applier) isAbsent(ref resource.Ref) bool {
	current, err := a.machine.Read(ref)
	return err == nil && current == nil
}

// pause stops a workload with Resources.Pause, and returns an error unless it then reads as stopped.
func (a *applier) pause(ref resource.Ref) error {
	if err := a.machine.Pause(ref); err != nil {
		return err
	}
	current, err := a.machine.Read(ref)
	if err != nil {
		return err
	}
	if !isStopped(ref, current) {
		return errors.New(cmp.Or(current[resource.FieldLeftover], "it is still running or enabled"))
	}
	return nil
}

// whyMayStillRun explains why a workload that is neither running nor enabled still cannot count as
// stopped: part of it remains active, or the next boot starts it. It returns "" if neither is the case.
func whyMayStillRun(s resource.State) string {
	if s[resource.FieldLeftover] == "" && s[resource.FieldRestart] == "always" {
		return `its restart policy "always" starts it at the next boot; change that, or remove the container`
	}
	return s[resource.FieldLeftover]
}

// mayStop reports whether the agent is allowed to stop a workload. It is if the agent has created
// the workload, or has adopted it and no conflict with its declaration awaits an operator. o is the
// workload's ledger entry, and the argument current is its state.
func mayStop(o resource.Owned, current resource.State) bool {
	if isForeign(o, current) || o.Ref == agentService {
		return false
	}
	return o.Origin == resource.OriginCreated || (o.Origin == resource.OriginAdopted && !o.Conflict)
}

// isStopped reports whether a workload in state s is as Resources.Pause leaves it: nothing of it is
// active, and a service is blocked from starting.
func isStopped(ref resource.Ref, s resource.State) bool {
	if isActive(s) || s[resource.FieldLeftover] != "" {
		return false
	}
	return ref.Kind() != resource.KindService || s[resource.FieldEnabled] == resource.Blocked
}

// removeExclusive removes a workload that must not run twice and is no longer declared.
// The control plane starts the replacement on another node once the workload's ledger entry o is gone.
// The removal therefore fails, and the entry stays, until the workload has stopped, even if the agent
// never managed it.
func (a *applier) removeExclusive(o resource.Owned) (resource.Line, error) {
	stop, err := a.ensureStopped(o)
	if err != nil {
		return stop, err
	}
	if stop.Outcome == resource.OutcomeFailed {
		return stop, nil
	}
	if o.Removal() == resource.RemovalForget && !a.DryRun {
		// The workload stays on the machine, and the agent will not stop it again if a boot starts it.
		if current, _ := a.machine.Read(o.Ref); whyMayStillRun(current) != "" {
			return failedLine("it must not run twice, but %s", whyMayStillRun(current)), nil
		}
	}
	line, err := a.removeAndReact(o)
	if line.Outcome == resource.OutcomeOK && stop.Outcome == resource.OutcomeChanged {
		line.Outcome, line.Action = stop.Outcome, stop.Action
	}
	return line, err
}

// noteDeclared updates o, the ledger entry of resource r, to match r's declaration. It records what r
// needs and whether it is exclusive, and clears Stopped and GivenUp if r is no longer declared as stopped.
func (a *applier) noteDeclared(r *resource.Resource, o resource.Owned) error {
	exclusive := r.Exclusive || (a.Local && o.Exclusive) // a local apply cannot make a workload non-exclusive
	stopped, givenUp := o.Stopped && r.Stopped, o.GivenUp && r.Stopped
	needs := a.graph.Needs(o.Ref)
	hasSameFlags := o.Exclusive == exclusive && o.Stopped == stopped && o.GivenUp == givenUp
	if hasSameFlags && slices.Equal(o.Needs, needs) {
		return nil
	}
	o.Needs = needs
	o.Exclusive, o.Stopped, o.GivenUp = exclusive, stopped, givenUp
	return a.record(o)
}
