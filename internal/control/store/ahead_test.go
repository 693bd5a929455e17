package store

import (
	"errors"
	"testing"
	"time"
	"unsafe"

	"muster.internal/api"
	"muster.internal/api/module"
)

// TestPutOffByAClockAhead: what was put off while the clock was a year ahead is done
// once it has been set right, and not a year later.
func TestPutOffByAClockAhead(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx, ahead := t.Context(), start.Add(365*24*time.Hour)
		nodes := twoNodes(t, s)
		hooked := func(b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://one.example.net/"}}}}
			return b
		}
		b := s.mustSet(t, hooked(child(nil, "b1", nodes[:1], []string{"p1 placed"})))
		s.mustSet(t, hooked(child(b, "b2", nodes[:1], []string{"p1 lost"})))
		call := must[[]HookCall](t)(s.HooksDue(ctx, ahead))[0]
		if !must[bool](t)(s.TakeHook(ctx, ahead, call)) {
			t.Fatal("somebody else has it")
		}
		for _, failed := range []bool{false, true} { // who took it died, or it failed
			if failed {
				if err := s.HookDone(ctx, ahead, call, errors.New("no answer")); err != nil {
					t.Fatal(err)
				}
			}
			if due := must[[]HookCall](t)(s.HooksDue(ctx, start)); len(due) != 1 {
				t.Errorf("failed: %v: the webhook waits", failed)
			}
		}

		must[api.Provider](t)(s.AddProvider(ctx, start, ada, appProvider))
		must[api.Grant](t)(s.GrantNode(ctx, start, ada, nodes[0], api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		if err := s.GrantDone(ctx, ahead, must[[]GrantWork](t)(s.GrantsDue(ctx, ahead))[0], errors.New("no answer")); err != nil {
			t.Fatal(err)
		}
		if due := must[[]GrantWork](t)(s.GrantsDue(ctx, start)); len(due) != 1 {
			t.Error("the grant waits")
		}

		late := must[api.DeliveryFailure](t)(s.RealiseFailed(ctx, ahead, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if !Due(late, start) {
			t.Error("the node waits to be told")
		}
		again := must[api.DeliveryFailure](t)(s.RealiseFailed(ctx, start, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if again.Attempts != 2 || Due(again, start) || !Due(again, again.RetryAt) {
			t.Errorf("after the next try: %+v", again)
		}
	})
}

// TestChanceOfALeap: leases end by the clock on the wall. When that leaps forward,
// holders have had no chance to renew, however long the process has run.
func TestChanceOfALeap(t *testing.T) {
	var c chance
	now := time.Now()
	c.look(now)
	now = now.Add(time.Second)
	leapt := leap(now, time.Hour)
	if leapt.Sub(now) != 0 || leapt.Unix() != now.Unix()+3600 {
		t.Fatalf("%v has not leapt from %v", leapt, now)
	}
	if since := c.look(leapt); since.Unix() != leapt.Unix() {
		t.Errorf("they had their chance since %v, and it is %v", since, leapt)
	}
}

// leap is what time.Now tells when the wall clock is set forward: the reading of the
// monotonic clock beside it stays. There is no other way to make one.
func leap(at time.Time, by time.Duration) time.Time {
	(*struct {
		wall uint64 // seconds above bit 30
		ext  int64
		loc  *time.Location
	})(unsafe.Pointer(&at)).wall += uint64(by/time.Second) << 30
	return at
}
