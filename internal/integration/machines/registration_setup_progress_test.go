package machines_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

func logSteps(l api.InstallLog) string {
	var out []string
	for _, s := range l.Lines {
		out = append(out, fmt.Sprintf("%d %s", s.N, s.Step))
	}
	return strings.Join(out, ", ")
}

// TestInstallLog checks that a log starts at approval, accepts only that setup's lines
// and ends with it. It can be found by machine, attempt or operation, even after the
// machine is deleted.
func TestInstallLog(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(0)
		AnnounceAndSurvey(t, s, b, StartTime)
		_, err := s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: b.UUID})
		WantCode(t, err, api.CodeNotFound)
		g := Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		report := api.SetupProgress{Attempt: g.Attempt, Session: "s1", Steps: []api.SetupStep{
			{At: StartTime.Add(time.Second), Step: "build", Percent: 60, Text: "building"}, {Percent: 10, Text: "api_key=x mus_abcdefghijkl_secretsecret " + strings.Repeat("ä", 600)},
			{Text: setup.Sentinel(1, setup.Proof([]byte("k"), "u", 1))}}, Dropped: 7}
		WantCode(t, s.Registration.SaveSetupProgress(ctx, StartTime, BooterCaller, b.UUID, report), api.CodeConflict) // the setup's credential bundle has not been fetched yet
		var k CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: g.Attempt, Session: "s1"}, k.Seal))
		head := Must[int64](t)(s.Head(ctx))
		if err := s.Registration.SaveSetupProgress(ctx, StartTime, BooterCaller, b.UUID, report); err != nil {
			t.Fatal(err)
		}
		for _, wrong := range []api.SetupProgress{{Attempt: 2, Session: "s1"}, {Attempt: 1, Session: "s2"}, {Attempt: 1}} {
			WantCode(t, s.Registration.SaveSetupProgress(ctx, StartTime, BooterCaller, b.UUID, wrong), api.CodeConflict)
		}
		WantCode(t, s.Registration.SaveSetupProgress(ctx, StartTime, BooterCaller, MachineNo(9).UUID, report), api.CodeNotFound)
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("progress moved the feed from %d to %d", head, now)
		}
		l := Must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{OperationID: g.OperationID}))
		if l.Outcome != api.InstallRunning || l.Step != "build" || l.StepText != "building" || l.Percent != 60 || logSteps(l) != "1 approved, 2 taken, 10 build, 11 , 12 " || l.Last != 12 {
			t.Errorf("%+v", l)
		}
		if all := fmt.Sprint(l.Lines); strings.Contains(all, "secret") || strings.Contains(all, "=x") || strings.Contains(all, "proof=") || len(l.Lines[3].Text) > api.MaxProgressText {
			t.Errorf("the lines are %s", all)
		}
		secret := "MUSTER_X root_shadow=$6$abc\nmus_abcdefghijkl_secretsecret\n" + strings.Repeat("x", store.MaxInstallOutput) + "\nthe end"
		if err := s.At(StartTime.Add(time.Minute), BooterCaller).SetupFailed(ctx, b.UUID, api.SetupOutcome{Attempt: 1, Reason: "no luck", Stdout: "out", Stderr: secret}); err != nil {
			t.Fatal(err)
		}
		l = Must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: b.UUID, After: 11}))
		if l.Outcome != api.InstallFailed || l.Reason != "no luck" || l.EndedAt == nil || l.Percent != 60 || logSteps(l) != "12 , 13 failed" || l.Stdout != "out" ||
			!strings.HasSuffix(l.Stderr, "the end") || len(l.Stderr) > store.MaxInstallOutput {
			t.Errorf("%+v", l)
		}
		WantCode(t, s.Registration.SaveSetupProgress(ctx, StartTime, BooterCaller, b.UUID, report), api.CodeConflict)

		// The next setup succeeds.
		k = CompleteSetup(t, s, b, StartTime.Add(time.Hour))
		l = Must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: b.UUID}))
		if l.Attempt != 2 || l.Outcome != api.InstallComplete || l.Percent != 100 || logSteps(l) != "1 approved, 2 taken, 3 complete" {
			t.Errorf("%+v", l)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil {
			t.Fatal(err)
		}
		if l := Must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: b.UUID, Attempt: 1})); l.OperationID != g.OperationID {
			t.Errorf("%+v", l)
		}
		CheckStore(t, s)
	})
}

// TestInstallLogsAreBounded checks the limits on the number of logs and on their lines,
// and that the first lines are kept.
func TestInstallLogsAreBounded(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(0)
		AnnounceAndSurvey(t, s, b, StartTime)
		for attempt := int64(1); attempt <= store.MaxInstallLogs+2; attempt++ {
			now := StartTime.Add(time.Duration(attempt) * time.Hour)
			Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, now, Ada, b.UUID, BuildApproval(t.Context(), s, b, now)))
			var k CapturedSecrets
			Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, now, BooterCaller, b.UUID, api.TakeRequest{Attempt: attempt, Session: "s1"}, k.Seal))
			if attempt == 1 {
				seen := map[string]int64{}
				for n := range 10 {
					steps := make([]api.SetupStep, 100)
					for i := range steps {
						steps[i].Text = fmt.Sprint(n, " ", i)
					}
					if err := s.Registration.SaveSetupProgress(ctx, now, BooterCaller, b.UUID, api.SetupProgress{Attempt: 1, Session: "s1", Steps: steps}); err != nil {
						t.Fatal(err)
					}
					logs, next, err := s.Registration.InstallProgressSince(ctx, seen)
					if err != nil || len(logs) != 1 || len(logs[0].Lines) < 100 || logs[0].Lines[len(logs[0].Lines)-1].N != logs[0].Last {
						t.Fatalf("followed: %v %v", logs, err)
					}
					seen = next
				}
				l := Must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: b.UUID}))
				if len(l.Lines) != store.InstallLogHeadLines+store.InstallLogTailLines || l.Lines[store.InstallLogHeadLines-1].N != store.InstallLogHeadLines || l.Lines[store.InstallLogHeadLines].N != 1002-store.InstallLogTailLines+1 || l.Last != 1002 {
					t.Fatalf("%d lines, the last is %d", len(l.Lines), l.Last)
				}
			}
			if err := s.At(now, BooterCaller).SetupFailed(ctx, b.UUID, api.SetupOutcome{Attempt: attempt, Reason: "again"}); err != nil {
				t.Fatal(err)
			}
		}
		for attempt := int64(1); attempt <= store.MaxInstallLogs+2; attempt++ {
			_, err := s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: b.UUID, Attempt: attempt})
			if gone := api.IsCode(err, api.CodeNotFound); gone != (attempt <= 2) {
				t.Errorf("log of setup %d: %v", attempt, err)
			}
		}
		CheckStore(t, s)
	})
}
