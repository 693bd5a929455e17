package agent

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/backoff"
)

// TriggerCutOff marks the apply that follows an expunge of this machine. That apply
// only stops the workloads that the control plane declared. It creates and removes
// nothing.
const TriggerCutOff = "cut_off"

// The delay between attempts to confirm the stop doubles within these bounds.
const (
	minConfirmDelay = 2 * time.Second
	maxConfirmDelay = time.Minute
)

// stopProgress tracks the confirmation that an expunged machine's workloads have stopped.
// It is not saved: after a restart, the agent verifies and confirms everything again.
type stopProgress struct {
	verified     bool // a tombstone for the current credential was verified
	stopped      bool // every workload was read back as stopped
	acknowledged bool
	confirmAt    time.Duration
	delay        time.Duration
}

func (s *stopProgress) needsConfirmation() bool { return s.verified && s.stopped && !s.acknowledged }

// isTombstone reports whether err is the control plane's signed notice that this machine
// was expunged.
func (n *node) isTombstone(err error) bool {
	var p *api.Problem
	return errors.As(err, &p) && isCredentialRejected(p) && p.Type == api.TypeExpunged && n.link.Expunged(p.Tombstone)
}

// askIfExpunged keeps an expunged machine from starting its workloads. Without an answer
// they start, because a fleet must be able to boot while its control plane is down. Only
// exclusive placements wait.
func (n *node) askIfExpunged() {
	if n.state.Declaration == nil || n.state.CutOff != "" {
		return
	}
	err := n.link.CheckCredential()
	n.credentialAccepted = err == nil
	if n.isTombstone(err) {
		n.cutOff(err)
	}
}

// confirmStop tells the control plane that the workloads have stopped, and powers off the
// machine if the fleet owns it.
func (n *node) confirmStop() {
	receipt, err := n.link.ConfirmStopped()
	if err == nil && receipt.PowerOff {
		n.link.Log("powering off, because this machine belongs to the fleet that expunged it")
		err = n.link.PowerOff()
	}
	if n.stop.acknowledged = err == nil; err == nil {
		return
	}
	if n.stop.delay == 0 {
		n.link.Log("the workloads have stopped, but completing the expunge failed and will be retried: " + err.Error())
	}
	n.stop.delay = backoff.Next(n.stop.delay, minConfirmDelay, maxConfirmDelay)
	n.stop.confirmAt = n.link.Moment().Up + n.stop.delay
}

// cutOff handles a verified tombstone, the control plane's signed notice that this
// machine was expunged. It saves the fact before stopping anything, so that an agent
// that is killed midway resumes stopping and restarts nothing.
func (n *node) cutOff(reason error) {
	known := n.state.CutOff != ""
	n.stop.verified = true
	n.state.CutOff, n.state.PendingConfirm = cmp.Or(n.state.CutOff, reason.Error()), nil
	if !known || n.unsaved {
		err := n.link.Save(n.state)
		if n.unsaved = err != nil; n.unsaved {
			n.link.Log("cannot record that this machine was expunged, will retry: " + err.Error())
		}
	}
	if known {
		return
	}
	n.link.Log("this machine was permanently cut off from the fleet; stopping its workloads, keeping its data and applying no further declarations: " + n.state.CutOff)
	n.trigger = TriggerCutOff
}

// stopWork runs in place of reconcile on a machine that was expunged from the fleet.
// Its report is not sent.
func (n *node) stopWork() {
	d := &resource.Declaration{Generation: n.state.Newest}
	if last := n.state.Declaration; last != nil {
		d.Workloads = last.Workloads
	}
	r, err := n.link.Apply(d, TriggerCutOff)
	if err != nil {
		n.link.Log(err.Error())
	}
	failed := r.Outcome == resource.OutcomeFailed || r.Outcome == resource.OutcomeUnknown
	if n.stop.stopped = err == nil && !failed; failed { // a replacement may be waiting
		n.reconcileAt = min(n.reconcileAt, n.link.Moment().Up+workloadRetry)
	}
}

