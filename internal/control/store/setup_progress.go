package store

import (
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

// InstallLogColumns are the columns that ScanInstallLog reads.
const InstallLogColumns = `operation_id, server_uuid, setup_attempt AS attempt, started_at, ended_at, outcome, reason,
 step, step_text, percent, lines AS "last", stdout, stderr`

var (
	addLogQuery = db.Define("install-logs/add", `
INSERT INTO install_logs (operation_id, server_uuid, setup_attempt, started_at, outcome, reason, step, step_text, percent, lines, stdout, stderr)
VALUES ($1, $2, $3, $4, 'running', '', '', '', 0, 0, '', '')`)
	runningLogQuery = db.Define("install-logs/running-of", `SELECT `+InstallLogColumns+` FROM install_logs WHERE server_uuid = $1 AND ended_at IS NULL`)
	oldLogsQuery    = db.Define("install-logs/old", `
SELECT operation_id FROM install_logs WHERE server_uuid = $1 AND ended_at IS NOT NULL ORDER BY started_at DESC`)
	updateLogProgressQuery = db.Define("install-logs/move", `
UPDATE install_logs SET step = $2, step_text = $3, percent = $4, lines = $5 WHERE operation_id = $1 AND lines = $6 AND ended_at IS NULL`)
	endLogQuery = db.Define("install-logs/end", `
UPDATE install_logs SET ended_at = $2, outcome = $3, reason = $4, percent = $5, stdout = $6, stderr = $7 WHERE operation_id = $1 AND ended_at IS NULL`)
	dropLogQuery = db.Define("install-logs/drop", `DELETE FROM install_logs WHERE operation_id = $1`)

	addLineQuery   = db.Define("install-lines/add", `INSERT INTO install_lines (operation_id, n, at, step, percent, line) VALUES ($1, $2, $3, $4, $5, $6)`)
	trimLinesQuery = db.Define("install-lines/trim", `DELETE FROM install_lines WHERE operation_id = $1 AND n > $2 AND n <= $3`)
	dropLinesQuery = db.Define("install-lines/drop", `DELETE FROM install_lines WHERE operation_id = $1`)
)

// FindInstallLog returns the install log that q selects, or nil.
func FindInstallLog(from db.Querier, q *db.Query, args ...any) (*api.InstallLog, error) {
	return db.OrNil(db.CollectOne(from, q, args, ScanInstallLog))
}

// ScanInstallLog reads an install log without its lines.
func ScanInstallLog(scan db.Scan) (api.InstallLog, error) {
	l := api.InstallLog{Lines: []api.InstallLine{}}
	err := scan(db.Fields(&l))
	return l, err
}

// syncInstallLog opens the install log when a registration enters setting_up and closes it
// when the registration leaves, in the same transaction. Every such transition passes
// through here.
func (t *Tx) syncInstallLog(m *Machine, prev, next api.RegistrationState) error {
	switch {
	case prev != api.SettingUp && next == api.SettingUp:
		if err := t.beginLog(m); err != nil {
			return err
		}
		return t.AppendSetupSteps(m.UUID, []api.SetupStep{{At: t.Now, Step: "approved", Text: "approved by " + t.Caller.String()}}, 0)
	case prev == api.SettingUp && next != api.SettingUp:
		return t.finishLog(m, next)
	}
	return nil
}

// beginLog creates the install log of a machine's new setup. It first deletes the machine's oldest
// logs, so that at most MaxInstallLogs remain.
func (t *Tx) beginLog(m *Machine) error {
	old, err := db.Select[string](t, oldLogsQuery, m.UUID)
	if err != nil {
		return err
	}
	kept := min(len(old), MaxInstallLogs-1)
	for _, id := range old[kept:] {
		if _, err := t.Exec(dropLinesQuery, id); err != nil {
			return err
		}
		if _, err := t.Exec(dropLogQuery, id); err != nil {
			return err
		}
	}
	_, err = t.Exec(addLogQuery, m.Registration.OperationID, m.UUID, m.Registration.SetupAttempt, t.Now)
	return err
}

// finishLog closes the log of a machine's running setup. The setup has succeeded if the registration's
// next state is approved, and has failed otherwise.
func (t *Tx) finishLog(m *Machine, next api.RegistrationState) error {
	l, err := FindInstallLog(t, runningLogQuery, m.UUID)
	if err != nil {
		return err
	}
	if l == nil {
		return nil
	}
	outcome, reason := api.InstallComplete, ""
	last := api.SetupStep{At: t.Now, Step: "complete", Percent: 100, Text: "the setup is verified"}
	if next != api.Approved {
		outcome = api.InstallFailed
		reason = m.Registration.LastSetupError
		if reason == "" {
			reason = "the setup was ended by " + t.Caller.String()
		}
		last = api.SetupStep{At: t.Now, Step: "failed", Percent: l.Percent, Text: reason}
	}
	if err := t.AppendSetupSteps(m.UUID, []api.SetupStep{last}, 0); err != nil {
		return err
	}
	_, err = t.Exec(endLogQuery, l.OperationID, t.Now, string(outcome), reason, last.Percent,
		OutputTail(m.Stdout, MaxInstallOutput), OutputTail(m.Stderr, MaxInstallOutput))
	return err
}

// AppendSetupSteps appends lines to the log of a machine's running setup, if it has one. The argument
// dropped counts the lines that were lost before the given ones; their line numbers are skipped. A long
// log keeps only its first InstallLogHeadLines and its last InstallLogTailLines lines.
func (t *Tx) AppendSetupSteps(uuid string, steps []api.SetupStep, dropped int) error {
	l, err := FindInstallLog(t, runningLogQuery, uuid)
	if err != nil {
		return err
	}
	if l == nil {
		return nil
	}
	before := l.Last
	l.Last += int64(dropped)
	for _, s := range steps {
		l.Last++
		text := sanitizeLine(s.Text)
		if s.Step != "" {
			l.Step, l.StepText = sanitizeLine(s.Step), text
		}
		l.Percent = max(l.Percent, min(max(s.Percent, 0), 100)) // progress never goes back
		if s.At.IsZero() {
			s.At = t.Now
		}
		if _, err := t.Exec(addLineQuery, l.OperationID, l.Last, s.At, sanitizeLine(s.Step), l.Percent, text); err != nil {
			return err
		}
	}
	if l.Last-InstallLogTailLines > InstallLogHeadLines {
		if _, err := t.Exec(trimLinesQuery, l.OperationID, int64(InstallLogHeadLines), l.Last-InstallLogTailLines); err != nil {
			return err
		}
	}
	return t.UpdateOne(updateLogProgressQuery, l.OperationID, l.Step, l.StepText, l.Percent, l.Last, before)
}

// sanitizeLine redacts, sanitizes and truncates a line of machine output for storage and
// display.
func sanitizeLine(s string) string {
	if _, _, secret := setup.ParseSentinel(s); secret {
		return "(success token redacted)"
	}
	s = api.OneLine(inventory.RedactLine(s))
	if len(s) > api.MaxProgressText {
		s = strings.ToValidUTF8(s[:api.MaxProgressText-len("…")], "") + "…"
	}
	return s
}
