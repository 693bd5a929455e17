package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// This file is the part of Run that talks to the control plane.

// poll sends pending reports, long-polls the control plane, handles the response and schedules the
// next poll. It returns only the errors that end Run.
func (n *node) poll() error {
	began := n.Clock.Moment().Up // times here are measured as uptime
	response, err := n.exchange()
	if errors.Is(err, ErrLost) {
		n.markLedgerLost()
		return nil
	}
	if errors.Is(err, ErrInterrupted) {
		n.pollAt = n.Clock.Moment().Up + withJitter(minHeartbeat, n.Clock.Rand())
		return nil
	}
	if err != nil {
		return n.handleFailure(err, n.Clock.Moment().Up-began)
	}
	if len(response.Missing) > 0 {
		return nil // upload what the control plane lacks, and poll again at once
	}
	if n.failures > 0 {
		n.Log("reconnected to the control plane")
	}
	if n.reconcileOnConnect {
		n.trigger = triggerReconnect
	}
	n.failures = 0
	n.reconcileOnConnect = false
	n.pollAt = n.Clock.Moment().Up + ScheduleHeartbeat(response.NextSeconds, nil, 0, n.Clock.Rand()).After
	if n.loadError != "" { // the saved state is unreadable, so ignore the response and poll rarely
		n.pollAt = n.Clock.Moment().Up + maxBackoff
		return nil
	}

	if response.Pause != nil {
		n.receivePause(*response.Pause)
	}
	// Save the updates to the DNS zone and the overlay's peer list.
	for _, u := range response.Shared {
		n.receiveShared(u)
	}
	if response.Probe {
		n.probeWanted = true
		n.pollAt = n.Clock.Moment().Up
	}
	if d := response.Declaration; d != nil {
		n.handleDeclaration(*d)
	}
	n.giveUp, n.rebootError = response.GiveUp, ""
	for _, command := range response.Commands {
		n.handleCommand(command)
	}
	// The control plane repeats an operator's request for an apply until it gets that apply's report.
	// It recognizes the report by its trigger. Retrying a reverted change would overwrite n.trigger, so
	// the retry waits until the requested apply is done.
	if n.trigger != resource.TriggerRequested {
		n.retryRevert()
	}
	return nil
}

// exchange performs the requests of one poll. It renews the certificate, recovers the ledger (the list
// of resources that the agent manages) if that is lost, uploads whatever the control plane lacks, and
// finally long-polls for news. If exchange skips the long poll, it returns an empty response.
func (n *node) exchange() (response api.LinkResponse, err error) {
	if err := n.Credentials.Certify(n.recertify, n.rekey); err != nil {
		return response, err
	}
	n.recertify, n.rekey = false, false
	n.dropForeignState()
	if n.ledgerLost {
		if n.unrecovered, err = n.ControlPlane.Recover(); err != nil {
			return response, err
		}
		n.ledgerLost = false
		n.trigger = triggerStart
		n.reconcile() // do not wait for the next long poll to return
		n.loadShared()
	}
	// Start the placements that may run only once the control plane has accepted the node's credential.
	n.startExclusive()

	// Send health first: the control plane must learn that the earlier health results
	// are stale before it learns that the apply succeeded.
	if err := n.ignoreRejection(n.ControlPlane.Health()); err != nil {
		return response, err
	}
	reported := n.report != nil
	if reported {
		if err := n.sendReport(); err != nil {
			return response, err
		}
	}
	if n.loadError == "" {
		// Upload the control plane's copy of the ledger.
		if err := n.ignoreRejection(n.ControlPlane.Mirror()); err != nil {
			return response, err
		}
	}
	if n.state.Retiring && n.clean {
		return response, n.finishRetirement()
	}
	// Upload the profile of the machine's operating system.
	if err := n.ignoreRejection(n.ControlPlane.Describe()); err != nil {
		return response, err
	}

	// Everything is reported now. The long poll can take a minute, so it must not delay the start of
	// a new agent version or the retry of a reverted change.
	if n.wasUpdated() {
		return response, ErrUpdated
	}
	if n.state.nextRetry() >= 0 && reported {
		return response, nil
	}
	p := api.LinkPoll{CurrentGeneration: n.state.currentGeneration(), Shared: n.sharedCopies(), Pause: n.pauseForPoll()}
	p.RebootError = n.rebootError
	if err := n.answerProbe(&p); err != nil {
		return response, err
	}
	if response, err = n.ControlPlane.Next(p); err != nil {
		return response, err
	}
	if len(response.Missing) > 0 {
		n.probeWanted = p.Probed // the control plane has ignored the answer
	} else if n.report != nil { // the report was skipped, and the control plane has it
		n.report, n.unrecovered = nil, nil
	}
	n.markConnected()
	return response, nil
}

// sendReport delivers the pending report. If the control plane probably has it already, the report stays
// pending until a poll has confirmed that, so that the changes which it lists cannot be lost.
func (n *node) sendReport() error {
	r := n.report
	r.AgentRollback, _ = n.System.Rollback() // says whether an update of the agent was rolled back
	// A report that completes a command is news even if it is unchanged, and that of a failure is sent with
	// the latest log lines. A report cannot wait for the long poll if it must show that the control plane is
	// reachable, to confirm a declaration or retry a reverted change, or if the agent is about to exit for an update.
	completesCommand := r.Trigger == resource.TriggerRequested || r.Trigger == resource.TriggerRetire
	cannotWait := n.state.PendingConfirm != nil || n.state.nextRetry() >= 0 || r.Restarting
	mustSend := completesCommand || r.Outcome == resource.OutcomeFailed || cannotWait
	skipped, err := n.ControlPlane.Report(*r, mustSend)
	if err := n.ignoreRejection(err); err != nil {
		return err
	}
	if !skipped {
		n.report, n.unrecovered = nil, nil
		n.markConnected()
	}
	return nil
}

