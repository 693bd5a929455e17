package machines_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// TestRemoveBooter checks that a removed booter is no longer waited for, that its
// sessions end, and that it can join again.
func TestRemoveBooter(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		now := StartTime
		reports := func(name string, stopped bool) {
			t.Helper()
			if err := s.At(now, BooterCaller).ReportBooter(ctx, api.BooterStatus{Booter: name, Stopped: stopped}); err != nil {
				t.Fatal(err)
			}
		}
		names := func() string {
			t.Helper()
			var all []string
			for _, b := range Must[[]api.BooterStatus](t)(s.Netboot.Booters(ctx)) {
				all = append(all, b.Booter)
			}
			return strings.Join(all, " ")
		}
		refused := func(when, name string, words ...string) {
			t.Helper()
			err := s.Registration.DeleteBooter(ctx, now, Ada, name, time.Time{})
			WantCode(t, err, api.CodeConflict)
			for _, w := range words {
				if !strings.Contains(err.Error(), w) {
					t.Errorf("%s: %v does not contain %q", when, err, w)
				}
			}
		}
		AddBooter(t, s, "b1", "admin")
		AddBooter(t, s, "b2", "admin")
		reports("b1", false)
		reports("b2", false)
		WantCode(t, s.Registration.DeleteBooter(ctx, now, Ada, "b3", time.Time{}), api.CodeNotFound)

		// On b1, one machine awaits setup, one is approved and one is being set up. A
		// fourth is on b2.
		waits, approved, taken, other := MachineNo(1), MachineNo(2), MachineNo(3), MachineNo(4)
		for _, b := range []Machine{waits, approved, taken, other} {
			AnnounceAndSurvey(t, s, b, now)
		}
		a := other.Announcement("s2")
		a.Booter = "b2"
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, now, BooterCaller, a))
		for _, b := range []Machine{approved, taken} {
			Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, now, Ada, b.UUID, BuildApproval(t.Context(), s, b, now)))
		}
		var k CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, now, BooterCaller, taken.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, k.Seal))

		// A booter that reports, or only follows the feed, cannot be removed.
		now = StartTime.Add(44 * time.Second)
		refused("after a report", "b1", "cannot remove booter b1", "last reported 44s ago", "Stop it", "45s")
		s.Seen.RecordBooter("b1", 3, now)
		now = now.Add(api.BooterSilence - time.Second)
		refused("while following the feed", "b1", "last reported 44s ago")
		if got := names(); got != "b1 b2" {
			t.Errorf("after rejections: %s", got)
		}
		now = now.Add(time.Second)
		head := Must[int64](t)(s.Head(ctx))
		confirmed := func() (all []string) {
			t.Helper()
			if err := s.Write(ctx, "looking", now, Ada, func(x *store.Tx) error {
				cs, err := s.BooterConfirmations(x, head)
				for _, c := range cs {
					all = append(all, c.Booter+map[bool]string{true: " has", false: " has not"}[c.Confirmed])
				}
				return err
			}); err != nil {
				t.Fatal(err)
			}
			return all
		}
		s.Seen.RecordBooter("b2", head, now)
		if got := strings.Join(confirmed(), ", "); got != "b1 has not, b2 has" {
			t.Errorf("confirmed: %s", got)
		}
		s.Seen.RecordBooter("b1", head, now.Add(-api.BooterSilence)) // its confirmations are removed with it
		if err := s.Registration.DeleteBooter(ctx, now, Ada, "b1", time.Time{}); err != nil {
			t.Fatal(err)
		}
		if got := strings.Join(confirmed(), ", "); got != "b2 has" {
			t.Errorf("confirmed after the removal: %s", got)
		}
		WantCode(t, s.Registration.DeleteBooter(ctx, now, Ada, "b1", time.Time{}), api.CodeNotFound)
		es := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "booter/b1"}))
		if len(es) != 2 || es[1].Action != "remove_booter" || es[1].Actor != "operator:ada" || !strings.Contains(string(es[1].Detail), `"sessions_lost":3`) {
			t.Errorf("audit: %+v", es)
		}
		reason := "booter b1, which held its connection, was removed"
		for _, c := range []struct {
			b     Machine
			state api.RegistrationState
			away  string
		}{
			{waits, api.AwaitingSetup, reason}, {approved, api.AwaitingSetup, reason}, {taken, api.SettingUp, reason}, {other, api.AwaitingSetup, ""},
		} {
			if r := Must[api.Registration](t)(s.Registration.Registration(ctx, c.b.UUID)); r.State != c.state || r.DisconnectReason != c.away {
				t.Errorf("%s: state %s, disconnect reason %q", c.b.Serial, r.State, r.DisconnectReason)
			}
		}
		r := Must[api.Registration](t)(s.Registration.Registration(ctx, approved.UUID))
		if want := "after the approval " + reason + "; an approval is valid for one connection only, and nothing was run on the machine: approve again when it reconnects"; r.LastSetupError != want ||
			CountAuditEntries(t, s, store.RegistrationSubject(approved.UUID), lifecycle.Void) != 1 || CountAuditEntries(t, s, store.RegistrationSubject(taken.UUID), lifecycle.Void) != 0 {
			t.Errorf("setup error: %q", r.LastSetupError)
		}

		// The booter returns with no confirmations, then reports its shutdown.
		AddBooter(t, s, "b1", "admin")
		reports("b1", false)
		if got := strings.Join(confirmed(), ", "); got != "b1 has not, b2 has" {
			t.Errorf("after its return: %s", got)
		}
		refused("after its return", "b1", "last reported 0s ago")
		reports("b1", true)
		if err := s.Registration.DeleteBooter(ctx, now, Ada, "b1", time.Time{}); err != nil {
			t.Errorf("after it reported its shutdown: %v", err)
		}
		if got := names(); got != "b2" {
			t.Errorf("remaining booters: %s", got)
		}
		CheckStore(t, s)
	})
}

// TestSilentBooterSessionsEnd checks that a session ends when both its booter and its machine have
// been silent, before or during setup.
func TestSilentBooterSessionsEnd(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		waits, taken, late := MachineNo(1), MachineNo(2), MachineNo(3)
		AnnounceAndSurvey(t, s, waits, StartTime)
		AnnounceAndSurvey(t, s, taken, StartTime)
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, taken.UUID, BuildApproval(t.Context(), s, taken, StartTime)))
		var k CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, taken.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, k.Seal))
		reportedAt := StartTime.Add(30 * time.Second)
		AddBooter(t, s, "b1", "admin")
		if err := s.At(reportedAt, BooterCaller).ReportBooter(ctx, api.BooterStatus{Booter: "b1"}); err != nil {
			t.Fatal(err)
		}
		AnnounceAndSurvey(t, s, late, reportedAt.Add(40*time.Second)) // this machine announced itself later
		for _, c := range []struct {
			after time.Duration
			lost  int
		}{{44 * time.Second, 0}, {46 * time.Second, 2}, {47 * time.Second, 0}} {
			if n := Must[int](t)(s.Registration.EndSilentSessions(ctx, reportedAt.Add(c.after))); n != c.lost {
				t.Errorf("%s after the booter's report %d sessions were lost, want %d", c.after, n, c.lost)
			}
		}
		if r := Must[api.Registration](t)(s.Registration.Registration(ctx, late.UUID)); r.DisconnectReason != "" {
			t.Errorf("the machine that announced itself later is disconnected: %s", r.DisconnectReason)
		}
	})
}
