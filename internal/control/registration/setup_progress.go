package registration

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/feed"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sys/ctxtime"
)

var (
	logByOperationQuery = db.Define("install-logs/by-operation", `
SELECT `+store.InstallLogColumns+` FROM install_logs WHERE operation_id = $1`)
	newestLogQuery = db.Define("install-logs/newest", `
SELECT `+store.InstallLogColumns+` FROM install_logs WHERE server_uuid = $1 ORDER BY started_at DESC, setup_attempt DESC LIMIT 1`)
	logByAttemptQuery = db.Define("install-logs/by-attempt", `
SELECT `+store.InstallLogColumns+` FROM install_logs WHERE server_uuid = $1 AND setup_attempt = $2 ORDER BY started_at DESC LIMIT 1`)
	runningLogsQuery = db.Define("install-logs/running", `
SELECT `+store.InstallLogColumns+` FROM install_logs WHERE ended_at IS NULL ORDER BY operation_id`)
	linesAfterQuery = db.Define("install-lines/after", `
SELECT n, at, step, percent, line AS text
FROM install_lines
WHERE operation_id = $1 AND n > $2
ORDER BY n`)
)

// SetupProgress validates the progress lines that a booter reports for a machine's running setup, and
// appends them to the setup's log.
func (op Operations) SetupProgress(ctx context.Context, serverUUID string, p api.SetupProgress) error {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return err
	}
	if err := checkSession("session", p.Session); err != nil {
		return err
	}
	if len(p.Steps) > api.MaxProgressSteps {
		return api.Invalid("steps", "contains %d lines; the limit per request is %d", len(p.Steps), api.MaxProgressSteps)
	}
	now := op.Now()
	for i := range p.Steps { // the booter's clock may be wrong; keep log times plausible
		if at := p.Steps[i].At; at.After(now) || now.Sub(at) > api.SetupDeadline {
			p.Steps[i].At = now
		}
	}
	return op.SaveSetupProgress(ctx, now, op.by, uuid, p)
}

// SaveSetupProgress appends progress lines to a running setup's log. The lines are not audited,
// and add no entry to the feed of changes.
func (s *Service) SaveSetupProgress(ctx context.Context, now time.Time, by api.Caller, serverUUID string, p api.SetupProgress) error {
	return s.Write(ctx, "saving setup progress", now, by, func(t *store.Tx) error {
		r, err := store.FindRegistrationEitherOrder(t, serverUUID)
		if err != nil {
			return err
		}
		if r == nil {
			return store.RegistrationNotFound(serverUUID)
		}
		isRunning := r.State == api.SettingUp && r.BundleState == lifecycle.BundleTaken
		isSameSession := p.Session != "" && p.Session == r.SetupSession
		if !isRunning || !isSameSession || r.SetupAttempt != p.Attempt {
			return api.Problemf(api.CodeConflict,
				"cannot append to the install log: machine %s is not running setup attempt %d on that boot bus session",
				serverUUID, p.Attempt)
		}
		dropped := min(max(p.Dropped, 0), 1<<20) // clamp the booter's untrusted count of lost lines
		return t.AppendSetupSteps(r.ServerUUID, p.Steps, dropped)
	})
}

// InstallLog returns an install's log, waiting up to q.Wait for new lines.
func (s *Service) InstallLog(ctx context.Context, q api.InstallQuery) (api.InstallLog, error) {
	if q.OperationID == "" {
		uuid, err := core.ParseMachineUUID(q.ServerUUID)
		if err != nil {
			return api.InstallLog{}, err
		}
		q.ServerUUID = uuid
	}
	waiting, cancel := context.WithTimeout(ctx, q.Wait)
	defer cancel()
	for {
		changed := s.Changed()
		l, err := s.LoadInstallLog(ctx, q)
		if err != nil {
			return l, err
		}
		if q.Wait <= 0 || l.Last > q.After || l.Outcome != api.InstallRunning {
			return l, nil
		}
		select {
		case <-changed:
		case <-s.PollTimer():
		case <-waiting.Done():
			return l, nil
		}
		if ctx.Err() != nil { // the client disconnected or the server is stopping
			return l, nil
		}
		// Pause briefly, so that a burst of commits causes only one more read.
		ctxtime.Sleep(waiting, feed.CommitBatchDelay)
	}
}

// LoadInstallLog returns an install log with its lines after q.After.
func (s *Service) LoadInstallLog(ctx context.Context, q api.InstallQuery) (api.InstallLog, error) {
	var l api.InstallLog
	err := s.Snapshot(ctx, "reading an install log", func(r *db.ReadTx) error {
		query, args := newestLogQuery, []any{q.ServerUUID}
		switch {
		case q.OperationID != "":
			query, args = logByOperationQuery, []any{q.OperationID}
		case q.Attempt > 0:
			query, args = logByAttemptQuery, []any{q.ServerUUID, q.Attempt}
		}
		found, err := store.FindInstallLog(r, query, args...)
		if err != nil {
			return err
		}
		if found == nil && q.OperationID == "" {
			// Try the UUID's other byte order. A log outlives its registration, so there may be no
			// registration that tells which order was stored.
			args[0] = api.SwapUUID(q.ServerUUID)
			if found, err = store.FindInstallLog(r, query, args...); err != nil {
				return err
			}
		}
		if found == nil {
			return logNotFound(q)
		}
		l = *found
		l.Lines, err = findLogLines(r, l.OperationID, q.After)
		return err
	})
	return l, err
}

func logNotFound(q api.InstallQuery) error {
	switch {
	case q.OperationID != "":
		return api.Problemf(api.CodeNotFound, "no install log has operation %s", q.OperationID)
	case q.Attempt > 0:
		return api.Problemf(api.CodeNotFound, "machine %s has no log for setup attempt %d; the last %d logs of each machine are kept",
			q.ServerUUID, q.Attempt, store.MaxInstallLogs)
	}
	return api.Problemf(api.CodeNotFound, "machine %s has no install log: no setup was ever approved for it", q.ServerUUID)
}

func findLogLines(from db.Querier, operation string, after int64) ([]api.InstallLine, error) {
	return db.OrEmpty(db.Select[api.InstallLine](from, linesAfterQuery, operation, after))
}

// InstallProgressSince returns the logs of running installs, each with only the lines that were added
// since the previous call. lastLines maps each install's operation ID to the number of the last line
// that was read, and the result next is the map to pass in the following call. An install that has ended
// since the previous call is returned with its remaining lines.
func (s *Service) InstallProgressSince(ctx context.Context, lastLines map[string]int64) (logs []api.InstallLog, next map[string]int64, err error) {
	err = s.Snapshot(ctx, "following installs", func(r *db.ReadTx) error {
		logs, next = nil, map[string]int64{}
		var grown []api.InstallLog
		if err := r.Each(runningLogsQuery, nil, func(scan db.Scan) error {
			l, err := store.ScanInstallLog(scan)
			next[l.OperationID] = l.Last
			if l.Last > lastLines[l.OperationID] {
				grown = append(grown, l)
			}
			return err
		}); err != nil {
			return err
		}
		for id := range lastLines {
			if _, running := next[id]; running {
				continue
			}
			l, err := store.FindInstallLog(r, logByOperationQuery, id)
			if err != nil {
				return err
			}
			if l != nil && l.Last > lastLines[id] {
				grown = append(grown, *l)
			}
		}
		for _, l := range grown {
			var err error
			if l.Lines, err = findLogLines(r, l.OperationID, lastLines[l.OperationID]); err != nil {
				return err
			}
			logs = append(logs, l)
		}
		return nil
	})
	return logs, next, err
}
