package agent

import (
	"cmp"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
)

// TriggerCutOff marks the apply that follows an expunge of this machine. That apply
// only stops the workloads that the control plane declared. It creates and removes
// nothing.
const TriggerCutOff = "cut_off"

// An expunged machine tells the control plane that its workloads have stopped. The delay between attempts
// to do so doubles within these bounds.
const (
	minConfirmDelay = 2 * time.Second
	maxConfirmDelay = time.Minute
)

// stopProgress tracks the confirmation that an expunged machine's workloads have stopped.
// It is not saved: after a restart, the agent verifies and confirms everything again.
type stopProgress struct {
	verified     bool          // the notice of the expunge (a tombstone) is valid for the current credential
	stopped      bool          // the agent has checked that every workload is stopped
	acknowledged bool          // the control plane has received the confirmation
	confirmAt    time.Duration // when to try next to send the confirmation, as the time since boot
	delay        time.Duration // current backoff between attempts
}

func (s *stopProgress) needsConfirmation() bool { return s.verified && s.stopped && !s.acknowledged }

// isTombstone reports whether err is the control plane's signed notice that this machine
// was expunged.
func (n *node) isTombstone(err error) bool {
	var p *api.Problem
	if !errors.As(err, &p) || !isCredentialRejected(p) {
		return false
	}
	return p.Type == api.TypeExpunged && n.Credentials.Expunged(p.Tombstone)
}

// askIfExpunged asks the control plane at startup whether this machine was expunged, so that an
// expunged machine does not start its workloads. If no answer comes, the workloads start, because a
// fleet must be able to boot while its control plane is down. Only exclusive placements, which must never
// run on two nodes at once, wait for an answer.
func (n *node) askIfExpunged() {
	if n.state.Declaration == nil || n.state.CutOff != "" {
		return
	}
	// If there is nothing to start or change, the answer to the first poll comes soon enough.
	if !n.ledgerLost && !n.Applier.WouldChange(n.state.ToApply(n.Clock.Moment().Boot)) {
		return
	}
	err := n.Credentials.CheckCredential()
	n.credentialAccepted = err == nil
	if n.isTombstone(err) {
		n.cutOff(err)
	}
}

// confirmStop tells the control plane that the workloads have stopped, and powers off the
// machine if the fleet owns it.
func (n *node) confirmStop() {
	receipt, err := n.Credentials.ConfirmStopped()
	if err == nil && receipt.PowerOff {
		n.Log("powering off, because this machine belongs to the fleet that expunged it")
		err = n.System.PowerOff()
	}
	n.stop.acknowledged = err == nil
	if n.stop.acknowledged {
		return
	}
	if n.stop.delay == 0 { // log only the first failure
		n.Log("the workloads have stopped, but completing the expunge failed and will be retried: " + err.Error())
	}
	n.stop.delay = backoff.Next(n.stop.delay, minConfirmDelay, maxConfirmDelay)
	n.stop.confirmAt = n.Clock.Moment().Up + n.stop.delay
}

// cutOff handles a verified tombstone, the control plane's signed notice that this
// machine was expunged. It saves the fact before stopping anything, so that an agent
// that is killed midway resumes stopping and restarts nothing.
func (n *node) cutOff(reason error) {
	alreadyCutOff := n.state.CutOff != ""
	n.stop.verified = true
	n.state.CutOff = cmp.Or(n.state.CutOff, reason.Error())
	n.state.PendingConfirm = nil
	if !alreadyCutOff || n.unsaved {
		err := n.Store.Save(n.state)
		n.unsaved = err != nil
		if err != nil {
			n.Log("cannot record that this machine was expunged, will retry: " + err.Error())
		}
	}
	if alreadyCutOff {
		return
	}
	n.Log("this machine was permanently cut off from the fleet; " +
		"stopping its workloads, keeping its data and applying no further declarations: " + n.state.CutOff)
	n.trigger = TriggerCutOff
}

// stopWork stops the workloads of a machine that was expunged from the fleet. It runs whenever the agent
// would otherwise apply its declaration. It notes whether all workloads have stopped, but sends no report.
func (n *node) stopWork() {
	d := &resource.Declaration{Generation: n.state.Newest}
	if last := n.state.Declaration; last != nil {
		d.Workloads = last.Workloads
	}
	r, err := n.Applier.Apply(d, TriggerCutOff)
	if err != nil {
		n.Log(err.Error())
	}
	failed := isFailedOrUnknown(r.Outcome)
	n.stop.stopped = err == nil && !failed
	if failed {
		// Retry soon, because a replacement on another node may not start before these workloads stop.
		n.reconcileAt = min(n.reconcileAt, n.Clock.Moment().Up+workloadRetry)
	}
}

