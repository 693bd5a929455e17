package fleet

import (
	"errors"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/planning"
)

// TestRetriesAreDueAfterClockCorrection checks that retries scheduled while the clock was a year
// ahead become due as soon as it is corrected.
func TestRetriesAreDueAfterClockCorrection(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, ahead := t.Context(), startTime.Add(365*24*time.Hour)
		nodes := twoNodes(t, s)
		hooked := func(b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://one.example.net/"}}}}
			return b
		}
		b := s.mustSetTarget(t, hooked(childBlueprint(nil, "b1", nodes[:1], []string{"p1 placed"})))
		s.mustSetTarget(t, hooked(childBlueprint(b, "b2", nodes[:1], []string{"p1 lost"})))
		call := s.leaseHookCall(t, ahead)
		for _, failed := range []bool{false, true} { // the lease holder died, or the call failed
			if failed {
				if err := s.Webhooks.RecordWebhookResult(ctx, ahead, call, rejected); err != nil {
					t.Fatal(err)
				}
			}
			if due := s.dueReceivers(t, startTime); len(due) != 1 {
				t.Errorf("failed=%v: the webhook call is not due", failed)
			}
		}

		must[api.Provider](t)(s.Grants.SaveProvider(ctx, startTime, ada, appProvider))
		must[api.Grant](t)(s.At(startTime, ada).GrantNode(ctx, nodes[0], api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		if err := s.Grants.RecordGrantResult(ctx, ahead, must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, ahead))[0], errors.New("no answer")); err != nil {
			t.Fatal(err)
		}
		if due := must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, startTime)); len(due) != 1 {
			t.Error("the grant is not due")
		}

		late := must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, ahead, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if !planning.RetryDue(late, startTime) {
			t.Error("the delivery is not due")
		}
		again := must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, startTime, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if again.Attempts != 2 || planning.RetryDue(again, startTime) || !planning.RetryDue(again, again.RetryAt) {
			t.Errorf("after the next attempt: %+v", again)
		}
	})
}
