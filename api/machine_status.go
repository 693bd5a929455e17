package api

import (
	"fmt"
	"slices"
	"time"
)

// MachineStatus says in one word what is true of a server now. It is for people: a program that
// depends on the state of a record reads that state from the MachineView.
type MachineStatus string

const (
	StatusExpected         MachineStatus = "expected"   // an operator has announced it, and it has not been seen
	StatusDiscovered       MachineStatus = "discovered" // it has asked to boot, and has not registered
	StatusAwaitingApproval MachineStatus = "awaiting_approval"
	StatusSettingUp        MachineStatus = "setting_up" // it is approved, and not yet in service
	StatusFailed           MachineStatus = "failed"     // it cannot join the fleet without a person
	StatusInService        MachineStatus = "in_service"
	StatusCordoned         MachineStatus = "cordoned"
	StatusDraining         MachineStatus = "draining"
	StatusDrained          MachineStatus = "drained"
	StatusDisconnected     MachineStatus = "disconnected" // a node that is off or out of contact, whatever its policy
	StatusDisabled         MachineStatus = "disabled"
	StatusRemoved          MachineStatus = "removed"
)

// MachineStatuses lists every status, in the order of a machine's life.
var MachineStatuses = []MachineStatus{
	StatusExpected, StatusDiscovered, StatusAwaitingApproval, StatusSettingUp, StatusFailed, StatusInService,
	StatusCordoned, StatusDraining, StatusDrained, StatusDisconnected, StatusDisabled, StatusRemoved,
}

// mistakenStatuses has the words that are not a status, with the status and the selector that may be meant.
var mistakenStatuses = map[MachineStatus]struct {
	status   MachineStatus
	selector string
}{
	"enrolling":       {StatusDiscovered, "boot=enrolling"},
	"enrolled":        {StatusDiscovered, "boot=enrolled"},
	"pending":         {StatusAwaitingApproval, "registration=pending"},
	"awaiting_setup":  {StatusAwaitingApproval, "registration=awaiting_setup"},
	"approved":        {StatusInService, "registration=approved"},
	"initializing":    {StatusSettingUp, "state=initializing"},
	"no_provision":    {StatusCordoned, "policy=no_provision"},
	"quiesce":         {StatusDraining, "policy=quiesce"},
	"quiesced":        {StatusDrained, "state=quiesced"},
	"graceful_remove": {StatusDraining, "policy=graceful_remove"},
	"decommissioned":  {StatusRemoved, "state=decommissioned"},
	"expunged":        {StatusRemoved, "expunged=yes"},
	"conflict":        {status: StatusFailed},
	"setup_failed":    {status: StatusFailed},
	"survey_failed":   {status: StatusFailed},
	"off":             {status: StatusDisconnected},
}

// CheckChoice returns an error unless s is a status. For the state of a record, it says what to use instead.
func (s MachineStatus) CheckChoice() error {
	meant, isKnown := mistakenStatuses[s]
	switch {
	case slices.Contains(MachineStatuses, s):
		return nil
	case !isKnown:
		return fmt.Errorf("%.40q is not one of %s", s, JoinList(MachineStatuses))
	case meant.selector == "":
		return fmt.Errorf("%q is not a status; use %s", s, meant.status)
	}
	return fmt.Errorf("%q is not a status; use %s, or the selector %s", s, meant.status, meant.selector)
}

// StatusText returns the status with its detail, such as "disconnected (powered off)".
func (v MachineView) StatusText() string {
	if v.StatusDetail == "" {
		return string(v.Status)
	}
	return string(v.Status) + " (" + v.StatusDetail + ")"
}

// OffAfter returns when the BMC last saw the machine off, if that was no earlier than its last sign of life.
// A BMC is read only now and then, so a later sign of life outdates its reading.
func (p MachinePower) OffAfter(signOfLife time.Time) (seenOff time.Time, isOff bool) {
	switch {
	case p.State == PowerOff:
		seenOff = p.ObservedAt
	case p.Operation != nil && !p.Operation.OffAt.IsZero(): // a power cycle has ended the agent's connection too
		seenOff = p.Operation.OffAt
	default:
		return time.Time{}, false
	}
	return seenOff, !seenOff.Before(signOfLife)
}

// ApplyPower marks the node as disconnected, and returns true, if its machine has been seen off since its agent last
// polled. A machine that loses power closes no connection, so the link alone takes minutes to show that.
func (n *Node) ApplyPower(p MachinePower) bool {
	if n.Link == nil || !n.Link.Linked {
		return false
	}
	_, isOff := p.OffAfter(n.Link.PolledAt)
	if isOff {
		link := *n.Link
		link.Linked, link.Unconfirmed = false, false
		n.Link = &link
	}
	return isOff
}
