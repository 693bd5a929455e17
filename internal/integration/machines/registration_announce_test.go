package machines_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// The cases cover how another connection under the machine's name affects an approval.
func TestSessionChangeVoidsApproval(t *testing.T) {
	mallory := api.SessionChange{Session: "s6", MAC: MachineNo(6).MAC, Source: "10.77.0.66"}
	refused := api.SessionChange{MAC: MachineNo(6).MAC, Source: "10.77.0.66", Reason: "its address is not the reserved one"}
	announce := func(session, key string) func(t *testing.T, s *Fixture, b Machine) {
		return func(t *testing.T, s *Fixture, b Machine) {
			a := b.Announcement(session)
			a.Source, a.PublicKey = "10.77.0.66", key
			Must[api.Announced](t)(s.Registration.SaveAnnouncement(t.Context(), StartTime, BooterCaller, a))
		}
	}
	changed := func(c api.SessionChange) func(t *testing.T, s *Fixture, b Machine) {
		return func(t *testing.T, s *Fixture, b Machine) {
			if err := s.Registration.SaveSessionChange(t.Context(), StartTime, BooterCaller, b.UUID, c); err != nil {
				t.Fatal(err)
			}
		}
	}
	takeover := func(key string) func(t *testing.T, s *Fixture, b Machine) {
		return func(t *testing.T, s *Fixture, b Machine) {
			changed(api.SessionChange{Session: "s6", MAC: b.MAC, Source: "10.77.0.66", PublicKey: key})(t, s, b)
		}
	}
	fromOtherNIC := func(t *testing.T, s *Fixture, b Machine) {
		a := b.Announcement("s6")
		a.MAC, a.Source, a.PublicKey = mallory.MAC, mallory.Source, "another"
		WantCode(t, ErrorOf(s.Registration.SaveAnnouncement(t.Context(), StartTime, BooterCaller, a)), api.CodeConflict)
		if r := Must[api.BootRecord](t)(s.Netboot.BootRecord(t.Context(), b.MAC)); !r.Conflict.IsCurrent(StartTime) {
			t.Errorf("the announcement is not shown as a conflict: %+v", r)
		}
	}
	withKey := mallory
	withKey.PublicKey = "another"
	lost := api.SessionChange{Lost: "s1", MAC: MachineNo(1).MAC, Reason: "its connection from 10.77.0.66 ended"}
	older := api.SessionChange{Lost: "s0", MAC: MachineNo(1).MAC}
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		for i, c := range []struct {
			name  string
			taken bool
			then  func(t *testing.T, s *Fixture, b Machine)
			want  api.RegistrationState
		}{
			{"same session again", false, announce("s1", PublicKey), api.SettingUp},
			{"another session, before the fetch", false, announce("s2", PublicKey), api.AwaitingSetup},
			{"another session and key, before the fetch", false, announce("s2", "another"), api.AwaitingSetup},
			{"same key after the fetch: a reconnection", true, announce("s2", PublicKey), api.SettingUp},
			{"another key after the fetch", true, announce("s2", "another"), api.AwaitingSetup},
			{"rejected connection, before the fetch", false, changed(refused), api.SettingUp},
			{"rejected connection after the fetch", true, changed(refused), api.SettingUp},
			{"another connection, before the fetch", false, takeover(""), api.AwaitingSetup},
			{"another connection and key after the fetch", true, takeover("another"), api.AwaitingSetup},
			{"a connection of another NIC, before the fetch", false, changed(mallory), api.SettingUp},
			{"a connection of another NIC after the fetch", true, changed(withKey), api.SettingUp},
			{"an announcement from another NIC, before the fetch", false, fromOtherNIC, api.SettingUp},
			{"an announcement from another NIC after the fetch", true, fromOtherNIC, api.SettingUp},
			{"its own session ended, before the fetch", false, changed(lost), api.AwaitingSetup},
			{"an older session ended, before the fetch", false, changed(older), api.SettingUp},
			{"its own session ended after the fetch", true, changed(lost), api.SettingUp},
		} {
			b := MachineNo(10 + i)
			AnnounceAndSurvey(t, s, b, StartTime)
			Must[api.SetupGrant](t)(s.Registration.SaveApproval(t.Context(), StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
			var k CapturedSecrets
			take := func() error {
				_, err := s.Registration.IssueBundle(t.Context(), StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, k.Seal)
				return err
			}
			if c.taken {
				if err := take(); err != nil {
					t.Fatal(err)
				}
			}
			c.then(t, s, b)
			r := Must[api.Registration](t)(s.Registration.Registration(t.Context(), b.UUID))
			if r.State != c.want {
				t.Errorf("%s: %s", c.name, r.State)
			}
			if void := c.want == api.AwaitingSetup; void {
				if !strings.Contains(r.LastSetupError, "10.77.0.66") || CountAuditEntries(t, s, store.RegistrationSubject(b.UUID), lifecycle.Void) != 1 {
					t.Errorf("%s: setup error %q", c.name, r.LastSetupError)
				}
				if err := take(); !api.IsCode(err, api.CodeConflict) {
					t.Errorf("%s: the bundle could still be fetched: %v", c.name, err)
				}
				if c.taken {
					_, err := s.CallerOf(t.Context(), StartTime, k.APIKey, "")
					WantCode(t, err, api.CodeUnauthenticated)
				}
			} else if c.taken {
				back := 0 // only an announcement on a new session counts as a reconnection
				if c.name == "same key after the fetch: a reconnection" {
					back = 1
				}
				if n := CountAuditEntries(t, s, store.RegistrationSubject(b.UUID), "reconnected"); n != back {
					t.Errorf("%s: %d reconnection entries", c.name, n)
				}
				o := api.SetupOutcome{Attempt: 1, Proof: k.Proof(b, 1)}
				if err := s.At(StartTime, BooterCaller).SetupComplete(t.Context(), b.UUID, o); err != nil {
					t.Errorf("%s: %v", c.name, err)
				}
			}
			CheckStore(t, s)
		}
	})
}

