package fleet

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// The cases cover how another connection under the machine's name affects an approval.
func TestSessionChangeVoidsApproval(t *testing.T) {
	mallory := api.SessionChange{Session: "s6", MAC: machineNo(6).mac, Source: "10.77.0.66"}
	refused := api.SessionChange{MAC: machineNo(6).mac, Source: "10.77.0.66", Reason: "its address is not the reserved one"}
	announce := func(session, key string) func(t *testing.T, s *Fleet, b testMachine) {
		return func(t *testing.T, s *Fleet, b testMachine) {
			a := b.announcement(session)
			a.Source, a.PublicKey = "10.77.0.66", key
			must[api.Announced](t)(s.Registration.SaveAnnouncement(t.Context(), startTime, booterCaller, a))
		}
	}
	changed := func(c api.SessionChange) func(t *testing.T, s *Fleet, b testMachine) {
		return func(t *testing.T, s *Fleet, b testMachine) {
			if err := s.Registration.SaveSessionChange(t.Context(), startTime, booterCaller, b.uuid, c); err != nil {
				t.Fatal(err)
			}
		}
	}
	withKey := mallory
	withKey.PublicKey = "another"
	lost := api.SessionChange{Lost: "s1", MAC: machineNo(1).mac, Reason: "its connection from 10.77.0.66 ended"}
	older := api.SessionChange{Lost: "s0", MAC: machineNo(1).mac}
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		for i, c := range []struct {
			name  string
			taken bool
			then  func(t *testing.T, s *Fleet, b testMachine)
			want  api.RegistrationState
		}{
			{"same session again", false, announce("s1", publicKey), api.SettingUp},
			{"another session, before the fetch", false, announce("s2", publicKey), api.AwaitingSetup},
			{"another session and key, before the fetch", false, announce("s2", "another"), api.AwaitingSetup},
			{"same key after the fetch: a reconnection", true, announce("s2", publicKey), api.SettingUp},
			{"another key after the fetch", true, announce("s2", "another"), api.AwaitingSetup},
			{"rejected connection, before the fetch", false, changed(refused), api.AwaitingSetup},
			{"rejected connection after the fetch", true, changed(refused), api.SettingUp},
			{"another connection, before the fetch", false, changed(mallory), api.AwaitingSetup},
			{"another connection and key after the fetch", true, changed(withKey), api.AwaitingSetup},
			{"its own session ended, before the fetch", false, changed(lost), api.AwaitingSetup},
			{"an older session ended, before the fetch", false, changed(older), api.SettingUp},
			{"its own session ended after the fetch", true, changed(lost), api.SettingUp},
		} {
			b := machineNo(10 + i)
			announceAndSurvey(t, s, b, startTime)
			must[api.SetupGrant](t)(s.Registration.SaveApproval(t.Context(), startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
			var k capturedSecrets
			take := func() error {
				_, err := s.Registration.IssueBundle(t.Context(), startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, k.seal)
				return err
			}
			if c.taken {
				if err := take(); err != nil {
					t.Fatal(err)
				}
			}
			c.then(t, s, b)
			r := must[api.Registration](t)(s.Registration.Registration(t.Context(), b.uuid))
			if r.State != c.want {
				t.Errorf("%s: %s", c.name, r.State)
			}
			if void := c.want == api.AwaitingSetup; void {
				if !strings.Contains(r.LastSetupError, "10.77.0.66") || countAuditEntries(t, s, store.RegistrationSubject(b.uuid), lifecycle.Void) != 1 {
					t.Errorf("%s: setup error %q", c.name, r.LastSetupError)
				}
				if err := take(); !api.IsCode(err, api.CodeConflict) {
					t.Errorf("%s: the bundle could still be fetched: %v", c.name, err)
				}
				if c.taken {
					_, err := s.Auth.VerifySecret(t.Context(), startTime, k.APIKey, "")
					wantCode(t, err, api.CodeUnauthenticated)
				}
			} else if c.taken {
				back := 0 // only an announcement on a new session counts as a reconnection
				if c.name == "same key after the fetch: a reconnection" {
					back = 1
				}
				if n := countAuditEntries(t, s, store.RegistrationSubject(b.uuid), "reconnected"); n != back {
					t.Errorf("%s: %d reconnection entries", c.name, n)
				}
				o := api.SetupOutcome{Epoch: 1, Proof: k.proof(b, 1)}
				if err := s.At(startTime, booterCaller).SetupComplete(t.Context(), b.uuid, o); err != nil {
					t.Errorf("%s: %v", c.name, err)
				}
			}
			checkStore(t, s)
		}
	})
}

