package store

import (
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/proto/setup"
)

// BooterSilence is how long a booter may go without reporting before its boot bus
// sessions count as lost. It is three report intervals.
const BooterSilence = status.BooterSilence

// BusSession identifies the booter that holds a machine's boot bus session and, once
// the session has ended, the reason.
type BusSession struct {
	Booter, Run string
	Seq         int64 // change feed position of the machine's announcement; booter reports from before it cannot list this session
	EndReason   string
}

var booterSessionsQuery = db.Define("links/of-booter", `
SELECT server_uuid, session, session_run FROM registrations
WHERE session_booter = $1 AND session <> '' AND session_seq <= $2 AND state IN ('awaiting_setup', 'setting_up') ORDER BY server_uuid`)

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

// ExplainUnreachable replaces the message of a rejected setup approval with the reason
// and remedy if the machine is disconnected.
func (m *Machine) ExplainUnreachable(err error) error {
	reason := m.Registration.UnreachableReason()
	var p *api.Problem
	if reason == "" || m.StoredState != api.AwaitingSetup || !errors.As(err, &p) || p.Code != api.CodeConflict {
		return err
	}
	q := *p
	q.Detail = fmt.Sprintf("machine %s is disconnected: %s. Nothing was approved. If it is powered on, it reconnects within a minute of its booter's return; otherwise restart it. "+
		"When \"muster registration show\" reports it connected, plan again", m.UUID, reason)
	return &q
}

// EndBusSession records that a machine's boot bus session ended. It cancels a setup
// approval whose credential bundle was not fetched, since the bundle can no longer be
// fetched. A setup that may be running continues until the machine reconnects or the
// deadline passes.
func (t *Tx) EndBusSession(uuid, reason string) error {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return err
	}
	return t.RecordSessionLoss(m, reason, db.Detail{"booter": m.Registration.Bus.Booter})
}

// RecordSessionLoss ends a machine's boot bus session. It cancels a setup approval
// whose credential bundle was not yet fetched.
func (t *Tx) RecordSessionLoss(m *Machine, reason string, d db.Detail) error {
	m.Registration.SessionID, m.Registration.Bus.EndReason = "", setup.CutReason(reason)
	d["reason"] = m.Registration.Bus.EndReason
	seq, err := t.Audit("session_lost", RegistrationSubject(m.UUID), d)
	if err != nil {
		return err
	}
	m.Registration.Seq = seq
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	if m.StoredState == api.SettingUp && !m.Registration.BundleTaken {
		return t.EndWithReason(m, lifecycle.Void, lifecycle.Facts{SessionOver: true}, setup.CutReason(fmt.Sprintf(
			"after the approval %s; an approval is valid for one connection only, and nothing was run on the machine: approve again when it reconnects", reason)))
	}
	return t.AppendSetupMessage(m, "the machine disconnected from the boot bus: "+m.Registration.Bus.EndReason)
}

// AppendSetupMessage appends a status line to the log of a running setup.
func (t *Tx) AppendSetupMessage(m *Machine, text string) error {
	if m.StoredState != api.SettingUp {
		return nil
	}
	return t.AppendSetupSteps(m.UUID, []api.SetupStep{{At: t.Now, Text: text}}, 0)
}

// HeldSession is a boot bus session that a machine announced itself on and that is
// believed to be open.
type HeldSession struct{ UUID, Booter, Session, Run string }

// BooterSessions returns the boot bus sessions announced through a booter up to a
// change feed position.
func (t *Tx) BooterSessions(booter string, upTo int64) (all []HeldSession, err error) {
	err = t.Each(booterSessionsQuery, []any{booter, upTo}, func(scan func(...any) error) error {
		h := HeldSession{Booter: booter}
		err := scan(&h.UUID, &h.Session, &h.Run)
		all = append(all, h)
		return err
	})
	return all, err
}

// ReconcileBusSessions ends the boot bus sessions that are attributed to a booter but
// missing from its status report.
func (t *Tx) ReconcileBusSessions(b api.BooterStatus) error {
	if b.Run == "" {
		return nil // the report does not list sessions
	}
	all, err := t.BooterSessions(b.Booter, b.Seq)
	if err != nil {
		return err
	}
	for _, h := range all {
		reason := fmt.Sprintf("booter %s no longer holds its connection", b.Booter)
		switch {
		case slices.Contains(b.Sessions, h.Session):
			continue
		case h.Run != b.Run:
			reason = booterRestartedReason(b.Booter)
		case b.Stopped:
			reason = fmt.Sprintf("booter %s was stopped, which ended the machine's connection to it", b.Booter)
		}
		if err := t.EndBusSession(h.UUID, reason); err != nil {
			return err
		}
	}
	return nil
}

func booterRestartedReason(booter string) string {
	return fmt.Sprintf("booter %s was restarted, which ended the machine's connection to it", booter)
}

// PreviousSessionEndReason returns the reason why a machine's previous connection
// ended, or "" if it may still be open.
func (r *Registration) PreviousSessionEndReason(a api.Announcement) string {
	switch {
	case r.SessionID == "":
		return r.Bus.EndReason
	case r.Bus.Booter == a.Booter && r.Bus.Run != "" && a.Run != "" && r.Bus.Run != a.Run:
		return booterRestartedReason(a.Booter)
	}
	return ""
}

// AttachSession binds the registration to the boot bus session that the machine
// announced itself on.
func (r *Registration) AttachSession(a api.Announcement) {
	r.SessionID, r.SourceAddress = a.Session, a.Source
	r.Bus = BusSession{Booter: a.Booter, Run: a.Run, Seq: r.Bus.Seq}
	r.DisconnectReason = ""
}
