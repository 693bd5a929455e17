package api

import (
	"fmt"
	"slices"
	"time"
)

// MachineStatus summarizes the current situation of a server in one word. It is meant for people. A
// program that depends on the state of a registration, boot record or node should read that state
// from the MachineView.
type MachineStatus string

const (
	StatusExpected         MachineStatus = "expected"   // an operator has imported its details in advance; not seen yet
	StatusDiscovered       MachineStatus = "discovered" // has asked to boot, and has not registered
	StatusAwaitingApproval MachineStatus = "awaiting_approval"
	StatusSettingUp        MachineStatus = "setting_up" // approved, and not yet in service
	StatusFailed           MachineStatus = "failed"     // cannot join the fleet without an operator's help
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

// mistakenStatuses maps the words that people may mistake for a MachineStatus, such as the state of
// a registration, to what they probably mean: the closest status and, if there is one, a selector
// that matches exactly the machines in that state.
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

// CheckChoice returns an error unless s is one of MachineStatuses. If s is a likely mistake, such
// as the state of a registration or node, the error names the status or selector to use instead.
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

// OffAfter returns when the BMC last saw the machine off, or the zero time if it has not.
// signOfLife is when the machine was last known to be running. isOff is true only if the BMC's
// observation is not older than signOfLife, because a BMC is read only now and then.
func (p MachinePower) OffAfter(signOfLife time.Time) (seenOff time.Time, isOff bool) {
	switch {
	case p.State == PowerOff:
		seenOff = p.ObservedAt
	case p.Operation != nil && !p.Operation.OffAt.IsZero():
		// The machine is not off now, but the BMC saw it off during the last power action, such as a
		// power cycle. That counts too, because losing power has ended the agent's connection.
		seenOff = p.Operation.OffAt
	default:
		return time.Time{}, false
	}
	return seenOff, !seenOff.Before(signOfLife)
}

// ApplyPower marks the node as disconnected if its BMC has seen the machine off since the agent
// last polled, and reports whether it did so. A machine that loses power does not close its
// connections, so without the BMC it would take minutes to notice the disconnection.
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
