package store

import (
	"fmt"

	"muster.internal/api"
)

// BusSession describes the connection that a machine keeps to its booter until it is set up (its
// session on the boot bus). It names the booter and, once the connection has ended, says why.
type BusSession struct {
	Booter string
	Run    string // identifies the booter's process; it changes when the booter restarts
	// Seq is the position in the change feed at which the machine announced itself. A booter's list of
	// connected machines from before that position cannot include this session.
	Seq       int64
	EndReason string
}

// UnreachableReason returns the reason why a machine that awaits or is running setup is
// unreachable. It returns "" if the machine is connected or in another state.
func (r *Registration) UnreachableReason() string {
	switch {
	case r.SessionID != "", r.State != api.AwaitingSetup && r.State != api.SettingUp:
		return ""
	case r.Bus.EndReason == "":
		return "it has not announced itself on the boot bus since it entered this state"
	}
	return r.Bus.EndReason
}

// BooterRestartedReason explains why a machine lost its session with a booter.
func BooterRestartedReason(booter string) string {
	return fmt.Sprintf("booter %s was restarted, which ended the machine's connection to it", booter)
}

// PreviousSessionEndReason returns why the machine's previous connection to a booter has ended, or ""
// if that connection may still be open. The argument is the machine's new announcement of itself.
func (r *Registration) PreviousSessionEndReason(a api.Announcement) string {
	if r.SessionID == "" {
		return r.Bus.EndReason
	}
	runChanged := r.Bus.Run != "" && a.Run != "" && r.Bus.Run != a.Run
	if r.Bus.Booter == a.Booter && runChanged {
		return BooterRestartedReason(a.Booter)
	}
	return ""
}

// AttachSession records the connection to a booter on which the machine has announced itself as the
// machine's current one.
func (r *Registration) AttachSession(a api.Announcement) {
	r.SessionID, r.SourceAddress = a.Session, a.Source
	r.Bus = BusSession{Booter: a.Booter, Run: a.Run, Seq: r.Bus.Seq}
	r.Booter, r.DisconnectReason = a.Booter, ""
}
