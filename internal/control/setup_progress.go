package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

func (s session) SetupProgress(ctx context.Context, serverUUID string, p api.SetupProgress) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	if err := checkSession("session", p.Session); err != nil {
		return err
	}
	if len(p.Steps) > api.MaxProgressSteps {
		return api.Invalid("steps", "contains %d lines; the limit per request is %d", len(p.Steps), api.MaxProgressSteps)
	}
	now := s.now()
	for i := range p.Steps { // the booter's clock may be wrong; keep log times plausible
		if at := p.Steps[i].At; at.After(now) || now.Sub(at) > api.SetupDeadline {
			p.Steps[i].At = now
		}
	}
	if err := s.store.AuthorizeMachineBooter(ctx, s.now(), s.by, uuid, ""); err != nil {
		return err
	}
	return s.store.SaveSetupProgress(ctx, now, s.by, uuid, p)
}

// InstallLog returns an install's log, waiting up to q.Wait for new lines.
func (s session) InstallLog(ctx context.Context, q api.InstallQuery) (api.InstallLog, error) {
	if q.OperationID == "" {
		uuid, err := machineUUID(q.ServerUUID)
		if err != nil {
			return api.InstallLog{}, err
		}
		q.ServerUUID = uuid
	}
	waiting, cancel := context.WithTimeout(ctx, q.Wait)
	defer cancel()
	for {
		changed := s.store.Changed()
		l, err := s.store.LoadInstallLog(ctx, q)
		if err != nil || q.Wait <= 0 || l.Last > q.After || l.Outcome != api.InstallRunning {
			return l, err
		}
		select {
		case <-changed:
		case <-s.store.PollTimer():
		case <-waiting.Done():
			return l, nil
		}
		if ctx.Err() != nil { // the client disconnected or the server is stopping
			return l, nil
		}
		ctxtime.Sleep(waiting, commitBatchDelay)
	}
}
