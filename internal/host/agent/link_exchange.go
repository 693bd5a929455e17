package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// This file is the part of Run that talks to the control plane.

// poll sends pending reports and handles the response. An error from poll ends Run.
func (n *node) poll() error {
	began := n.link.Moment().Up
	a, err := n.exchange()
	if errors.Is(err, ErrLost) {
		n.markLedgerLost()
		return nil
	}
	if err != nil {
		return n.handleFailure(err, n.link.Moment().Up-began)
	}
	if n.failures > 0 {
		n.link.Log("reconnected to the control plane")
	}
	if n.disconnected {
		n.trigger = triggerReconnect
	}
	n.failures, n.disconnected = 0, false
	n.pollAt = n.link.Moment().Up + ScheduleHeartbeat(a.NextSeconds, nil, 0, n.link.Rand()).After
	if n.loadError != "" {
		n.pollAt = n.link.Moment().Up + maxBackoff
		return nil
	}
	for _, u := range a.Shared {
		n.receiveShared(u)
	}
	if a.Probe {
		n.probeWanted, n.pollAt = true, n.link.Moment().Up
	}
	if d := a.Declaration; d != nil {
		n.handleDeclaration(*d)
	}
	n.giveUp = a.GiveUp
	for _, o := range a.Commands {
		n.handleCommand(o)
	}
	if n.trigger != resource.TriggerRequested { // its report must first end the command, or that would be sent again
		n.retryRevert()
	}
	return nil
}

func (n *node) exchange() (a api.LinkResponse, err error) {
	if err := n.link.Certify(n.recertify, n.rekey); err != nil {
		return a, err
	}
	n.recertify, n.rekey = false, false
	n.dropForeignState()
	if n.ledgerLost {
		if n.unrecovered, err = n.link.Recover(); err != nil {
			return a, err
		}
		n.ledgerLost, n.trigger = false, triggerStart
		n.reconcile() // do not wait for the next long poll to return
		n.loadShared()
	}
	n.startExclusive()
	// Send health first: the control plane must learn that the earlier health results
	// are stale before it learns that the apply succeeded.
	if err := n.ignoreRejection(n.link.Health()); err != nil {
		return a, err
	}
	reported := n.report != nil
	if reported {
		n.report.AgentRollback, _ = n.rollback()
		if err := n.ignoreRejection(n.link.Report(*n.report)); err != nil {
			return a, err
		}
		n.report, n.unrecovered = nil, nil
		n.markConnected()
	}
	if n.loadError == "" {
		if err := n.ignoreRejection(n.link.Mirror()); err != nil {
			return a, err
		}
	}
	if n.state.Retiring && n.clean {
		return a, n.finishRetirement()
	}
	if err := n.ignoreRejection(n.link.Describe()); err != nil {
		return a, err
	}
	if n.wasUpdated() { // everything is reported, and the long poll could take a minute
		return a, ErrUpdated
	}
	if n.state.nextRetry() >= 0 && reported { // do not wait for a long poll to return
		return a, nil
	}
	p := api.LinkPoll{CurrentGeneration: n.state.currentGeneration(), Shared: n.sharedCopies()}
	if err := n.answerProbe(&p); err != nil {
		return a, err
	}
	if a, err = n.link.Next(p); err != nil {
		return a, err
	}
	n.markConnected()
	return a, nil
}

// answerProbe probes the placements if the control plane asked for it, and says so in p once that has
// accepted the results.
func (n *node) answerProbe(p *api.LinkPoll) error {
	if !n.probeWanted {
		return nil
	}
	n.probeWanted = false
	n.link.Probe()
	if err := n.link.Health(); err != nil {
		return n.ignoreRejection(err)
	}
	p.Probed = true
	return nil
}

// dropForeignState discards state that was sent to another node. This happens when the
// machine has been given a different node's credential.
func (n *node) dropForeignState() {
	h, nodeID := n.state, n.link.Node()
	if h.Node == nodeID || nodeID == "" || n.loadError != "" {
		return
	}
	if h.Node != "" {
		n.link.Log(fmt.Sprintf("the saved declaration belongs to node %s, but this machine is now node %s; discarding it and requesting a new one", h.Node, nodeID))
		h, n.report = PersistedState{}, nil
	}
	h.Node = nodeID
	n.saveBestEffort(h)
}

// ignoreRejection logs and drops errors in which the control plane rejects the content
// of a report, so that the agent still receives declarations. It returns all other
// errors.
func (n *node) ignoreRejection(err error) error {
	if !isRejection(err) {
		return err
	}
	n.link.Log("the control plane rejected a report from this machine: " + err.Error())
	return nil
}

// isRejection reports whether the control plane has rejected the content of a request.
func isRejection(err error) bool {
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

// markConnected records that the control plane was reached. It confirms a declaration
// that would otherwise be reverted, and clears an expunged status (CutOff) that no
// longer applies.
func (n *node) markConnected() {
	n.markCredentialAccepted()
	if n.state.CutOff != "" {
		n.trigger, n.stop = triggerReconnect, stopProgress{}
	}
	if !n.proven {
		n.proven = true
		if err := n.link.MarkProven(); err != nil {
			n.link.Log("cannot save this version as the rollback target: " + err.Error())
		}
	}
	n.saveBestEffort(n.state.Confirmed())
}

// handleFailure schedules a retry after a request that failed in took. It returns only
// the errors that end Run.
func (n *node) handleFailure(err error, took time.Duration) error {
	if errors.Is(err, ErrRetired) || errors.Is(err, ErrReplaced) || errors.Is(err, ErrUpdated) {
		return err
	}
	var problem *api.Problem
	refused := errors.As(err, &problem) && isCredentialRejected(problem)
	cutOff := n.isTombstone(err)
	if refused && n.state.Retiring && n.clean { // the final report of the retirement can no longer be delivered
		return n.finishRetirement()
	}
	p := ScheduleHeartbeat(0, err, n.failures, n.link.Rand())
	busy := problem != nil && problem.Type == api.TypeBusy
	if !busy && (problem == nil || problem.Code != api.CodeTooMany) { // a limit shows that the control plane is reachable
		// One timeout may mean overload, which an apply and its report from every node would add to.
		n.disconnected = n.failures > 0 || !isTimeout(err)
		n.failures++
	}
	if busy && n.state.PendingConfirm != nil { // the declaration has not cut the node off
		n.saveBestEffort(n.state.Confirmed())
	}
	refused = refused && !cutOff // a new certificate would not help
	if refused && !n.recertify {
		p.After = commandDelay // perhaps only the certificate was rejected
	}
	if t := n.state.PendingConfirm; t != nil {
		p.After = t.retryDelay(n.link.Moment(), p.After, took)
	}
	n.tried, n.recertify = true, refused
	n.pollAt = n.link.Moment().Up + p.After
	if cutOff {
		n.cutOff(err)
	} else if p.Message != "" {
		n.link.Log(p.Message)
	}
	return nil
}
