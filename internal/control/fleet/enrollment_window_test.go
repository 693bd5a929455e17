package fleet

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/domain/lifecycle"
)

func slots(n int) *int { return &n }

func openWindow(t testing.TB, s *Fleet, k api.WindowKind, count *int) api.Window {
	t.Helper()
	return must[api.Window](t)(s.OpenWindow(t.Context(), start, ada, k, api.OpenWindowRequest{Duration: 7200, Count: count}))
}

func TestWindows(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		for _, k := range api.WindowKinds {
			read := func(at time.Duration) api.Window {
				t.Helper()
				return must[api.Window](t)(s.Window(ctx, start.Add(at), k))
			}
			if w := read(0); w.Open || w.OpenedBy != "" {
				t.Fatalf("never opened: %+v", w)
			}
			if err := s.CloseWindow(ctx, start, ada, k); err != nil {
				t.Fatal(err)
			}
			for _, n := range []api.OpenWindowRequest{{}, {Duration: -1}, {Duration: 60, Count: slots(0)}, {Duration: 60, Count: slots(-3)}, {Duration: 60, Count: slots(1_000_001)}} {
				_, err := s.OpenWindow(ctx, start, ada, k, n)
				wantCode(t, err, api.CodeInvalid)
			}
			w := must[api.Window](t)(s.OpenWindow(ctx, start, ada, k, api.OpenWindowRequest{Duration: 30 * 24 * 3600}))
			if !w.Open || !w.Clamped || w.Duration != 86400 || !w.ClosesAt.Equal(start.Add(24*time.Hour)) || w.Count != nil || w.Remaining != nil || w.OpenedBy != "operator:ada" {
				t.Fatalf("clamped: %+v", w)
			}
			w = must[api.Window](t)(s.OpenWindow(ctx, start, ada, k, api.OpenWindowRequest{Duration: 60, Count: slots(3)}))
			if w.Clamped || w.Duration != 60 || *w.Count != 3 || *w.Remaining != 3 || w.Used != 0 {
				t.Fatalf("replaced: %+v", w)
			}
			if !read(59 * time.Second).Open {
				t.Error("closed too early")
			}
			// The window closes on time without the expiry pass, which only records it.
			if w := read(time.Minute); w.Open || w.Ended != api.WindowExpired || !w.EndedAt.Equal(start.Add(time.Minute)) {
				t.Errorf("after the deadline: %+v", w)
			}
			if done := must[Expired](t)(s.Expire(ctx, start.Add(59*time.Second))); done != (Expired{}) {
				t.Errorf("too early: %+v", done)
			}
			for _, want := range []int{1, 0} {
				if done := must[Expired](t)(s.Expire(ctx, start.Add(time.Hour))); done != (Expired{Windows: want}) {
					t.Errorf("%+v, want %d windows", done, want)
				}
			}
			if w := read(2 * time.Hour); w.Open || w.Ended != api.WindowExpired || !w.EndedAt.Equal(start.Add(time.Minute)) {
				t.Errorf("expired: %+v", w)
			}
			openWindow(t, s, k, nil)
			for range 2 {
				if err := s.CloseWindow(ctx, start, ada, k); err != nil {
					t.Fatal(err)
				}
			}
			var said []string
			for _, e := range must[[]api.AuditEntry](t)(s.Audit(ctx, api.AuditFilter{Subject: registration.WindowSubject(k)})) {
				said = append(said, e.Action+" "+e.Actor)
			}
			if got, want := strings.Join(said, ", "), "open_window operator:ada, open_window operator:ada, expire_window clock, open_window operator:ada, close_window operator:ada"; got != want {
				t.Errorf("audit: %s\nwant   %s", got, want)
			}
		}
		_, err := s.Window(ctx, start, "garage")
		wantCode(t, err, api.CodeNotFound)
		healthy(t, s)
	})
}