func TestApprovalMustMatchReviewedPlan(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		for name, c := range map[string]struct {
			change func(*registration.Approval)
			want   api.Code
		}{
			"another plan":    {func(a *registration.Approval) { a.ReviewedDigest = "sha256:other" }, api.CodeConflict},
			"another session": {func(a *registration.Approval) { a.Session.ID = "s2" }, api.CodeConflict},
			"another key":     {func(a *registration.Approval) { a.Session.PublicKey = "other" }, api.CodeConflict},
			"another survey":  {func(a *registration.Approval) { a.SurveyedAt = StartTime.Add(1e9) }, api.CodeConflict},
			"another image":   {func(a *registration.Approval) { a.Plan.Image = nil }, api.CodeConflict},
			"not confirmed":   {func(a *registration.Approval) { a.Confirmed = false }, api.CodeInvalid},
			"bad layout":      {func(a *registration.Approval) { a.LayoutValid = false }, api.CodeInvalid},
		} {
			a := BuildApproval(t.Context(), s, b, StartTime)
			c.change(&a)
			if _, err := s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, a); !api.IsCode(err, c.want) {
				t.Errorf("%s: %v", name, err)
			}
		}
		// After a disconnection, approval must wait until the machine reconnects and
		// its disks are surveyed again.
		good := BuildApproval(t.Context(), s, b, StartTime)
		if err := s.Registration.SaveSessionChange(ctx, StartTime, BooterCaller, b.UUID, api.SessionChange{Lost: "s1", MAC: b.MAC}); err != nil {
			t.Fatal(err)
		}
		_, err := s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, good)
		WantCode(t, err, api.CodeConflict)
		if a := Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, b.Announcement("s2"))); !a.Survey {
			t.Fatalf("%+v", a)
		}
		_, err = s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, good)
		WantCode(t, err, api.CodeConflict)
		err = s.Registration.RecordSurvey(ctx, StartTime, BooterCaller, b.UUID, api.Survey{Session: "s1", Disks: b.Disks()})
		WantCode(t, err, api.CodeConflict)
		CheckStore(t, s)
	})
}

// Reading the setup inputs writes nothing. In a state that allows no approval, it fails
// as an approval would.
func TestSetupInputs(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		p := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		b := MachineNo(1)
		_, err := s.Registration.SetupInputs(ctx, b.UUID)
		WantCode(t, err, api.CodeNotFound)
		AnnounceAndSurvey(t, s, b, StartTime)
		g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID))
		if g.Session.ID != "s1" || *g.Image != *p.EnrollmentImage || len(g.Registration.Disks) != len(b.Disks()) {
			t.Errorf("%+v", g)
		}
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		head := Must[int64](t)(s.Head(ctx))
		_, err = s.Registration.SetupInputs(ctx, b.UUID)
		var rejection *api.Problem
		if !errors.As(err, &rejection) || rejection.Code != api.CodeConflict || rejection.State != "setting_up" || !slices.Contains(rejection.Allowed, "cancel-setup") {
			t.Errorf("%v", err)
		}
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("a read advanced the audit log from %d to %d", head, now)
		}
	})
}

// Two machines with one UUID are never merged, and neither is set up by the other's
// approval.
func TestTwoMachinesWithOneUUID(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, twin := MachineNo(1), MachineNo(2)
		twin.UUID = b.UUID
		AnnounceAndSurvey(t, s, b, StartTime)
		before := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
		for range 3 { // it announces itself every minute
			_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, twin.Announcement("s2"))
			WantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), "another machine") {
				t.Errorf("the error gives no reason: %v", err)
			}
		}
		r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
		if r.Serial != b.Serial || r.SurveyedAt == nil || string(r.Sysinfo) != string(before.Sysinfo) {
			t.Fatalf("the registered machine was overwritten: %+v", r)
		}
		if len(r.Conflicts) != 1 || r.Conflicts[0].MAC != twin.MAC || r.Conflicts[0].Serial != twin.Serial || r.Conflicts[0].Reason == "" {
			t.Fatalf("conflicts: %+v", r.Conflicts)
		}
		if n := CountAuditEntries(t, s, store.RegistrationSubject(b.UUID), "conflict"); n != 1 {
			t.Errorf("%d conflict entries, want 1", n)
		}
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, twin.Announcement("s3"))
		WantCode(t, err, api.CodeConflict)
		if st := StateOf(t, s, b.UUID); st != api.SettingUp {
			t.Errorf("a conflicting machine ended the registered machine's setup: %s", st)
		}
		a := twin.Announcement("s4") // the same, but from the registered machine's NIC
		a.MAC = b.MAC
		_, err = s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a)
		WantCode(t, err, api.CodeConflict)
		if st := StateOf(t, s, b.UUID); st != api.AwaitingSetup {
			t.Errorf("an approval survived a second connection under the machine's name: %s", st)
		}
		CheckStore(t, s)
	})
}

