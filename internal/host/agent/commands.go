package agent

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// handleDeclaration accepts a declaration and schedules its apply.
func (n *node) declared(d resource.Declaration) {
	h, err := n.held.Accept(d, n.l.Moment())
	if err == nil && h.Same(n.held) {
		return // duplicate delivery
	}
	same := err == nil && h.Digest == n.held.Digest
	if err == nil {
		err = n.hold(h)
	}
	if err != nil {
		n.refuse(d.Generation, err)
		return
	}
	if same { // the previous agent version had already understood all of it
		return
	}
	n.trigger, n.accepted, n.askAt, n.refused = triggerDeclaration, true, 0, ""
}

// reportRejection reports a declaration that will not be applied. Repeats of the same
// reason are suppressed.
func (n *node) refuse(generation int64, why error) {
	if n.refused == why.Error() {
		return
	}
	n.refused = why.Error()
	n.l.Say(n.refused)
	r := n.undone(resource.Report{Generation: generation, Trigger: triggerDeclaration, TakenBack: n.held.unconfirmed()}, n.refused)
	n.report = &r
}

// failedReport marks r as failed and adds a line with the reason, so that local
// problems such as a full disk are visible on the control plane.
func (n *node) undone(r resource.Report, why string) resource.Report {
	r.Finished, r.Version, r.Outcome = n.l.Moment().Wall, api.Build, resource.OutcomeFailed
	if r.Started.IsZero() {
		r.Started = r.Finished
	}
	r.Lines = append(r.Lines, resource.Line{Ref: resource.DeclarationRef, Outcome: resource.OutcomeFailed, Reason: why})
	return r
}

// handleCommand carries out a command from the control plane. Unknown commands come
// from a newer control plane and are only logged.
func (n *node) order(kind api.CommandKind) {
	switch kind {
	case api.CommandReportNow:
		n.trigger = resource.TriggerAsked
	case api.CommandRekey:
		n.rekey = true
	case api.CommandRetire:
		if err := n.hold(n.held.Retired()); err != nil {
			n.refuse(n.held.Newest, fmt.Errorf("cannot start retiring this machine: %w", err))
			return
		}
		n.trigger = resource.TriggerRetire
	case api.CommandReboot:
		if n.rebooting { // the command is resent until the machine has rebooted
			return
		}
		if err := n.l.Reboot(); err != nil {
			n.l.Say("cannot reboot as requested: " + err.Error())
			return
		}
		n.l.Say("rebooting at an operator's request")
		n.rebooting = true
	default:
		n.l.Say(fmt.Sprintf("ignoring command %q from the control plane: this version does not support it", kind))
		return
	}
	n.askAt = min(n.askAt, n.l.Moment().Up+orderPause)
}
