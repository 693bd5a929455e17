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

// EndBusSession records that a machine's boot bus session ended. It cancels a setup
// approval whose credential bundle was not fetched, since the bundle can no longer be
// fetched. A setup that may be running continues until the machine reconnects or the
// deadline passes.
func EndBusSession(t *store.Tx, uuid, reason string) error {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return err
	}
	return RecordSessionLoss(t, m, reason, db.Detail{"booter": m.Registration.Bus.Booter})
}

// RecordSessionLoss ends a machine's boot bus session. It cancels a setup approval
// whose credential bundle was not yet fetched.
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

// OpenSession is a boot bus session that a machine announced itself on and that is
// believed to be open.
type OpenSession struct {
	UUID    string // of the machine
	Booter  string
	Session string
	Run     string // identifies the booter's process, so it changes when the booter restarts
}

// booterSessions returns the boot bus sessions announced through a booter up to a
// change feed position.
func booterSessions(t *store.Tx, booter string, upTo int64) ([]OpenSession, error) {
	return db.Select[OpenSession](t, booterSessionsQuery, booter, upTo)
}

// reconcileBusSessions ends the boot bus sessions that are attributed to a booter but
// missing from its status report.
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
