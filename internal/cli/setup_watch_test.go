package cli_test

import (
	"bytes"
	"context"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
)

// setupSteps is the log of the fake fleet's setup.
var setupSteps = []api.SetupStep{
	{Step: "approved", Text: "approved by operator:admin"}, {Step: "taken", Text: "the booter fetched the encrypted bundle"},
	{Step: "clock", Text: "setting the clock"}, {Step: "build", Percent: 63, Text: "building the pool"},
	{Percent: 63, Text: "zpool: \x1b[31mone disk is slow"},
}

// InstallLog returns the log of the setup that ApproveSetup started. Each poll reveals
// more lines, and then the result unless m.slow is set.
func (m *fakeFleet) InstallLog(ctx context.Context, q api.InstallQuery) (api.InstallLog, error) {
	if err := m.checkAvailable(); err != nil {
		return api.InstallLog{}, err
	}
	r := m.regs[uuidBare]
	if r == nil || r.SetupEpoch == 0 || q.OperationID != "" && q.OperationID != "op-1" || q.OperationID == "" && q.ServerUUID != uuidBare {
		return api.InstallLog{}, api.Problemf(api.CodeNotFound, "machine %s has no install log: no setup of it was ever approved", q.ServerUUID)
	}
	n := min(int(q.After)+2, len(setupSteps))
	l := api.InstallLog{OperationID: "op-1", ServerUUID: uuidBare, Epoch: 1, StartedAt: noon.Add(-90 * time.Second), Outcome: api.InstallRunning, Lines: []api.InstallLine{}}
	steps := setupSteps[:n]
	if int(q.After) == len(setupSteps) && !m.slow {
		m.watched = false
	}
	if _, err := m.Registration(ctx, uuidBare); err != nil { // Registration finishes the setup if it is due.
		return l, err
	}
	if r.State != api.SettingUp {
		last := api.SetupStep{Step: "complete", Percent: 100, Text: "setup verified"}
		l.Outcome = api.InstallComplete
		if r.State != api.Approved {
			l.Outcome, l.Reason, l.Stderr = api.InstallFailed, r.LastSetupError, "zpool: I/O error\n"
			last = api.SetupStep{Step: "failed", Percent: 63, Text: r.LastSetupError}
		}
		steps = append(setupSteps[:len(setupSteps):len(setupSteps)], last)
		at := noon
		l.EndedAt = &at
	}
	for i, s := range steps {
		l.Last, l.Percent = int64(i+1), s.Percent
		if s.Step != "" {
			l.Step, l.StepText = s.Step, s.Text
		}
		if s.At = noon; l.Last > q.After {
			l.Lines = append(l.Lines, api.InstallLine{N: l.Last, SetupStep: s})
		}
	}
	if q.Wait > 0 && len(l.Lines) == 0 && l.Outcome == api.InstallRunning {
		m.idle()
		<-ctx.Done()
		return l, ctx.Err()
	}
	return l, nil
}

// Events sends the past events and one setup step, then drops the stream. A client that
// reconnects is interrupted.
func (m *fakeFleet) Events(ctx context.Context, q api.EventQuery, f func(api.FeedEvent) error) error {
	if err := m.checkAvailable(); err != nil {
		return err
	}
	head := int64(len(m.audit))
	if q.After == head { // A reconnecting client has already received everything.
		m.idle()
		<-ctx.Done()
		return ctx.Err()
	}
	if q.After == api.FromNow {
		q.After = max(0, head-int64(q.Last))
	}
	for _, e := range m.audit {
		on, _, _ := strings.Cut(e.Subject, "/")
		v := api.FeedEvent{ID: e.Seq, Kind: on + "." + e.Action, Subject: e.Subject, At: e.At, Actor: e.Actor, Detail: e.Detail}
		if e.Seq > q.After && (q.Subject == "" || e.Subject == q.Subject) && strings.HasPrefix(v.Kind, q.Kind) {
			if err := f(v); err != nil {
				return err
			}
		}
	}
	if err := f(api.FeedEvent{ID: head}); err != nil {
		return err
	}
	if strings.HasPrefix(api.ProgressKind, q.Kind) && (q.Subject == "" || q.Subject == "registration/"+uuidBare) {
		d, _ := json.Marshal(api.ProgressDetail{OperationID: "op-1", Epoch: 1, InstallLine: api.InstallLine{N: 4, SetupStep: setupSteps[3]}})
		if err := f(api.FeedEvent{Kind: api.ProgressKind, Subject: "registration/" + uuidBare, At: noon, Detail: d}); err != nil {
			return err
		}
	}
	return api.Problemf(api.CodeUnavailable, "the control plane is restarting")
}

// The progress bar is drawn below the log lines and erased before new ones.
func TestWatchOnATerminal(t *testing.T) {
	m := newFakeFleet()
	m.regs[uuidBare].State, m.regs[uuidBare].SetupEpoch = api.SettingUp, 1
	m.watched = true
	var out, stderr bytes.Buffer
	code := cli.Run(t.Context(), cmdutil.Env{Stdout: &out, Stderr: &stderr, Terminal: true, Now: func() time.Time { return noon }, Dial: m.dial,
		Getenv: func(k string) string {
			return map[string]string{"MUSTER_URL": testURL, "MUSTER_KEY": goodKey}[k]
		}}, []string{"registration", "log", "--follow", "8DZ6J93"})
	bar := "[###############---------]  63%  build  1m"
	if code != 0 || strings.Count(out.String(), bar+"\r\x1b[K") != 2 || strings.Contains(out.String(), "\x1b[31m") || !strings.Contains(out.String(), ") approved") {
		t.Errorf("exit %d\n%q\n%s", code, out.String(), stderr.String())
	}
}
