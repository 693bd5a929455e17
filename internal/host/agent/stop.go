package agent

import (
	"cmp"
	"errors"
	"slices"

	"muster.internal/api/resource"
)

// This file stops workloads that are declared as stopped, and exclusive ones that are no longer
// declared. The control plane takes a line that is ok or changed as proof that the workload does
// not run, so every other result must be a failure.

const reasonNotOurs = "still running or enabled, and the agent stops only what it has created or adopted; " +
	"stop and disable it, or declare it in an each_node module if it must keep running"

// stopDeclared stops the workloads that are declared as stopped, each before those that it may
// depend on. It runs before the other changes, so that no new package starts one of them.
func (a *applier) stopDeclared() error {
	for i := range slices.Backward(a.Declaration.Resources) {
		if r := &a.Declaration.Resources[i]; r.Stopped {
			line, err := a.applyStopped(r)
			if err != nil {
				return ledgerError(r.Ref(), err)
			}
			a.stops[r.Ref()] = line
		}
	}
	return nil
}

// applyStopped is applyResource for a workload that is declared as stopped.
func (a *applier) applyStopped(r *resource.Resource) (resource.Line, error) {
	earlier := a.stops[r.Ref()]
	if earlier.Outcome == resource.OutcomeFailed {
		return earlier, nil
	}
	o, known := a.ledgerEntry(r.Ref())
	if !known {
		o.Ref = r.Ref()
	}
	o.Conflict = o.Conflict && a.resolution(r, o) != resource.ResolveTake
	line, err := a.ensureStopped(o)
	if line.Outcome == resource.OutcomeOK && earlier.Outcome == resource.OutcomeChanged {
		line = earlier
	}
	return line, err
}

// ensureStopped stops a workload if the agent may, and reads it back. o has no origin if the
// workload is not in the ledger.
func (a *applier) ensureStopped(o resource.Owned) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	current, err := a.machine.Read(o.Ref)
	if err != nil {
		return a.judgeUnreadableStop(o, err)
	}
	switch {
	case !mayStop(o, current) && isActive(current):
		return failedLine(reasonNotOurs), nil
	case !mayStop(o, current) && mayStillRun(current) != "":
		return failedLine("the agent stops only what it has created or adopted, and %s", mayStillRun(current)), nil
	case o.Origin == "", o.Stopped && isStopped(o.Ref, current):
		return line, nil
	case mayStop(o, current):
		if isActive(current) {
			line.Outcome, line.Action = resource.OutcomeChanged, "stopped"
		}
		if a.DryRun {
			return line, nil
		}
		o.Halted, o.Stopped = true, false // so that its next start is not mistaken for reverting drift
		if err := errors.Join(a.ledger.Write(o), a.sync()); err != nil {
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

// judgeUnreadableStop is ensureStopped for a workload that cannot be read because of cause.
func (a *applier) judgeUnreadableStop(o resource.Owned, cause error) (resource.Line, error) {
	line := resource.Line{Outcome: resource.OutcomeOK}
	switch why := whyNotAwaited(o); {
	case why != "":
		line.Reason = why + ", and its state is unknown: " + cause.Error()
	case o.Stopped && o.Ref.Kind() != resource.KindService: // its runtime may have stopped with it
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

// isAbsent reports whether a reading succeeds and does not find the resource.
func (a *applier) isAbsent(ref resource.Ref) bool {
	current, err := a.machine.Read(ref)
	return err == nil && current == nil
}

func (a *applier) pause(ref resource.Ref) error {
	if err := a.machine.Pause(ref); err != nil {
		return err
	}
	current, err := a.machine.Read(ref)
	if err == nil && !isStopped(ref, current) {
		return errors.New(cmp.Or(current[resource.FieldLeftover], "it is still running or enabled"))
	}
	return err
}

// mayStillRun returns why a workload that is neither running nor enabled cannot be left alone as
// stopped, or "".
func mayStillRun(s resource.State) string {
	if s[resource.FieldLeftover] == "" && s[resource.FieldRestart] == "always" {
		return `its restart policy "always" starts it at the next boot; change that, or remove the container`
	}
	return s[resource.FieldLeftover]
}

// mayStop reports whether the workload in the given state is the agent's to stop.
func mayStop(o resource.Owned, current resource.State) bool {
	if isForeign(o, current) {
		return false
	}
	return o.Ref != agentService && (o.Origin == resource.OriginCreated || o.Origin == resource.OriginAdopted && !o.Conflict)
}

// isStopped reports whether a workload is as Resources.Pause leaves it.
func isStopped(ref resource.Ref, s resource.State) bool {
	return !isActive(s) && s[resource.FieldLeftover] == "" &&
		(ref.Kind() != resource.KindService || s[resource.FieldEnabled] == resource.Blocked)
}

// removeExclusive is removeAndReact for an exclusive workload. Its replacement starts once the
// ledger entry is gone, so the entry stays until the workload has stopped, whatever its origin.
func (a *applier) removeExclusive(o resource.Owned) (resource.Line, error) {
	stop, err := a.ensureStopped(o)
	if err != nil || stop.Outcome == resource.OutcomeFailed {
		return stop, err
	}
	if o.Removal() == resource.RemovalForget && !a.DryRun { // the agent will not stop it again after a boot
		if current, _ := a.machine.Read(o.Ref); mayStillRun(current) != "" {
			return failedLine("it must not run twice, but %s", mayStillRun(current)), nil
		}
	}
	line, err := a.removeAndReact(o)
	if line.Outcome == resource.OutcomeOK && stop.Outcome == resource.OutcomeChanged {
		line.Outcome, line.Action = stop.Outcome, stop.Action
	}
	return line, err
}

// noteDeclared updates the fields of a ledger entry that follow from the declaration of r.
func (a *applier) noteDeclared(r *resource.Resource, o resource.Owned) error {
	exclusive := r.Exclusive || a.Local && o.Exclusive
	stopped, givenUp := o.Stopped && r.Stopped, o.GivenUp && r.Stopped
	if o.Exclusive == exclusive && o.Stopped == stopped && o.GivenUp == givenUp {
		return nil
	}
	o.Exclusive, o.Stopped, o.GivenUp = exclusive, stopped, givenUp
	return a.record(o)
}
