package agent

import (
	"cmp"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// handleDeclaration accepts and saves a declaration from the control plane, and schedules its apply.
func (n *node) handleDeclaration(d resource.Declaration) {
	next, err := n.state.Accept(d, n.Clock.Moment())
	if err != nil {
		n.reportRejection(d.Generation, err)
		return
	}
	if next.Equal(n.state) {
		return // duplicate delivery
	}
	sameContent := next.Digest == n.state.Digest
	if err := n.save(next); err != nil {
		n.reportRejection(d.Generation, err)
		return
	}
	if sameContent {
		// After its own upgrade, the agent fetches the declaration again, in case the older agent did not
		// understand all of it. The content has turned out to be the same, so there is nothing to apply.
		return
	}
	n.lastRejection = ""
	n.scheduleFirstApply()
}

// scheduleFirstApply makes the main loop apply a changed declaration, and then report on it at once.
func (n *node) scheduleFirstApply() {
	n.trigger = triggerDeclaration
	n.awaitsFirstApply = true
	n.pollAt = 0
}

// reportRejection reports a declaration that will not be applied. Repeats of the same
// reason are suppressed.
func (n *node) reportRejection(generation int64, reason error) {
	if n.lastRejection == reason.Error() {
		return
	}
	n.lastRejection = reason.Error()
	n.Log(n.lastRejection)
	r := n.failedReport(resource.Report{Generation: generation, Trigger: triggerDeclaration}, n.lastRejection)
	n.state.annotate(&r) // adds the reverted changes and the withheld access
	n.report = &r
}

// failedReport marks the apply report r as failed and adds a line with the reason, so
// that local problems such as a full disk are visible on the control plane.
func (n *node) failedReport(r resource.Report, reason string) resource.Report {
	r.Finished = n.Clock.Moment().Wall
	r.Version = api.Build
	r.Outcome = resource.OutcomeFailed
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
		n.saveBestEffort(n.state.retryingAll()) // a request for a report also retries the reverted changes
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
	case api.CommandReboot:
		if n.rebooting { // the command is resent until the machine has rebooted
			return
		}
		if err := n.System.Reboot(); err != nil {
			n.Log("cannot reboot as requested: " + err.Error())
			n.rebootError = "its reboot command failed: " + err.Error()
			break // report that at once; the command arrives again when that poll ends
		}
		n.Log("rebooting at an operator's request")
		n.rebooting = true
	default:
		n.Log(fmt.Sprintf("ignoring command %q from the control plane: this version does not support it", kind))
		return
	}
	n.pollAt = min(n.pollAt, n.Clock.Moment().Up+commandDelay)
}
