package agent

import (
	"cmp"
	"errors"
	"slices"

	"muster.internal/api/resource"
)

// TriggerCutOff marks the apply that follows an expunge of this machine. That apply
// only stops the workloads that the control plane declared. It creates and removes
// nothing.
const TriggerCutOff = "cut_off"

// cutOff handles a verified tombstone, the control plane's signed notice that this
// machine was expunged. It saves the fact before stopping anything, so that an agent
// that is killed midway resumes stopping and restarts nothing.
func (n *node) cutOff(reason error) {
	known := n.state.CutOff != ""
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
// Its report is discarded.
func (n *node) stopWork() {
	if _, err := n.link.Apply(&resource.Declaration{Generation: n.state.Newest}, TriggerCutOff); err != nil {
		n.link.Log(err.Error())
	}
}

// stopAll stops the workloads that the control plane declared on this machine and has
// since moved to other nodes. They stay in the ledger of owned resources in case the
// machine enrolls again. Ledger errors do not prevent anything from stopping.
func (a *applier) stopAll() (err error) {
	all := a.ledger.All()
	slices.SortStableFunc(all, func(x, y resource.Owned) int { return y.Position - x.Position }) // a workload may depend on earlier ones
	for _, kind := range []resource.Kind{resource.KindContainer, resource.KindService} {         // containers first: their runtime may be a service
		for _, o := range all {
			if o.Ref.Kind() != kind || o.Origin != resource.OriginCreated || o.Local || o.Ref == agentService || !isActive(o.Applied) {
				continue
			}
			line := a.stopWorkload(o.Ref)
			line.Ref = o.Ref
			a.report.Lines = append(a.report.Lines, line)
			if !o.Halted { // so that the stop is not mistaken for drift
				o.Halted = true
				err = errors.Join(err, a.record(o))
			}
		}
	}
	return err
}

// stopWorkload stops ref regardless of its current state, because a workload that is
// waiting to restart does not read as running.
func (a *applier) stopWorkload(ref resource.Ref) resource.Line {
	const reason = "this machine was expunged from its fleet"
	was, _ := a.machine.Read(ref) // only for the report
	if err := a.machine.Stop(ref); err != nil {
		return failedLine("%s, but stopping this resource failed and will be retried: %v", reason, err)
	}
	switch current, err := a.machine.Read(ref); {
	case err != nil:
		return unknownLine("cannot read its state after stopping it: %v", err)
	case isActive(current):
		return failedLine("%s, but this resource is still running or enabled after being stopped; will retry", reason)
	case isActive(was):
		return resource.Line{Outcome: resource.OutcomeChanged, Action: "stopped", Reason: reason}
	}
	return resource.Line{Outcome: resource.OutcomeKept, Reason: "remains stopped: " + reason}
}

// isActive reports whether s is running or enabled at boot.
func isActive(s resource.State) bool {
	return s[resource.FieldRunning] == resource.Yes || s[resource.FieldEnabled] == resource.Yes
}