// stopAll stops the workloads that the control plane declared on this machine and has
// since moved to other nodes. They stay in the ledger of owned resources in case the
// machine enrolls again. Ledger errors do not prevent anything from stopping.
func (a *applier) stopAll() (err error) {
	handled := map[resource.Ref]bool{agentService: true}
	for _, o := range sortForRemoval(a.ledger.All()) {
		if !o.Ref.Kind().IsWorkload() || o.Local || o.Ref == agentService {
			continue
		}
		mayBeActive := isActive(o.Applied) || o.Ref.Kind() == resource.KindVM
		if !mayBeActive || !startedByAgent(o) {
			continue
		}
		line, stepErr := a.step(stageRemove, o.Ref, func() (resource.Line, error) { return a.stopWorkload(o), nil })
		err = errors.Join(err, stepErr)
		line.Ref = o.Ref
		handled[o.Ref] = true
		a.report.Lines = append(a.report.Lines, line)
		if !o.Halted {
			o.Halted = true // so that a later apply does not mistake the stop for drift
			err = errors.Join(err, a.record(o))
		}
	}
	a.reportStillActive(handled)
	return err
}

// reportStillActive adds a failure to the report for each placement's workload that is still running or
// enabled. It skips the resources that stopAll has already handled, which leaves those that the agent is
// not allowed to stop. A failure keeps the expunged machine from confirming that its workloads have
// stopped, so that no replacement runs at the same time.
func (a *applier) reportStillActive(handled map[resource.Ref]bool) {
	var refs []resource.Ref
	for _, w := range a.Declaration.Workloads {
		refs = append(refs, w.Resources...)
	}
	for _, o := range a.ledger.All() {
		// The declaration no longer lists the workloads of a paused or removed placement, but an
		// exclusive one may not have stopped yet.
		if o.Exclusive && !o.Stopped {
			refs = append(refs, o.Ref)
		}
	}
	for _, ref := range refs {
		if handled[ref] {
			continue
		}
		var line resource.Line
		switch current, err := a.machine.Read(ref); {
		case err != nil:
			line = unknownLine("cannot confirm that this expunged machine's work has stopped: %v", err)
		case isActive(current):
			line = failedLine("cannot confirm that this expunged machine's work has stopped: " +
				"this resource is running or enabled, and the agent did not start it; " +
				"stop and disable it, or power off the machine and fence its node")
		case current[resource.FieldLeftover] != "":
			line = failedLine("cannot confirm that this expunged machine's work has stopped: %s", current[resource.FieldLeftover])
		default:
			continue
		}
		line.Ref = ref
		handled[ref] = true
		a.report.Lines = append(a.report.Lines, line)
	}
}

// startedByAgent reports whether a workload runs only because the agent started it, or has been
// taken over by an exclusive placement.
func startedByAgent(o resource.Owned) bool {
	if o.Origin != resource.OriginAdopted {
		return o.Origin == resource.OriginCreated
	}
	takenOver := o.Exclusive && !o.Conflict
	wasInactiveService := o.Ref.Kind() == resource.KindService && !isActive(o.Found)
	return takenOver || wasInactiveService
}

// stopWorkload stops a workload of an expunged machine, and checks that it has stopped. It does so even
// if the workload does not appear to be running, because it may be waiting to restart.
func (a *applier) stopWorkload(o resource.Owned) resource.Line {
	const reason = "this machine was expunged from its fleet"
	ref, stop := o.Ref, a.machine.Stop
	// Two cases need Pause. Stop refuses an adopted container, which lacks the agent's label, and it
	// does not keep a socket or timer from starting an exclusive service again.
	isAdoptedContainer := o.Origin == resource.OriginAdopted && ref.Kind() == resource.KindContainer
	isExclusiveService := o.Exclusive && ref.Kind() == resource.KindService
	if isAdoptedContainer || isExclusiveService {
		stop = a.machine.Pause
	}
	before, err := a.machine.Read(ref)
	stopErr := stop(ref)
	// An unreadable state is not a failure if the agent need not confirm this workload's stop.
	if excuse := whyNotAwaited(o); err != nil && excuse != "" {
		return resource.Line{Outcome: resource.OutcomeKept, Reason: excuse + ", and its state is unknown: " + err.Error()}
	}
	if stopErr != nil {
		return failedLine("%s, but stopping this resource failed and will be retried: %v", reason, stopErr)
	}
	switch current, err := a.machine.Read(ref); {
	case err != nil:
		return unknownLine("cannot read its state after stopping it: %v", err)
	case isActive(current):
		return failedLine("%s, but this resource is still running or enabled after being stopped; will retry", reason)
	case current[resource.FieldLeftover] != "" && o.Exclusive:
		return failedLine("%s, but %s", reason, current[resource.FieldLeftover])
	case isActive(before):
		return resource.Line{Outcome: resource.OutcomeChanged, Action: resource.LineStopped, Reason: reason}
	}
	return resource.Line{Outcome: resource.OutcomeKept, Reason: "remains stopped: " + reason}
}

// isActive reports whether s is running or enabled at boot.
func isActive(s resource.State) bool {
	return isRunning(s) || s[resource.FieldEnabled] == resource.Yes
}

func isRunning(s resource.State) bool { return s[resource.FieldRunning] == resource.Yes }
