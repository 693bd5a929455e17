package machines_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func slots(n int) *int { return &n }

func openWindow(t testing.TB, s *Fixture, k api.WindowKind, count *int) api.Window {
	t.Helper()
	return Must[api.Window](t)(s.At(StartTime, Ada).OpenWindow(t.Context(), k, api.OpenWindowRequest{Duration: 7200, Count: count}))
}

func TestWindows(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		for _, k := range api.WindowKinds {
			read := func(at time.Duration) api.Window {
				t.Helper()
				return Must[api.Window](t)(s.At(StartTime.Add(at), api.SystemCaller).Window(ctx, k))
			}
			if w := read(0); w.Open || w.OpenedBy != "" {
				t.Fatalf("never opened: %+v", w)
			}
			if err := s.At(StartTime, Ada).CloseWindow(ctx, k); err != nil {
				t.Fatal(err)
			}
			for _, n := range []api.OpenWindowRequest{{}, {Duration: -1}, {Duration: 60, Count: slots(0)}, {Duration: 60, Count: slots(-3)}, {Duration: 60, Count: slots(1_000_001)}} {
				_, err := s.At(StartTime, Ada).OpenWindow(ctx, k, n)
				WantCode(t, err, api.CodeInvalid)
			}
			w := Must[api.Window](t)(s.At(StartTime, Ada).OpenWindow(ctx, k, api.OpenWindowRequest{Duration: 30 * 24 * 3600}))
			if !w.Open || !w.Clamped || w.Duration != 86400 || !w.ClosesAt.Equal(StartTime.Add(24*time.Hour)) || w.Count != nil || w.Remaining != nil || w.OpenedBy != "operator:ada" {
				t.Fatalf("clamped: %+v", w)
			}
			w = Must[api.Window](t)(s.At(StartTime, Ada).OpenWindow(ctx, k, api.OpenWindowRequest{Duration: 60, Count: slots(3)}))
			if w.Clamped || w.Duration != 60 || *w.Count != 3 || *w.Remaining != 3 || w.Used != 0 {
				t.Fatalf("replaced: %+v", w)
			}
			if !read(59 * time.Second).Open {
				t.Error("closed too early")
			}
			// The window closes on time without the expiry pass, which only records it.
			if w := read(time.Minute); w.Open || w.Ended != api.WindowExpired || !w.EndedAt.Equal(StartTime.Add(time.Minute)) {
				t.Errorf("after the deadline: %+v", w)
			}
			if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(59*time.Second))); done != (expiry.Expired{}) {
				t.Errorf("too early: %+v", done)
			}
			for _, want := range []int{1, 0} {
				if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(time.Hour))); done != (expiry.Expired{Windows: want}) {
					t.Errorf("%+v, want %d windows", done, want)
				}
			}
			if w := read(2 * time.Hour); w.Open || w.Ended != api.WindowExpired || !w.EndedAt.Equal(StartTime.Add(time.Minute)) {
				t.Errorf("expired: %+v", w)
			}
			openWindow(t, s, k, nil)
			for range 2 {
				if err := s.At(StartTime, Ada).CloseWindow(ctx, k); err != nil {
					t.Fatal(err)
				}
			}
			var actions []string
			for _, e := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: registration.WindowSubject(k)})) {
				actions = append(actions, e.Action+" "+e.Actor)
			}
			if got, want := strings.Join(actions, ", "), "open_window operator:ada, open_window operator:ada, expire_window system, open_window operator:ada, close_window operator:ada"; got != want {
				t.Errorf("audit: %s\nwant   %s", got, want)
			}
		}
		_, err := s.At(StartTime, api.SystemCaller).Window(ctx, "garage")
		WantCode(t, err, api.CodeNotFound)
		CheckStore(t, s)
	})
}

// raceMachines enrolls machines concurrently and returns how many were admitted.
func raceMachines(t *testing.T, stores []*Fixture, machines int, enroll func(s *Fixture, b Machine) (in bool, err error)) int {
	t.Helper()
	var in atomic.Int64
	for i, err := range RunConcurrently(machines, func(i int) error {
		ok, err := enroll(stores[i%len(stores)], MachineNo(i))
		if ok {
			in.Add(1)
		}
		return err
	}) {
		if err != nil {
			t.Fatalf("machine %d: %v", i, err)
		}
	}
	return int(in.Load())
}

func registerRace(t *testing.T, stores ...*Fixture) {
	ctx, s := context.Background(), stores[0]
	openWindow(t, s, api.AutoApproveWindow, slots(10))
	n := raceMachines(t, stores, 100, func(s *Fixture, b Machine) (bool, error) {
		r, err := s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest())
		if err != nil {
			return false, err
		}
		if (r.State == api.Approved) == (r.ApprovalCode != "") || r.PollToken == "" {
			return false, fmt.Errorf("answered %+v", r)
		}
		st, err := s.Registration.PollRegistration(ctx, StartTime, Anonymous, r.PollToken)
		if err == nil && (st.State != r.State || (st.APIKey != "") != (r.State == api.Approved)) {
			err = fmt.Errorf("registered as %s, then %+v", r.State, st)
		}
		return r.State == api.Approved, err
	})
	approved := Must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{State: api.Approved}))
	pending := Must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{State: api.Pending}))
	w := Must[api.Window](t)(s.At(StartTime, api.SystemCaller).Window(ctx, api.AutoApproveWindow))
	taken := CountAuditEntries(t, s, registration.WindowSubject(api.AutoApproveWindow), "take_slot")
	t.Logf("100 machines, 10 slots: %d approved, %d pending with a code, %d slots in the audit", len(approved), len(pending), taken)
	if n != 10 || len(approved) != 10 || len(pending) != 90 || taken != 10 || w.Open || w.Ended != api.WindowUsedUp || w.Used != 10 {
		t.Errorf("%d approved; window %+v", n, w)
	}
	for _, r := range approved {
		if r.EnrollmentMethod != api.EnrollByWindow || r.NodeID == "" {
			t.Errorf("%+v", r)
		}
	}
	CheckStore(t, s)
}

