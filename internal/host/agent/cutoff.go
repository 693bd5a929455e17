package agent

import (
	"cmp"
	"errors"

	"muster.internal/api/resource"
)

// TriggerCutOff is that of an apply which makes and removes nothing, whatever is
// declared: it stops what runs for the control plane.
const TriggerCutOff = "cut_off"

// cutOff takes a verified tombstone in. It is held before anything is stopped, so
// that a host which is killed goes on with that, and starts nothing again.
func (n *node) cutOff(why error) {
	known := n.held.CutOff != ""
	n.held.CutOff, n.held.Trial = cmp.Or(n.held.CutOff, why.Error()), nil
	if !known || n.unsaved {
		err := n.l.Hold(n.held)
		if n.unsaved = err != nil; n.unsaved {
			n.l.Say("that this machine was cut off cannot be kept here; it is tried again: " + err.Error())
		}
	}
	if known {
		return
	}
	n.l.Say("this machine was cut off for good: what it ran for the fleet is stopped, its data stays, and nothing is applied any more: " + n.held.CutOff)
	n.trigger = TriggerCutOff
}

// stopWork is the reconcile of a machine that was cut off. Nobody takes its report.
func (n *node) stopWork() {
	if _, err := n.l.Apply(&resource.Declaration{Generation: n.held.Newest}, TriggerCutOff); err != nil {
		n.l.Say(err.Error())
	}
}

// stopAll stops what the host started for its control plane, which has others do
// that work by now. All stays on record, for the node that the machine may become.
// A ledger that cannot be written keeps nothing running.
func (a *applying) stopAll() (err error) {
	all := a.ledger.All()
	for _, kind := range []resource.Kind{resource.KindContainer, resource.KindService} { // their runtime may be a service
		for _, o := range all {
			if o.Ref.Kind() != kind || o.Origin != resource.OriginCreated || o.Local || o.Ref == self || !active(o.Applied) {
				continue
			}
			line := a.stop(o.Ref)
			line.Ref = o.Ref
			a.report.Lines = append(a.report.Lines, line)
			if !o.Halted { // so that it is not taken for somebody else's change
				o.Halted = true
				err = errors.Join(err, a.write(o))
			}
		}
	}
	return err
}

// stop goes by no reading: what waits to be restarted does not read as running.
func (a *applying) stop(ref resource.Ref) resource.Line {
	const why = "this machine was expunged from its fleet"
	was, _ := a.m.Read(ref) // for the report alone
	if err := a.m.Stop(ref); err != nil {
		return failed("%s, and this cannot be stopped; it is tried again: %v", why, err)
	}
	switch is, err := a.m.Read(ref); {
	case err != nil:
		return unknown("it was stopped and cannot be read back: %v", err)
	case active(is):
		return failed("%s, and this runs or is enabled although it was stopped; it is tried again", why)
	case active(was):
		return resource.Line{Outcome: resource.OutcomeChanged, Did: "stopped", Reason: why}
	}
	return resource.Line{Outcome: resource.OutcomeKept, Reason: "it stays stopped: " + why}
}

// active tells whether something runs, or starts with the machine.
func active(s resource.State) bool {
	return s[resource.FieldRunning] == resource.Yes || s[resource.FieldEnabled] == resource.Yes
}