func TestAnnouncementAfterSetupOnlyUpdatesLastSeen(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		CompleteSetup(t, s, b, StartTime)
		a := b.Announcement("s2")
		a.Sysinfo = []byte(strings.Replace(string(a.Sysinfo), "Standard PC", "Impostor PC", 1))
		head := Must[int64](t)(s.Head(ctx))
		got := Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime.Add(5e9), BooterCaller, a))
		r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
		if got.State != api.Approved || got.Survey || r.Product != "Standard PC" || !r.LastSeen.Equal(StartTime.Add(5e9)) {
			t.Fatalf("%+v %+v", got, r)
		}
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Error("a repeated announcement advanced the feed")
		}
		_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, api.Announcement{ServerUUID: b.UUID, MAC: b.MAC, Session: "s", Sysinfo: []byte(`{"UUID":"ffffffff-ffff-ffff-ffff-ffffffffffff"}`)})
		WantCode(t, err, api.CodeInvalid)
	})
}

// A machine that reconnected during its setup must be surveyed again on its new session
// before the next approval.
func TestReconnectDuringSetupRequiresNewSurvey(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		ok := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		approve := func(session string) {
			t.Helper()
			if got, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, b.Announcement(session)); err != nil || !got.Survey {
				t.Fatalf("no survey was requested on session %s: %v", session, err)
			}
			ok(nil, s.Registration.RecordSurvey(ctx, StartTime, BooterCaller, b.UUID, api.Survey{Session: session, Disks: b.Disks()}))
			ok(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(ctx, s, b, StartTime)))
		}
		ok(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.MAC}}))
		approve("s1")
		ok(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, new(CapturedSecrets).Seal))
		ok(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, b.Announcement("s2")))
		ok(nil, s.At(StartTime, BooterCaller).SetupFailed(ctx, b.UUID, api.SetupOutcome{Attempt: 1, Reason: "the script never came"}))
		approve("s2")
	})
}

func TestChangedDisksRequireNewSurvey(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		facts := inventory.Facts{UUID: b.UUID, Serial: b.Serial, MACs: []string{b.MAC}, AdminMAC: b.MAC, Disks: b.Disks()}
		for _, c := range []struct {
			name   string
			change func()
			survey bool
		}{
			{"a new session", func() {}, true},
			{"no change", func() {}, false},
			{"another fact", func() { facts.MemoryMiB = 4096 }, false},
			{"an unusable drive", func() { facts.Disks[0].Size, facts.Disks[0].Unusable = 0, "dead" }, true},
			{"still unusable", func() {}, false},
			{"a replaced drive", func() { facts.Disks[1].Serial = "NEW" }, true},
			{"a pulled drive", func() { facts.Disks = facts.Disks[1:] }, true},
		} {
			c.change()
			a := b.Announcement("s1")
			a.Sysinfo = facts.Sysinfo()
			got := Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a))
			_, m := LoadMachine(t, s, b.UUID)
			if got.Survey != c.survey || c.survey != (m.Registration.SurveyedAt == nil) {
				t.Errorf("%s: survey requested: %v; surveyed at %v", c.name, got.Survey, m.Registration.SurveyedAt)
			}
			survey := api.Survey{Session: "s1", Disks: facts.Disks}
			MustSucceed(t, s.Registration.RecordSurvey(ctx, StartTime, BooterCaller, b.UUID, survey))
		}
	})
}

// Anyone can send a boot request with one machine's MAC and another's UUID and serial number.
func TestSetupDoesNotTakeAnotherMachinesNIC(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, other, spare := MachineNo(1), MachineNo(2), MachineNo(3).MAC
		AnnounceAndSurvey(t, s, b, StartTime)
		AnnounceAndSurvey(t, s, other, StartTime)
		Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{
			{MAC: spare, Arch: 7, ServiceTag: b.Serial}, {MAC: other.MAC, Arch: 7, ServiceTag: b.Serial}}))
		g := Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		var k CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: g.Attempt, Session: "s1"}, k.Seal))
		o := api.SetupOutcome{Attempt: g.Attempt, Proof: k.Proof(b, g.Attempt), MACs: []string{b.MAC, other.MAC, spare}}
		if err := s.At(StartTime, BooterCaller).SetupComplete(ctx, b.UUID, o); err != nil {
			t.Fatal(err)
		}
		if got := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).MACs; strings.Join(got, " ") != b.MAC {
			t.Errorf("the machine has NICs %v, want only %s, which it has reported", got, b.MAC)
		}
	})
}