// answerProbe runs the placements' health checks and uploads the results, if the control plane has asked
// for that. It sets p.Probed only if the control plane has accepted the results.
func (n *node) answerProbe(p *api.LinkPoll) error {
	if !n.probeWanted {
		return nil
	}
	n.probeWanted = false
	n.ControlPlane.Probe()
	if err := n.ControlPlane.Health(); err != nil {
		return n.ignoreRejection(err)
	}
	p.Probed = true
	return nil
}

// dropForeignState discards the agent's saved declaration and state if they belong to another node
// than its credential does. That happens when the machine has been given a different node's credential.
func (n *node) dropForeignState() {
	saved, nodeID := n.state, n.Credentials.Node()
	if saved.Node == nodeID || nodeID == "" || n.loadError != "" {
		return
	}
	if saved.Node != "" {
		n.Log(fmt.Sprintf("the saved declaration belongs to node %s, but this machine is now node %s; "+
			"discarding it and requesting a new one", saved.Node, nodeID))
		saved, n.report = PersistedState{}, nil
	}
	saved.Node = nodeID
	n.saveBestEffort(saved)
}

// ignoreRejection logs and drops errors in which the control plane rejects the content
// of a report, so that the agent still receives declarations. It returns all other
// errors.
func (n *node) ignoreRejection(err error) error {
	if !IsRejection(err) {
		return err
	}
	n.Log("the control plane rejected a report from this machine: " + err.Error())
	return nil
}

// IsRejection reports whether the control plane has rejected the content of a request.
func IsRejection(err error) bool {
	var p *api.Problem
	if !errors.As(err, &p) || isCredentialRejected(p) {
		return false
	}
	switch p.Code {
	case api.CodeInvalid, api.CodeNotFound, api.CodeNotAllowed, api.CodeConflict, api.CodeTooLarge:
		return true
	}
	return false
}

func isTimeout(err error) bool {
	var timeout interface{ Timeout() bool }
	return errors.As(err, &timeout) && timeout.Timeout()
}

// markConnected records that the control plane has accepted a request. That confirms an applied
// declaration that would otherwise be reverted, and makes this version of the agent the one to return
// to if an update fails. If the machine was expunged earlier, it also shows that it is a node again.
func (n *node) markConnected() {
	n.markCredentialAccepted()
	if n.state.CutOff != "" {
		n.trigger = triggerReconnect
		n.stop = stopProgress{}
	}
	if !n.markedProven {
		n.markedProven = true
		if err := n.System.MarkProven(); err != nil {
			n.Log("cannot save this version as the rollback target: " + err.Error())
		}
	}
	n.saveBestEffort(n.state.Confirmed())
}

// handleFailure schedules the next poll after one that failed with err. elapsed is how long the failed
// poll took. It returns only the errors that end Run.
func (n *node) handleFailure(err error, elapsed time.Duration) error {
	if errors.Is(err, ErrRetired) || errors.Is(err, ErrReplaced) || errors.Is(err, ErrUpdated) {
		return err
	}
	var problem *api.Problem
	refused := errors.As(err, &problem) && isCredentialRejected(problem)
	expunged := n.isTombstone(err)
	if refused && n.state.Retiring && n.clean {
		// The final report of the retirement can no longer be delivered, so do not wait for that.
		return n.finishRetirement()
	}
	retry := ScheduleHeartbeat(0, err, n.failures, n.Clock.Rand())

	// A control plane that is busy or limits the node's rate is reachable, so that is no failure.
	busy := problem != nil && problem.Type == api.TypeBusy
	rateLimited := problem != nil && problem.Code == api.CodeTooMany
	if !busy && !rateLimited {
		// Apply the declaration again after reconnecting, except after a single timeout. That may mean that
		// the control plane is overloaded, and if every node then applied and reported, the load would grow.
		n.reconcileOnConnect = n.failures > 0 || !isTimeout(err)
		n.failures++
	}
	if busy && n.state.PendingConfirm != nil {
		// The answer proves that the unconfirmed declaration has not broken the connection.
		n.saveBestEffort(n.state.Confirmed())
	}

	// Perhaps only the certificate was rejected, so the next poll requests a new one. After the first
	// refusal, it does so almost at once. A new certificate cannot help an expunged machine.
	recertify := refused && !expunged
	if recertify && !n.recertify {
		retry.After = commandDelay
	}
	// If the last change is reverted unless the control plane answers by a deadline, fit the retry to it.
	if pending := n.state.PendingConfirm; pending != nil {
		retry.After = pending.retryDelay(n.Clock.Moment(), retry.After, elapsed)
	}
	n.triedToConfirm = true
	n.recertify = recertify
	n.pollAt = n.Clock.Moment().Up + retry.After
	if expunged {
		n.cutOff(err) // record the expunge, and stop the node's workloads
	} else if retry.Message != "" {
		n.Log(retry.Message)
	}
	return nil
}
