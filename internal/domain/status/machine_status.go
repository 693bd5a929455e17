package status

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// circumstances holds the facts, other than the states in its stored records, that a server's status
// depends on.
type circumstances struct {
	seen            bool // it has made contact at least once
	connected       bool // its agent is connected
	poweredOff      bool
	rebooting       bool // a rollout or a power cycle is restarting it
	firstReboot     bool // it is probably still restarting after its setup
	firstBootFailed bool
}

// status returns the server's status and a detail for it, such as "powered off". Every list, filter, count, page
// and metric gets the status from here. display.MachineStatus gives each status its color.
func (s *server) status(c circumstances) (api.MachineStatus, string) {
	r, power := &s.registration, ""
	if c.poweredOff {
		power = "powered off"
	}
	switch {
	case s.identity.State == api.MachineConflict:
		return api.StatusFailed, "identity conflict"
	case r.Tombstone != nil:
		return api.StatusRemoved, "expunged"
	case s.isRemoved():
		return api.StatusRemoved, ""
	case r.State == api.Disabled:
		return api.StatusDisabled, power
	case r.State == api.AwaitingSetup && r.SurveyError != "":
		return api.StatusFailed, joinDetails("disk survey failed", power)
	case r.State == api.AwaitingSetup && r.LastSetupError != "":
		return api.StatusFailed, joinDetails("setup failed", power)
	case r.State == api.AwaitingSetup && r.DisconnectReason != "":
		return api.StatusAwaitingApproval, cmp.Or(power, "not responding")
	case r.State == api.AwaitingSetup, r.State == api.Pending:
		return api.StatusAwaitingApproval, power
	case r.State == api.Approved && s.node.ID != "":
		return s.nodeStatus(c)
	case r.State == api.Approved, r.State == api.SettingUp:
		return api.StatusSettingUp, power
	case !c.seen:
		return api.StatusExpected, power
	case s.boot.State == api.Enrolling:
		return api.StatusDiscovered, cmp.Or(power, "enrolling")
	}
	return api.StatusDiscovered, power
}

// nodeStatus returns the status and detail of a server that has a node in the fleet. A disconnected node has the
// status disconnected, and the status that it would otherwise have becomes part of the detail.
func (s *server) nodeStatus(c circumstances) (api.MachineStatus, string) {
	intended, detail := api.StatusInService, ""
	switch n := &s.node; {
	case n.Policy == api.PolicyGracefulRemove:
		intended, detail = api.StatusDraining, "for removal"
	case n.State == api.NodeQuiesced:
		intended = api.StatusDrained
	case n.Policy == api.PolicyQuiesce:
		intended = api.StatusDraining
	case n.Policy == api.PolicyNoProvision:
		intended = api.StatusCordoned
	case n.State == api.NodeInitializing && c.firstBootFailed:
		intended, detail = api.StatusFailed, "first boot failed"
	case n.State == api.NodeInitializing:
		intended = api.StatusSettingUp
	}
	if c.connected {
		return intended, detail
	}
	cause := ""
	switch {
	case c.poweredOff:
		cause = "powered off"
	case c.firstReboot:
		return api.StatusSettingUp, "rebooting"
	case c.rebooting:
		cause = "rebooting"
	case s.hasNeverConnected():
		cause = "never connected"
	}
	if intended == api.StatusInService || intended == api.StatusSettingUp {
		return api.StatusDisconnected, cause
	}
	return api.StatusDisconnected, joinDetails(cause, strings.TrimSpace(string(intended)+" "+detail))
}

func joinDetails(details ...string) string {
	return strings.Join(slices.DeleteFunc(details, func(d string) bool { return d == "" }), ", ")
}

// isRemoved reports whether the server has left the fleet, and has not begun to join it again.
func (s *server) isRemoved() bool {
	r, n := &s.registration, &s.node
	hasLeft := n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged
	isJoining := r.State != api.Approved && r.State != api.Disabled
	return r.Tombstone != nil || hasLeft && !isJoining
}

func (s *server) hasNeverConnected() bool { return s.node.Link == nil && !s.node.SendsOnlyHeartbeats() }

// applyPower adds the power state that the server's BMC reports to e. A server that was seen powered off counts
// as disconnected, unless it has made contact since that reading.
func (f *fleetFacts) applyPower(e *entry, s *server) {
	p := f.Power[e.PowerID()]
	if p.BMC == nil {
		return
	}
	lastContact := e.LastSeen
	if l := s.node.Link; l != nil && inFleet(&e.MachineView) {
		// LastSeen counts the agent's open long poll as contact. But to the control plane, a poll still
		// looks open after the machine has lost power, so only the poll's start proves that it was on.
		lastContact = l.PolledAt
	}
	e.BMC, e.Power = p.BMC.Address, p.State
	seenOff, isOff := p.OffAfter(lastContact)
	if isOff && e.Connected {
		e.Connected = false
		e.LastLinked = slices.MinFunc([]time.Time{e.LastLinked, seenOff}, time.Time.Compare)
	}
	if !isOff && p.State == api.PowerOff {
		e.Power = api.PowerOn // the reading is older than the server's last contact
	}
	// A server that was recently seen off, is on again and has made no contact since is restarting.
	e.powerCycled = isOff && p.State != api.PowerOff && f.AsOf.Sub(seenOff) < explain.RestartTimeout
}

// setStatus sets the status of e. Its attention items must already be set.
func (f *fleetFacts) setStatus(e *entry, s *server) {
	e.Status, e.StatusDetail = s.status(circumstances{
		seen:            !e.LastSeen.IsZero(),
		connected:       e.Connected,
		poweredOff:      e.Power == api.PowerOff,
		rebooting:       e.powerCycled || f.turns[e.NodeID] == api.RebootRebooting,
		firstReboot:     s.isInFirstReboot(f.AsOf),
		firstBootFailed: slices.ContainsFunc(e.items, func(i api.AttentionItem) bool { return i.Kind == api.AttentionSetupFailed }),
	})
	if e.formerName != "" {
		e.StatusDetail = joinDetails(e.StatusDetail, "was "+e.formerName)
	}
}

// releaseHostname renames the entry of a server that has lost its node, if another accepted server now has the
// same hostname. The entry is then listed under its serial number, and keeps the hostname in formerName.
func (index nameIndex) releaseHostname(e *entry, s *server) {
	isTakenOver := s.registration.State == api.Disabled && s.node.ID == ""
	hasLostNode := s.isRemoved() || s.node.State == api.NodeDecommissioned || isTakenOver
	if !hasLostNode || strings.EqualFold(e.Name, e.Serial) {
		return
	}
	name := parseReference(e.Name)
	isSuccessor := func(o *entry) bool {
		return o.ID != e.ID && name.is(o.Name) && name.trustIn(&o.MachineView) == accepted
	}
	if slices.ContainsFunc(index[name.text], isSuccessor) {
		e.formerName, e.Name = e.Name, cmp.Or(e.Serial, e.ID)
	}
}
