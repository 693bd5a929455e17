package store

import (
	"fmt"

	"muster.internal/api"
)

// BusSession identifies the booter that holds a machine's boot bus session and, once
// the session has ended, the reason.
type BusSession struct {
	Booter string
	Run    string // identifies the booter's process; it changes when the booter restarts
	// Seq is the change feed position of the machine's announcement. A booter's report from before that
	// position cannot list this session.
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

// PreviousSessionEndReason returns why the machine's boot bus session before the announcement a has
// ended, or "" if that session may still be open.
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

// AttachSession binds the registration to the boot bus session that the machine
// announced itself on.
func (r *Registration) AttachSession(a api.Announcement) {
	r.SessionID, r.SourceAddress = a.Session, a.Source
	r.Bus = BusSession{Booter: a.Booter, Run: a.Run, Seq: r.Bus.Seq}
	r.Booter, r.DisconnectReason = a.Booter, ""
}
