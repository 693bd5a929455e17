package fleet

import (
	"errors"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/control/fleet/planning"
)

// TestPutOffByAClockAhead checks that retries scheduled while the clock was a year
// ahead become due as soon as it is corrected.
func TestPutOffByAClockAhead(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, ahead := t.Context(), start.Add(365*24*time.Hour)
		nodes := twoNodes(t, s)
		hooked := func(b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://one.example.net/"}}}}
			return b
		}
		b := s.mustSet(t, hooked(child(nil, "b1", nodes[:1], []string{"p1 placed"})))
		s.mustSet(t, hooked(child(b, "b2", nodes[:1], []string{"p1 lost"})))
		call := must[[]planning.HookCall](t)(s.HooksDue(ctx, ahead))[0]
		if !must[bool](t)(s.TakeHook(ctx, ahead, call)) {
			t.Fatal("cannot lease the webhook call")
		}
		for _, failed := range []bool{false, true} { // the lease holder died, or the call failed
			if failed {
				if err := s.HookDone(ctx, ahead, call, errors.New("no answer")); err != nil {
					t.Fatal(err)
				}
			}
			if due := must[[]planning.HookCall](t)(s.HooksDue(ctx, start)); len(due) != 1 {
				t.Errorf("failed=%v: the webhook call is not due", failed)
			}
		}

		must[api.Provider](t)(s.AddProvider(ctx, start, ada, appProvider))
		must[api.Grant](t)(s.GrantNode(ctx, start, ada, nodes[0], api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		if err := s.GrantDone(ctx, ahead, must[[]delivery.GrantWork](t)(s.GrantsDue(ctx, ahead))[0], errors.New("no answer")); err != nil {
			t.Fatal(err)
		}
		if due := must[[]delivery.GrantWork](t)(s.GrantsDue(ctx, start)); len(due) != 1 {
			t.Error("the grant is not due")
		}

		late := must[api.DeliveryFailure](t)(s.RealiseFailed(ctx, ahead, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if !planning.Due(late, start) {
			t.Error("the delivery is not due")
		}
		again := must[api.DeliveryFailure](t)(s.RealiseFailed(ctx, start, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if again.Attempts != 2 || planning.Due(again, start) || !planning.Due(again, again.RetryAt) {
			t.Errorf("after the next attempt: %+v", again)
		}
	})
}
