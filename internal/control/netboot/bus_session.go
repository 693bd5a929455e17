package netboot

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

var booterSessionsQuery = db.Define("links/of-booter", `
SELECT server_uuid AS uuid, session_booter AS booter, session, session_run AS run
FROM registrations
WHERE session_booter = $1 AND session <> '' AND session_seq <= $2 AND state IN ('awaiting_setup', 'setting_up')
ORDER BY server_uuid`)

// EndBusSession records that the machine with the given UUID has lost its connection to its booter.
// If its setup was approved, but it had not yet fetched its credentials, the approval is canceled,
// because the credentials could be fetched only over that connection. A setup that may already be
// running stays open until the machine reconnects or the setup's deadline passes.
func EndBusSession(t *store.Tx, uuid, reason string) error {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return err
	}
	return RecordSessionLoss(t, m, reason, db.Detail{"booter": m.Registration.Bus.Booter})
}

// RecordSessionLoss is like EndBusSession, for a machine that is already loaded: it records that m has
// lost its connection to its booter, and cancels an approved setup whose credentials m had not yet
// fetched. It adds the reason to d, and writes d as the detail of the audit entry.
func RecordSessionLoss(t *store.Tx, m *store.Machine, reason string, d db.Detail) error {
	m.Registration.SessionID, m.Registration.Bus.EndReason = "", setup.CutReason(reason)
	d["reason"] = m.Registration.Bus.EndReason
	seq, err := t.Audit("session_lost", store.RegistrationSubject(m.UUID), d)
	if err != nil {
		return err
	}
	m.Registration.Seq = seq
	if err := t.PutRegistration(m.Registration, m.StoredState); err != nil {
		return err
	}
	if m.StoredState == api.SettingUp && !m.Registration.BundleTaken {
		return t.EndWithReason(m, lifecycle.Void, lifecycle.Facts{SessionOver: true}, setup.CutReason(fmt.Sprintf(
			"after the approval %s; an approval is valid for one connection only, "+
				"and nothing was run on the machine: approve again when it reconnects", reason)))
	}
	return AppendSetupMessage(t, m, "the machine disconnected from the boot bus: "+m.Registration.Bus.EndReason)
}

// AppendSetupMessage appends a status line to the log of a running setup.
func AppendSetupMessage(t *store.Tx, m *store.Machine, text string) error {
	if m.StoredState != api.SettingUp {
		return nil
	}
	return t.AppendSetupSteps(m.UUID, []api.SetupStep{{At: t.Now, Text: text}}, 0)
}

// OpenSession is a new machine's connection to its booter, over which the machine has announced
// itself, and which the control plane believes to be still open.
type OpenSession struct {
	UUID    string // of the machine
	Booter  string
	Session string
	Run     string // identifies the booter's process, so it changes when the booter restarts
}

// booterSessions returns the connections of new machines to a booter that the database records as open.
// It leaves out those that were announced after position upTo of the change feed, because a booter's
// report from that position cannot list them yet.
func booterSessions(t *store.Tx, booter string, upTo int64) ([]OpenSession, error) {
	return db.Select[OpenSession](t, booterSessionsQuery, booter, upTo)
}

// reconcileBusSessions compares a booter's status report b with the connections that, according to the
// database, new machines have to that booter. It records each connection that b does not list as lost.
func reconcileBusSessions(t *store.Tx, b api.BooterStatus) error {
	if b.Run == "" {
		return nil // the report does not list sessions
	}
	all, err := booterSessions(t, b.Booter, b.Seq)
	if err != nil {
		return err
	}
	for _, open := range all {
		reason := fmt.Sprintf("booter %s no longer holds its connection", b.Booter)
		switch {
		case slices.Contains(b.Sessions, open.Session):
			continue
		case open.Run != b.Run:
			reason = store.BooterRestartedReason(b.Booter)
		case b.Stopped:
			reason = fmt.Sprintf("booter %s was stopped, which ended the machine's connection to it", b.Booter)
		}
		if err := EndBusSession(t, open.UUID, reason); err != nil {
			return err
		}
	}
	return nil
}
