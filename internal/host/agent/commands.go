package agent

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// declared takes a declaration in and applies it.
func (n *node) declared(d resource.Declaration) {
	h, err := n.held.Accept(d, n.l.Moment())
	if err == nil && h.Same(n.held) {
		return // doubled on its way
	}
	same := err == nil && h.Digest == n.held.Digest
	if err == nil {
		err = n.hold(h)
	}
	if err != nil {
		n.refuse(d.Generation, err)
		return
	}
	if same { // an older version had understood all of it
		return
	}
	n.trigger, n.accepted, n.askAt, n.refused = triggerDeclaration, true, 0, ""
}

// refuse reports a declaration that is not applied, once.
func (n *node) refuse(generation int64, why error) {
	if n.refused == why.Error() {
		return
	}
	n.refused = why.Error()
	n.l.Say(n.refused)
	r := n.undone(resource.Report{Generation: generation, Trigger: triggerDeclaration, TakenBack: n.held.unconfirmed()}, n.refused)
	n.report = &r
}

// undone is the report of what was not applied to its end, with a line that says
// why: a disk that is full is known elsewhere, too.
func (n *node) undone(r resource.Report, why string) resource.Report {
	r.Finished, r.Version, r.Outcome = n.l.Moment().Wall, api.Build, resource.OutcomeFailed
	if r.Started.IsZero() {
		r.Started = r.Finished
	}
	r.Lines = append(r.Lines, resource.Line{Ref: resource.DeclarationRef, Outcome: resource.OutcomeFailed, Reason: why})
	return r
}

// order does what the host is asked for; what it does not know is a newer control
// plane's.
func (n *node) order(kind api.CommandKind) {
	switch kind {
	case api.CommandReportNow:
		n.trigger = resource.TriggerAsked
	case api.CommandRekey:
		n.rekey = true
	case api.CommandRetire:
		if err := n.hold(n.held.Retired()); err != nil {
			n.refuse(n.held.Newest, fmt.Errorf("this machine cannot begin to retire: %w", err))
			return
		}
		n.trigger = resource.TriggerRetire
	case api.CommandReboot:
		if n.rebooting { // it is told again until the machine is back
			return
		}
		if err := n.l.Reboot(); err != nil {
			n.l.Say("this machine was asked to restart, and cannot: " + err.Error())
			return
		}
		n.l.Say("this machine restarts: its operator asks for it")
		n.rebooting = true
	default:
		n.l.Say(fmt.Sprintf("the control plane asks for %q, which this version does not know", kind))
		return
	}
	n.askAt = min(n.askAt, n.l.Moment().Up+orderPause)
}