// race enrolls machines concurrently and returns how many were admitted.
func race(t *testing.T, stores []*Fleet, machines int, knock func(s *Fleet, b box) (in bool, err error)) int {
	t.Helper()
	var in atomic.Int64
	for i, err := range together(machines, func(i int) error {
		ok, err := knock(stores[i%len(stores)], boxNo(i))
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

func registerRace(t *testing.T, stores ...*Fleet) {
	ctx, s := context.Background(), stores[0]
	openWindow(t, s, api.AutoApproveWindow, slots(10))
	n := race(t, stores, 100, func(s *Fleet, b box) (bool, error) {
		r, err := s.Register(ctx, start, nobody, b.request())
		if err != nil {
			return false, err
		}
		if (r.State == api.Approved) == (r.ClaimCode != "") || r.PollToken == "" {
			return false, fmt.Errorf("answered %+v", r)
		}
		st, err := s.RegisterStatus(ctx, start, nobody, r.PollToken)
		if err == nil && (st.State != r.State || (st.APIKey != "") != (r.State == api.Approved)) {
			err = fmt.Errorf("registered as %s, then %+v", r.State, st)
		}
		return r.State == api.Approved, err
	})
	approved := must[[]api.Registration](t)(s.Registrations(ctx, api.RegistrationFilter{State: api.Approved}))
	pending := must[[]api.Registration](t)(s.Registrations(ctx, api.RegistrationFilter{State: api.Pending}))
	w := must[api.Window](t)(s.Window(ctx, start, api.AutoApproveWindow))
	taken := entries(t, s, registration.WindowSubject(api.AutoApproveWindow), "take_slot")
	t.Logf("100 machines, 10 slots: %d approved, %d pending with a code, %d slots in the audit", len(approved), len(pending), taken)
	if n != 10 || len(approved) != 10 || len(pending) != 90 || taken != 10 || w.Open || w.Ended != api.WindowUsedUp || w.Used != 10 {
		t.Errorf("%d approved; window %+v", n, w)
	}
	for _, r := range approved {
		if r.EnrollmentMethod != api.EnrollByWindow || r.NodeID == "" {
			t.Errorf("%+v", r)
		}
	}
	healthy(t, s)
}

func announceRace(t *testing.T, stores ...*Fleet) {
	ctx, s := context.Background(), stores[0]
	p := testPolicy()
	p.AutoEnroll = false
	must[api.Image](t)(s.AddImage(ctx, start, ada, api.Image{Name: "enroll", Kind: api.LinuxImage, Digest: digestNo(1)}))
	must[api.BootPolicy](t)(s.SetBootPolicy(ctx, start, ada, p))
	openWindow(t, s, api.EnrollmentWindow, slots(10))
	n := race(t, stores, 100, func(s *Fleet, b box) (bool, error) {
		a, err := s.Announce(ctx, start, booterCaller, b.announcement("s1"))
		switch {
		case api.IsCode(err, api.CodeForbidden):
			if !strings.Contains(err.Error(), "muster window open enrollment") {
				return false, err
			}
			return false, nil
		case err == nil && a.State != api.AwaitingSetup:
			err = fmt.Errorf("answered %+v", a)
		}
		return err == nil, err
	})
	all := must[[]api.Registration](t)(s.Registrations(ctx, api.RegistrationFilter{}))
	w := must[api.Window](t)(s.Window(ctx, start, api.EnrollmentWindow))
	t.Logf("100 machines, 10 slots: %d announced, %d rejected", n, 100-n)
	if n != 10 || len(all) != 10 || w.Open || w.Used != 10 {
		t.Errorf("%d registrations, window %+v", len(all), w)
	}
	for _, r := range all {
		if r.State != api.AwaitingSetup || r.BoundKeyID != "" {
			t.Errorf("an enrollment window approved a machine: %+v", r)
		}
		// An admitted machine stays admitted after the window closes.
		b := box{r.ServerUUID, r.MACs[0], r.Serial}
		if a := must[api.Announced](t)(s.Announce(ctx, start.Add(48*time.Hour), booterCaller, b.announcement("s2"))); a.State != api.AwaitingSetup {
			t.Errorf("%+v", a)
		}
	}
	healthy(t, s)
}

func TestHundredMachinesTenSlots(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) { registerRace(t, s) })
	t.Run("two processes", func(t *testing.T) {
		url := postgresURL(t)
		registerRace(t, open(t, url), open(t, url))
	})
}

func TestHundredAnnouncementsTenSlots(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) { announceRace(t, s) })
	t.Run("two processes", func(t *testing.T) {
		url := postgresURL(t)
		announceRace(t, open(t, url), open(t, url))
	})
}

