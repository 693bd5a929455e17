package store

import (
	"fmt"

	"muster.internal/api"
)

// BusSession identifies the booter that holds a machine's boot bus session and, once
// the session has ended, the reason.
type BusSession struct {
	Booter, Run string
	Seq         int64 // change feed position of the machine's announcement; booter reports from before it cannot list this session
	EndReason   string
}

// UnreachableReason returns the reason why a machine that awaits or is running setup is
// unreachable. It returns "" if the machine is connected or in another state.
func (r *Registration) UnreachableReason() string {
	switch {
	case r.SessionID != "" || r.State != api.AwaitingSetup && r.State != api.SettingUp:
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

// PreviousSessionEndReason returns the reason why a machine's previous connection
// ended, or "" if it may still be open.
func (r *Registration) PreviousSessionEndReason(a api.Announcement) string {
	switch {
	case r.SessionID == "":
		return r.Bus.EndReason
	case r.Bus.Booter == a.Booter && r.Bus.Run != "" && a.Run != "" && r.Bus.Run != a.Run:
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