func TestApprovalMustMatchReviewedPlan(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		announceAndSurvey(t, s, b, startTime)
		for name, c := range map[string]struct {
			change func(*registration.Approval)
			want   api.Code
		}{
			"another plan":    {func(a *registration.Approval) { a.ReviewedDigest = "sha256:other" }, api.CodeConflict},
			"another session": {func(a *registration.Approval) { a.Session.ID = "s2" }, api.CodeConflict},
			"another key":     {func(a *registration.Approval) { a.Session.PublicKey = "other" }, api.CodeConflict},
			"another survey":  {func(a *registration.Approval) { a.SurveyedAt = startTime.Add(1e9) }, api.CodeConflict},
			"another image":   {func(a *registration.Approval) { a.Plan.Image = nil }, api.CodeConflict},
			"not confirmed":   {func(a *registration.Approval) { a.Confirmed = false }, api.CodeInvalid},
			"bad layout":      {func(a *registration.Approval) { a.LayoutValid = false }, api.CodeInvalid},
		} {
			a := newApproval(t, s, b, startTime)
			c.change(&a)
			if _, err := s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, a); !api.IsCode(err, c.want) {
				t.Errorf("%s: %v", name, err)
			}
		}
		// After a disconnection, approval must wait until the machine reconnects and
		// its disks are surveyed again.
		good := newApproval(t, s, b, startTime)
		if err := s.Registration.SaveSessionChange(ctx, startTime, booterCaller, b.uuid, api.SessionChange{Lost: "s1", MAC: b.mac}); err != nil {
			t.Fatal(err)
		}
		_, err := s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, good)
		wantCode(t, err, api.CodeConflict)
		if a := must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s2"))); !a.Survey {
			t.Fatalf("%+v", a)
		}
		_, err = s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, good)
		wantCode(t, err, api.CodeConflict)
		err = s.Registration.RecordSurvey(ctx, startTime, booterCaller, b.uuid, api.Survey{Session: "s1", Disks: b.disks()})
		wantCode(t, err, api.CodeConflict)
		checkStore(t, s)
	})
}

// Reading the setup inputs writes nothing. In a state that allows no approval, it fails
// as an approval would.
func TestSetupInputs(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		p := must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		b := machineNo(1)
		_, err := s.Registration.SetupInputs(ctx, b.uuid)
		wantCode(t, err, api.CodeNotFound)
		announceAndSurvey(t, s, b, startTime)
		g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.uuid))
		if g.Session.ID != "s1" || *g.Image != *p.EnrollmentImage || len(g.Registration.Disks) != len(b.disks()) {
			t.Errorf("%+v", g)
		}
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		head := must[int64](t)(s.Head(ctx))
		_, err = s.Registration.SetupInputs(ctx, b.uuid)
		var rejection *api.Problem
		if !errors.As(err, &rejection) || rejection.Code != api.CodeConflict || rejection.State != "setting_up" || !slices.Contains(rejection.Allowed, "cancel-setup") {
			t.Errorf("%v", err)
		}
		if now := must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("a read advanced the audit log from %d to %d", head, now)
		}
	})
}