// A window approves machines that are already pending, but never one that was disabled.
func TestWhomAWindowTakes(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		waiting, was, gone := boxNo(1), boxNo(2), boxNo(3)
		register := func(b box) api.RegisterReply {
			t.Helper()
			return must[api.RegisterReply](t)(s.Register(ctx, start, nobody, b.request()))
		}
		old := register(waiting)
		for _, b := range []box{was, gone} {
			must[api.Registration](t)(s.ApproveCode(ctx, start, ada, register(b).ClaimCode))
			must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.Disable))
		}
		register(was) // pending again, but still marked as once disabled
		if err := s.DeleteRegistration(ctx, start, ada, gone.uuid); err != nil {
			t.Fatal(err)
		}
		openWindow(t, s, api.AutoApproveWindow, slots(2))
		for range 2 {
			if r := register(was); r.State != api.Pending || r.ClaimCode == "" {
				t.Fatalf("the window approved a machine that was disabled: %+v", r)
			}
		}
		r := register(waiting)
		if r.State != api.Approved || r.ClaimCode != "" {
			t.Fatalf("a pending machine: %+v", r)
		}
		_, err := s.ApproveCode(ctx, start, ada, old.ClaimCode)
		wantCode(t, err, api.CodeNotFound)
		_, err = s.RegisterStatus(ctx, start, nobody, old.PollToken)
		wantCode(t, err, api.CodeNotFound)
		first := must[api.RegisterStatus](t)(s.RegisterStatus(ctx, start, nobody, r.PollToken))
		again := must[api.RegisterStatus](t)(s.RegisterStatus(ctx, start, nobody, r.PollToken))
		if first.APIKey == "" || again.APIKey != "" || !again.Delivered {
			t.Errorf("delivered %+v, then %+v", first, again)
		}
		_, err = s.Register(ctx, start, nobody, waiting.request())
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "--as") || !strings.Contains(err.Error(), "disable") {
			t.Errorf("the error names no remedy: %v", err)
		}
		// A deleted machine counts as new, and takes the last slot.
		if r := register(gone); r.State != api.Approved {
			t.Fatalf("%+v", r)
		}
		if w := must[api.Window](t)(s.Window(ctx, start, api.AutoApproveWindow)); w.Open || w.Ended != api.WindowUsedUp {
			t.Errorf("%+v", w)
		}
		if r := register(boxNo(4)); r.State != api.Pending {
			t.Errorf("%+v", r)
		}
		// An operator can still approve the machine that was disabled.
		must[api.Registration](t)(s.ApproveCode(ctx, start, ada, register(was).ClaimCode))
		healthy(t, s)
	})
}

// A window admits no machine after its closing time, even if the expiry pass has not
// run.
func TestAWindowEndsByItself(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		openWindow(t, s, api.AutoApproveWindow, nil)
		ctx := t.Context()
		for i, c := range []struct {
			at   time.Duration
			want api.RegistrationState
		}{{7199 * time.Second, api.Approved}, {7200 * time.Second, api.Pending}} {
			if r := must[api.RegisterReply](t)(s.Register(ctx, start.Add(c.at), nobody, boxNo(i).request())); r.State != c.want {
				t.Errorf("at %s: %s", c.at, r.State)
			}
		}
		healthy(t, s)
	})
}
