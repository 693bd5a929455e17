package agent

import (
	"cmp"
	"errors"

	"muster.internal/api/resource"
)

// TriggerCutOff marks an apply that only stops the workloads started for the control
// plane. It creates and removes nothing, whatever is declared.
const TriggerCutOff = "cut_off"

// cutOff handles a verified tombstone. It saves the fact before stopping anything, so
// that an agent that is killed midway resumes stopping and restarts nothing.
func (n *node) cutOff(why error) {
	known := n.held.CutOff != ""
	n.held.CutOff, n.held.Trial = cmp.Or(n.held.CutOff, why.Error()), nil
	if !known || n.unsaved {
		err := n.l.Hold(n.held)
		if n.unsaved = err != nil; n.unsaved {
			n.l.Say("cannot record that this machine was expunged, will retry: " + err.Error())
		}
	}
	if known {
		return
	}
	n.l.Say("this machine was permanently cut off from the fleet; stopping its workloads, keeping its data and applying no further declarations: " + n.held.CutOff)
	n.trigger = TriggerCutOff
}

// stopWork replaces reconcile on an expunged machine. Its report is discarded.
func (n *node) stopWork() {
	if _, err := n.l.Apply(&resource.Declaration{Generation: n.held.Newest}, TriggerCutOff); err != nil {
		n.l.Say(err.Error())
	}
}

// stopAll stops the workloads that the agent started for the control plane, which has
// moved them to other nodes. They stay in the ledger in case the machine enrolls again.
// Ledger errors do not prevent anything from stopping.
func (a *applying) stopAll() (err error) {
	all := a.ledger.All()
	for _, kind := range []resource.Kind{resource.KindContainer, resource.KindService} { // containers first: their runtime may be a service
		for _, o := range all {
			if o.Ref.Kind() != kind || o.Origin != resource.OriginCreated || o.Local || o.Ref == self || !active(o.Applied) {
				continue
			}
			line := a.stop(o.Ref)
			line.Ref = o.Ref
			a.report.Lines = append(a.report.Lines, line)
			if !o.Halted { // so that the stop is not mistaken for drift
				o.Halted = true
				err = errors.Join(err, a.write(o))
			}
		}
	}
	return err
}

// stopWorkload stops ref regardless of its current state, because a workload that is
// waiting to restart does not read as running.
func (a *applying) stop(ref resource.Ref) resource.Line {
	const why = "this machine was expunged from its fleet"
	was, _ := a.m.Read(ref) // only for the report
	if err := a.m.Stop(ref); err != nil {
		return failed("%s, but stopping this resource failed and will be retried: %v", why, err)
	}
	switch is, err := a.m.Read(ref); {
	case err != nil:
		return unknown("cannot read its state after stopping it: %v", err)
	case active(is):
		return failed("%s, but this resource is still running or enabled after being stopped; will retry", why)
	case active(was):
		return resource.Line{Outcome: resource.OutcomeChanged, Did: "stopped", Reason: why}
	}
	return resource.Line{Outcome: resource.OutcomeKept, Reason: "remains stopped: " + why}
}

// isActive reports whether s is running or enabled at boot.
func active(s resource.State) bool {
	return s[resource.FieldRunning] == resource.Yes || s[resource.FieldEnabled] == resource.Yes
}