func announceRace(t *testing.T, stores ...*Fixture) {
	ctx, s := context.Background(), stores[0]
	p := SitePolicy()
	p.AutoEnroll = false
	Must[api.Image](t)(s.Images.SaveImage(ctx, StartTime, Ada, api.Image{Name: "enroll", Kind: api.LinuxImage, Digest: DigestNo(1)}, false))
	Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, p))
	openWindow(t, s, api.EnrollmentWindow, slots(10))
	n := raceMachines(t, stores, 100, func(s *Fixture, b Machine) (bool, error) {
		a, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, b.Announcement("s1"))
		switch {
		case api.IsCode(err, api.CodeForbidden):
			if !strings.Contains(err.Error(), "muster auth window open enrollment") {
				return false, err
			}
			return false, nil
		case err == nil && a.State != api.AwaitingSetup:
			err = fmt.Errorf("answered %+v", a)
		}
		return err == nil, err
	})
	all := Must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{}))
	w := Must[api.Window](t)(s.At(StartTime, api.SystemCaller).Window(ctx, api.EnrollmentWindow))
	t.Logf("100 machines, 10 slots: %d announced, %d rejected", n, 100-n)
	if n != 10 || len(all) != 10 || w.Open || w.Used != 10 {
		t.Errorf("%d registrations, window %+v", len(all), w)
	}
	for _, r := range all {
		if r.State != api.AwaitingSetup || r.BoundKeyID != "" {
			t.Errorf("an enrollment window approved a machine: %+v", r)
		}
		// An admitted machine stays admitted after the window closes.
		b := Machine{UUID: r.ServerUUID, MAC: r.MACs[0], Serial: r.Serial}
		if a := Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime.Add(48*time.Hour), BooterCaller, b.Announcement("s2"))); a.State != api.AwaitingSetup {
			t.Errorf("%+v", a)
		}
	}
	CheckStore(t, s)
}

func TestConcurrentRegistrationsRespectWindowSlots(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) { registerRace(t, s) })
	t.Run("two processes", func(t *testing.T) {
		url := PostgresURL(t)
		registerRace(t, NewFixture(t, url), NewFixture(t, url))
	})
}

func TestConcurrentAnnouncementsRespectWindowSlots(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) { announceRace(t, s) })
	t.Run("two processes", func(t *testing.T) {
		url := PostgresURL(t)
		announceRace(t, NewFixture(t, url), NewFixture(t, url))
	})
}

// A window approves machines that are already pending, but never one that was disabled.
func TestWindowSkipsDisabledMachines(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		waiting, prev, gone := MachineNo(1), MachineNo(2), MachineNo(3)
		register := func(b Machine) api.RegisterReply {
			t.Helper()
			return Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest()))
		}
		old := register(waiting)
		for _, b := range []Machine{prev, gone} {
			Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: register(b).ApprovalCode}))
			Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		}
		register(prev) // pending again, but still marked as once disabled
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, gone.UUID, gone.UUID); err != nil {
			t.Fatal(err)
		}
		openWindow(t, s, api.AutoApproveWindow, slots(2))
		for range 2 {
			if r := register(prev); r.State != api.Pending || r.ApprovalCode == "" {
				t.Fatalf("the window approved a machine that was disabled: %+v", r)
			}
		}
		r := register(waiting)
		if r.State != api.Approved || r.ApprovalCode != "" {
			t.Fatalf("a pending machine: %+v", r)
		}
		_, err := s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: old.ApprovalCode})
		WantCode(t, err, api.CodeNotFound)
		_, err = s.Registration.PollRegistration(ctx, StartTime, Anonymous, old.PollToken)
		WantCode(t, err, api.CodeNotFound)
		first := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, r.PollToken))
		again := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, r.PollToken))
		if first.APIKey == "" || again.APIKey != "" || !again.Delivered {
			t.Errorf("delivered %+v, then %+v", first, again)
		}
		_, err = s.Registration.SaveRegistration(ctx, StartTime, Anonymous, waiting.RegisterRequest())
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "--as") || !strings.Contains(err.Error(), "disable") {
			t.Errorf("the error names no remedy: %v", err)
		}
		// A deleted machine counts as new, and takes the last slot.
		if r := register(gone); r.State != api.Approved {
			t.Fatalf("%+v", r)
		}
		if w := Must[api.Window](t)(s.At(StartTime, api.SystemCaller).Window(ctx, api.AutoApproveWindow)); w.Open || w.Ended != api.WindowUsedUp {
			t.Errorf("%+v", w)
		}
		if r := register(MachineNo(4)); r.State != api.Pending {
			t.Errorf("%+v", r)
		}
		// An operator can still approve the machine that was disabled.
		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: register(prev).ApprovalCode}))
		CheckStore(t, s)
	})
}

// A window admits no machine after its closing time, even if the expiry pass has not
// run.
func TestWindowClosesOnTime(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		openWindow(t, s, api.AutoApproveWindow, nil)
		ctx := t.Context()
		for i, c := range []struct {
			at   time.Duration
			want api.RegistrationState
		}{{7199 * time.Second, api.Approved}, {7200 * time.Second, api.Pending}} {
			if r := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime.Add(c.at), Anonymous, MachineNo(i).RegisterRequest())); r.State != c.want {
				t.Errorf("at %s: %s", c.at, r.State)
			}
		}
		CheckStore(t, s)
	})
}
