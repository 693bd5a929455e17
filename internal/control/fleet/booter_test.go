package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// TestRemoveBooter checks that a removed booter is no longer waited for, that its
// sessions end, and that it is added again if it reports.
func TestRemoveBooter(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		now := startTime
		reports := func(name string, stopped bool) {
			t.Helper()
			if err := s.Netboot.SaveBooterStatus(ctx, now, booterCaller, api.BooterStatus{Booter: name, Stopped: stopped}); err != nil {
				t.Fatal(err)
			}
		}
		names := func() string {
			t.Helper()
			var all []string
			for _, b := range must[[]api.BooterStatus](t)(s.Netboot.Booters(ctx)) {
				all = append(all, b.Booter)
			}
			return strings.Join(all, " ")
		}
		refused := func(when, name string, words ...string) {
			t.Helper()
			err := s.Netboot.DeleteBooter(ctx, now, ada, name)
			wantCode(t, err, api.CodeConflict)
			for _, w := range words {
				if !strings.Contains(err.Error(), w) {
					t.Errorf("%s: %v does not contain %q", when, err, w)
				}
			}
		}
		reports("b1", false)
		reports("b2", false)
		wantCode(t, s.Netboot.DeleteBooter(ctx, now, ada, "b3"), api.CodeNotFound)

		// On b1, one machine awaits setup, one is approved and one is being set up. A
		// fourth is on b2.
		waits, approved, taken, other := machineNo(1), machineNo(2), machineNo(3), machineNo(4)
		for _, b := range []testMachine{waits, approved, taken, other} {
			announceAndSurvey(t, s, b, now)
		}
		a := other.announcement("s2")
		a.Booter = "b2"
		must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, now, booterCaller, a))
		for _, b := range []testMachine{approved, taken} {
			must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, now, ada, b.uuid, newApproval(t, s, b, now)))
		}
		var k capturedSecrets
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, now, booterCaller, taken.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, k.seal))

		// A booter that reports, or only follows the feed, cannot be removed.
		now = startTime.Add(44 * time.Second)
		refused("after a report", "b1", "cannot remove booter b1", "last reported 44s ago", "Stop it", "45s")
		s.Netboot.RecordBooterPosition(now, "b1", 3)
		now = now.Add(store.BooterSilence - time.Second)
		refused("while following the feed", "b1", "last reported 44s ago")
		if got := names(); got != "b1 b2" {
			t.Errorf("after rejections: %s", got)
		}
		now = now.Add(time.Second)
		head := must[int64](t)(s.Head(ctx))
		confirmed := func() (all []string) {
			t.Helper()
			if err := s.Write(ctx, "looking", now, ada, func(x *store.Tx) error {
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
		s.Netboot.RecordBooterPosition(now, "b2", head)
		if got := strings.Join(confirmed(), ", "); got != "b1 has not, b2 has" {
			t.Errorf("confirmed: %s", got)
		}
		s.Netboot.RecordBooterPosition(now.Add(-store.BooterSilence), "b1", head) // its confirmations are removed with it
		if err := s.Netboot.DeleteBooter(ctx, now, ada, "b1"); err != nil {
			t.Fatal(err)
		}
		if got := strings.Join(confirmed(), ", "); got != "b2 has" {
			t.Errorf("confirmed after the removal: %s", got)
		}
		wantCode(t, s.Netboot.DeleteBooter(ctx, now, ada, "b1"), api.CodeNotFound)
		es := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "booter/b1"}))
		if len(es) != 1 || es[0].Action != "remove_booter" || es[0].Actor != "operator:ada" || !strings.Contains(string(es[0].Detail), `"sessions_lost":3`) {
			t.Errorf("audit: %+v", es)
		}
		reason := "booter b1, which held its connection, was removed"
		for _, c := range []struct {
			b     testMachine
			state api.RegistrationState
			away  string
		}{
			{waits, api.AwaitingSetup, reason}, {approved, api.AwaitingSetup, reason}, {taken, api.SettingUp, reason}, {other, api.AwaitingSetup, ""},
		} {
			if r := must[api.Registration](t)(s.Registration.Registration(ctx, c.b.uuid)); r.State != c.state || r.DisconnectReason != c.away {
				t.Errorf("%s: state %s, disconnect reason %q", c.b.serial, r.State, r.DisconnectReason)
			}
		}
		r := must[api.Registration](t)(s.Registration.Registration(ctx, approved.uuid))
		if want := "after the approval " + reason + "; an approval is valid for one connection only, and nothing was run on the machine: approve again when it reconnects"; r.LastSetupError != want ||
			countAuditEntries(t, s, store.RegistrationSubject(approved.uuid), lifecycle.Void) != 1 || countAuditEntries(t, s, store.RegistrationSubject(taken.uuid), lifecycle.Void) != 0 {
			t.Errorf("setup error: %q", r.LastSetupError)
		}

		// The booter returns with no confirmations, then reports its shutdown.
		reports("b1", false)
		if got := strings.Join(confirmed(), ", "); got != "b1 has not, b2 has" {
			t.Errorf("after its return: %s", got)
		}
		refused("after its return", "b1", "last reported 0s ago")
		reports("b1", true)
		if err := s.Netboot.DeleteBooter(ctx, now, ada, "b1"); err != nil {
			t.Errorf("after it reported its shutdown: %v", err)
		}
		if got := names(); got != "b2" {
			t.Errorf("remaining booters: %s", got)
		}
		checkStore(t, s)
	})
}

// TestSilentBooterSessionsEnd checks that a session ends when both its booter and its machine have
// been silent, before or during setup.
func TestSilentBooterSessionsEnd(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		waits, taken, late := machineNo(1), machineNo(2), machineNo(3)
		announceAndSurvey(t, s, waits, startTime)
		announceAndSurvey(t, s, taken, startTime)
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, taken.uuid, newApproval(t, s, taken, startTime)))
		var k capturedSecrets
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, startTime, booterCaller, taken.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, k.seal))
		reportedAt := startTime.Add(30 * time.Second)
		if err := s.Netboot.SaveBooterStatus(ctx, reportedAt, booterCaller, api.BooterStatus{Booter: "b1"}); err != nil {
			t.Fatal(err)
		}
		announceAndSurvey(t, s, late, reportedAt.Add(40*time.Second)) // this machine announced itself later
		for _, c := range []struct {
			after time.Duration
			lost  int
		}{{44 * time.Second, 0}, {46 * time.Second, 2}, {47 * time.Second, 0}} {
			if n := must[int](t)(s.Registration.EndSilentSessions(ctx, reportedAt.Add(c.after))); n != c.lost {
				t.Errorf("%s after the booter's report %d sessions were lost, want %d", c.after, n, c.lost)
			}
		}
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, late.uuid)); r.DisconnectReason != "" {
			t.Errorf("the machine that announced itself later is disconnected: %s", r.DisconnectReason)
		}
	})
}