// stopAll stops the workloads that the control plane declared on this machine and has
// since moved to other nodes. They stay in the ledger of owned resources in case the
// machine enrolls again. Ledger errors do not prevent anything from stopping.
func (a *applier) stopAll() (err error) {
	all, handled := a.ledger.All(), map[resource.Ref]bool{agentService: true}
	slices.SortStableFunc(all, func(x, y resource.Owned) int { return y.Position - x.Position })          // a workload may depend on earlier ones
	for _, kind := range []resource.Kind{resource.KindVM, resource.KindContainer, resource.KindService} { // services last: a runtime may be one
		for _, o := range all {
			if o.Ref.Kind() != kind || !startedByAgent(o) || o.Local || o.Ref == agentService || !isActive(o.Applied) && kind != resource.KindVM {
				continue
			}
			line := a.stopWorkload(o)
			line.Ref, handled[o.Ref] = o.Ref, true
			a.report.Lines = append(a.report.Lines, line)
			if !o.Halted { // so that the stop is not mistaken for drift
				o.Halted = true
				err = errors.Join(err, a.record(o))
			}
		}
	}
	a.reportStillActive(handled)
	return err
}

// reportStillActive fails the apply, and so withholds the confirmation, while a placement has
// an active workload that the agent may not stop. Its replacement would run beside it.
func (a *applier) reportStillActive(handled map[resource.Ref]bool) {
	var refs []resource.Ref
	for _, w := range a.Declaration.Workloads {
		refs = append(refs, w.Resources...)
	}
	for _, o := range a.ledger.All() {
		if o.Exclusive && !o.Stopped { // its placement may be paused or removed, and waiting for it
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
			line = failedLine("cannot confirm that this expunged machine's work has stopped: this resource is running or enabled, and the agent did not start it; stop and disable it, or power off the machine and fence its node")
		case current[resource.FieldLeftover] != "":
			line = failedLine("cannot confirm that this expunged machine's work has stopped: %s", current[resource.FieldLeftover])
		default:
			continue
		}
		line.Ref, handled[ref] = ref, true
		a.report.Lines = append(a.report.Lines, line)
	}
}

// startedByAgent reports whether a workload runs only because the agent started it, or has been
// taken over by an exclusive placement.
func startedByAgent(o resource.Owned) bool {
	if o.Exclusive && o.Origin == resource.OriginAdopted && !o.Conflict {
		return true
	}
	return o.Origin == resource.OriginCreated || o.Origin == resource.OriginAdopted && o.Ref.Kind() == resource.KindService && !isActive(o.Found)
}

// stopWorkload stops o regardless of its current state, because a workload that is
// waiting to restart does not read as running.
func (a *applier) stopWorkload(o resource.Owned) resource.Line {
	const reason = "this machine was expunged from its fleet"
	ref, stop := o.Ref, a.machine.Stop
	// Stop insists on the agent's label on a container, and lets a socket or timer start a service again.
	if o.Origin == resource.OriginAdopted && ref.Kind() == resource.KindContainer || o.Exclusive && ref.Kind() == resource.KindService {
		stop = a.machine.Pause
	}
	was, err := a.machine.Read(ref)
	stopErr := stop(ref)
	if why := whyNotAwaited(o); err != nil && why != "" {
		return resource.Line{Outcome: resource.OutcomeKept, Reason: why + ", and its state is unknown: " + err.Error()}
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
	case isActive(was):
		return resource.Line{Outcome: resource.OutcomeChanged, Action: "stopped", Reason: reason}
	}
	return resource.Line{Outcome: resource.OutcomeKept, Reason: "remains stopped: " + reason}
}

// isActive reports whether s is running or enabled at boot.
func isActive(s resource.State) bool {
	return s[resource.FieldRunning] == resource.Yes || s[resource.FieldEnabled] == resource.Yes
}
