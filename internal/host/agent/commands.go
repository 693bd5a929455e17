package agent

import (
	"cmp"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// handleDeclaration accepts a declaration and schedules its apply.
func (n *node) handleDeclaration(d resource.Declaration) {
	h, err := n.state.Accept(d, n.link.Moment())
	if err == nil && h.Equal(n.state) {
		return // duplicate delivery
	}
	same := err == nil && h.Digest == n.state.Digest
	if err == nil {
		err = n.save(h)
	}
	if err != nil {
		n.reportRejection(d.Generation, err)
		return
	}
	if same { // same content, and the previous agent version had already understood all of it
		return
	}
	n.trigger, n.accepted, n.pollAt, n.lastRejection = triggerDeclaration, true, 0, ""
}

// reportRejection reports a declaration that will not be applied. Repeats of the same
// reason are suppressed.
func (n *node) reportRejection(generation int64, reason error) {
	if n.lastRejection == reason.Error() {
		return
	}
	n.lastRejection = reason.Error()
	n.link.Log(n.lastRejection)
	r := n.failedReport(resource.Report{Generation: generation, Trigger: triggerDeclaration}, n.lastRejection)
	n.state.annotate(&r)
	n.report = &r
}

// failedReport marks the apply report r as failed and adds a line with the reason, so
// that local problems such as a full disk are visible on the control plane.
func (n *node) failedReport(r resource.Report, reason string) resource.Report {
	r.Finished, r.Version, r.Outcome = n.link.Moment().Wall, api.Build, resource.OutcomeFailed
	if r.Started.IsZero() {
		r.Started = r.Finished
	}
	r.Lines = append(r.Lines, resource.Line{Ref: resource.DeclarationRef, Outcome: resource.OutcomeFailed, Reason: reason})
	return r
}

// handleCommand carries out a command from the control plane. Unknown commands come
// from a newer control plane and are only logged.
func (n *node) handleCommand(kind api.CommandKind) {
	switch kind {
	case api.CommandReportNow:
		n.trigger = resource.TriggerRequested
		n.saveBestEffort(n.state.retryingAll())
	case api.CommandGiveUp:
		n.trigger = cmp.Or(n.trigger, triggerGiveUp)
	case api.CommandRekey:
		n.rekey = true
	case api.CommandRetire:
		if err := n.save(n.state.Retired()); err != nil {
			n.reportRejection(n.state.Newest, fmt.Errorf("cannot start retiring this machine: %w", err))
			return
		}
		n.trigger = resource.TriggerRetire
	case api.CommandReboot, api.CommandRebootDrained:
		if n.rebooting { // the command is resent until the machine has rebooted
			return
		}
		if kind == api.CommandRebootDrained && n.link.IsPackageManagerRunning() { // it would leave packages half installed
			n.link.Log("the reboot waits for the package manager to finish")
			return
		}
		if err := n.link.Reboot(); err != nil {
			n.link.Log("cannot reboot as requested: " + err.Error())
			return
		}
		n.link.Log("rebooting at an operator's request")
		n.rebooting = true
	default:
		n.link.Log(fmt.Sprintf("ignoring command %q from the control plane: this version does not support it", kind))
		return
	}
	n.pollAt = min(n.pollAt, n.link.Moment().Up+commandDelay)
}