// Two machines with one UUID are never merged, and neither is set up by the other's
// approval.
func TestTwoMachinesWithOneUUID(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, twin := machineNo(1), machineNo(2)
		twin.uuid = b.uuid
		announceAndSurvey(t, s, b, startTime)
		before := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
		for range 3 { // it announces itself every minute
			_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, twin.announcement("s2"))
			wantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), "another machine") {
				t.Errorf("the error gives no reason: %v", err)
			}
		}
		r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
		if r.Serial != b.serial || r.SurveyedAt == nil || string(r.Sysinfo) != string(before.Sysinfo) {
			t.Fatalf("the registered machine was overwritten: %+v", r)
		}
		if len(r.Conflicts) != 1 || r.Conflicts[0].MAC != twin.mac || r.Conflicts[0].Serial != twin.serial || r.Conflicts[0].Reason == "" {
			t.Fatalf("conflicts: %+v", r.Conflicts)
		}
		if n := countAuditEntries(t, s, store.RegistrationSubject(b.uuid), "conflict"); n != 1 {
			t.Errorf("%d conflict entries, want 1", n)
		}
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, twin.announcement("s3"))
		wantCode(t, err, api.CodeConflict)
		if st := stateOf(t, s, b.uuid); st != api.SettingUp {
			t.Errorf("a conflicting machine ended the registered machine's setup: %s", st)
		}
		a := twin.announcement("s4") // the same, but from the registered machine's NIC
		a.MAC = b.mac
		_, err = s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, a)
		wantCode(t, err, api.CodeConflict)
		if st := stateOf(t, s, b.uuid); st != api.AwaitingSetup {
			t.Errorf("an approval survived a second connection under the machine's name: %s", st)
		}
		checkStore(t, s)
	})
}

func TestAnnouncementAfterSetupOnlyUpdatesLastSeen(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		announceAndSurvey(t, s, b, startTime)
		completeSetup(t, s, b, startTime)
		a := b.announcement("s2")
		a.Sysinfo = []byte(strings.Replace(string(a.Sysinfo), "Standard PC", "Impostor PC", 1))
		head := must[int64](t)(s.Head(ctx))
		got := must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime.Add(5e9), booterCaller, a))
		r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
		if got.State != api.Approved || got.Survey || r.Product != "Standard PC" || !r.LastSeen.Equal(startTime.Add(5e9)) {
			t.Fatalf("%+v %+v", got, r)
		}
		if now := must[int64](t)(s.Head(ctx)); now != head {
			t.Error("a repeated announcement advanced the feed")
		}
		_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, api.Announcement{ServerUUID: b.uuid, MAC: b.mac, Session: "s", Sysinfo: []byte(`{"UUID":"ffffffff-ffff-ffff-ffff-ffffffffffff"}`)})
		wantCode(t, err, api.CodeInvalid)
	})
}

// A machine that reconnected during its setup must be surveyed again on its new session
// before the next approval.
func TestReconnectDuringSetupRequiresNewSurvey(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		ok := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		approve := func(session string) {
			t.Helper()
			if got, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement(session)); err != nil || !got.Survey {
				t.Fatalf("no survey was requested on session %s: %v", session, err)
			}
			ok(nil, s.Registration.RecordSurvey(ctx, startTime, booterCaller, b.uuid, api.Survey{Session: session, Disks: b.disks()}))
			ok(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, buildApproval(ctx, s, b, startTime)))
		}
		ok(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: b.mac}}))
		approve("s1")
		ok(s.Registration.IssueBundle(ctx, startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, new(capturedSecrets).seal))
		ok(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s2")))
		ok(nil, s.Registration.SaveSetupFailure(ctx, startTime, booterCaller, b.uuid, api.SetupOutcome{Epoch: 1, Reason: "the script never came"}))
		approve("s2")
	})
}

// Anyone can send a boot request with one machine's MAC and another's UUID and serial number.
func TestSetupDoesNotTakeAnotherMachinesNIC(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, other, spare := machineNo(1), machineNo(2), machineNo(3).mac
		announceAndSurvey(t, s, b, startTime)
		announceAndSurvey(t, s, other, startTime)
		must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{
			{MAC: spare, Arch: 7, ServiceTag: b.serial}, {MAC: other.mac, Arch: 7, ServiceTag: b.serial}}))
		g := must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		var k capturedSecrets
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: g.Epoch, Session: "s1"}, k.seal))
		o := api.SetupOutcome{Epoch: g.Epoch, Proof: k.proof(b, g.Epoch), MACs: []string{b.mac, other.mac, spare}}
		if err := s.At(startTime, booterCaller).SetupComplete(ctx, b.uuid, o); err != nil {
			t.Fatal(err)
		}
		if got := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).MACs; strings.Join(got, " ") != b.mac+" "+spare {
			t.Errorf("the machine has NICs %v, want %s and %s", got, b.mac, spare)
		}
	})
}
