package fleet

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/webhooks"
)

func withHooks(b *api.Blueprint, hooks ...module.Hook) *api.Blueprint {
	b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: hooks}}
	return b
}

func (s *Fleet) dueReceivers(t *testing.T, now time.Time) []string {
	return must[[]string](t)(s.Webhooks.WebhooksDue(t.Context(), now, true))
}

// leaseHookCall leases the next call of the only receiver that has one due.
func (s *Fleet) leaseHookCall(t *testing.T, now time.Time) *webhooks.Attempt {
	t.Helper()
	due := s.dueReceivers(t, now)
	if len(due) != 1 {
		t.Fatalf("due at %v: %v", now, due)
	}
	return must[*webhooks.Attempt](t)(s.Webhooks.LeaseWebhook(t.Context(), now, due[0]))
}

// TestHooks checks that a lost placement queues its module's webhooks and events once,
// that one replica leases a call at a time, and that retries eventually stop.
func TestHooks(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		const url = "https://u:secret@example.net/gone?token=secret"
		ctx, n := t.Context(), twoNodes(t, s)[:1]
		hooks := []module.Hook{{Webhook: url}, {Event: "web_lost"}}
		b := s.mustSetTarget(t, withHooks(childBlueprint(nil, "b1", n, []string{"p1 placed", "p2 placed"}), hooks...))
		for _, id := range []string{"b2", "b3"} {
			b = s.mustSetTarget(t, withHooks(childBlueprint(b, id, n, []string{"p1 lost", "p2 removed"}), hooks...))
		}
		if got := countAuditEntries(t, s, "placement/p1", "event_web_lost"); got != 1 {
			t.Errorf("%d events", got)
		}
		if due := must[[]string](t)(s.Webhooks.WebhooksDue(ctx, startTime, false)); len(due) != 0 {
			t.Errorf("due in recovery mode: %v", due)
		}
		now := startTime
		for range webhooks.MaxAttempts {
			a := s.leaseHookCall(t, now)
			id, to := a.Delivery.MessageID, must[webhooks.Endpoint](t)(s.Webhooks.WebhookEndpoint(a))
			if !strings.HasPrefix(id, "p1.") || !strings.HasSuffix(id, ".1") || to.URL != url || !strings.Contains(string(a.HookBody), `"placement_id":"p1"`) {
				t.Fatalf("%+v to %s", a, to.URL)
			}
			if must[*webhooks.Attempt](t)(s.Webhooks.LeaseWebhook(ctx, now, a.Webhook)) != nil || len(s.dueReceivers(t, now.Add(webhooks.Lease-time.Millisecond))) != 0 {
				t.Fatal("the call must be leased exactly once")
			}
			if len(s.dueReceivers(t, now.Add(webhooks.Lease))) != 1 {
				t.Fatal("the call is not due after its lease expired")
			}
			if !must[bool](t)(s.Webhooks.RenewWebhookLease(ctx, now.Add(time.Second), a)) || len(s.dueReceivers(t, now.Add(webhooks.Lease))) != 0 {
				t.Fatal("the lease was not renewed")
			}
			if err := s.Webhooks.RecordWebhookResult(ctx, now, a, rejected); err != nil {
				t.Fatal(err)
			}
			now = now.Add(webhooks.MaxDeliveryDelay)
		}
		if due := s.dueReceivers(t, now.Add(1000*time.Hour)); len(due) != 0 {
			t.Errorf("an abandoned call is due: %+v", due)
		}
		shown := must[[]api.HookCall](t)(s.Webhooks.PlacementHooks(ctx, "p1"))
		if len(shown) != 1 || shown[0].State != api.HookGivenUp || shown[0].Attempts != webhooks.MaxAttempts || shown[0].RetryAt != nil ||
			shown[0].Error != rejected.Err.Error() || shown[0].Receiver != "https://example.net" || shown[0].Module != "web" {
			t.Errorf("%+v", shown)
		}
		if waiting := must[[]api.HookCall](t)(api.All(ctx, s.Webhooks.HookCalls, api.HookFilter{State: api.HookWaiting})); len(waiting) != 0 {
			t.Errorf("%+v", waiting)
		}
		_, err := api.All(ctx, s.Webhooks.HookCalls, api.HookFilter{State: "lost"})
		wantCode(t, err, api.CodeInvalid)
		if got := countAuditEntries(t, s, "node/"+n[0], webhooks.ActionHookFailed); got != 2 {
			t.Errorf("%d failure events, want 2", got)
		}
		for after, want := range map[time.Duration]int{0: 1, webhooks.Retention: 0} {
			if got := must[[]api.Webhook](t)(s.Webhooks.HookReceivers(ctx, now.Add(after))); len(got) != 1 || got[0].Name != "web" || got[0].Failed != want {
				t.Errorf("receivers after %v: %+v", after, got)
			}
		}
	})
}

func TestHookReceiverIsNotAnOperatorsWebhook(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, n, hook := t.Context(), twoNodes(t, s)[:1], module.Hook{Webhook: "https://example.net/"}
		b := s.mustSetTarget(t, withHooks(childBlueprint(nil, "b1", n, []string{"p1 placed"}), hook))
		s.mustSetTarget(t, withHooks(childBlueprint(b, "b2", n, []string{"p1 lost"}), hook))
		w, a := &webhookTest{t, s, startTime}, s.leaseHookCall(t, startTime)
		w.ok(s.Webhooks.RecordWebhookResult(ctx, startTime, a, webhooks.Result{Status: 204}))
		w.ok(s.Webhooks.QueueWebhookEvents(ctx, startTime, a.Webhook))
		if due, listed := s.dueReceivers(t, startTime), must[[]api.Webhook](t)(s.Webhooks.Webhooks(ctx)); len(due)+len(listed) != 0 {
			t.Errorf("it receives events (%v), or is listed (%v)", due, listed)
		}
		_, shown := s.Webhooks.WebhookDelivery(ctx, a.Webhook, 1)
		_, tested := s.At(startTime, ada).TestWebhook(ctx, a.Webhook)
		_, repeated := s.At(startTime, ada).RedeliverWebhook(ctx, a.Webhook, 1)
		for _, err := range []error{shown, tested, repeated, s.At(startTime, ada).RemoveWebhook(ctx, a.Webhook)} {
			wantCode(t, err, api.CodeNotFound)
		}
		if got := countAuditEntries(t, s, "node/"+n[0], webhooks.ActionHookDone); got != 1 {
			t.Errorf("%d success events, want 1", got)
		}

		w.ok(s.Webhooks.PurgeWebhookDeliveries(ctx, startTime.Add(webhooks.HookRetention)))
		if calls := must[[]api.HookCall](t)(s.Webhooks.PlacementHooks(ctx, "p1")); len(calls) != 1 || calls[0].State != api.HookDone || calls[0].DoneAt == nil {
			t.Errorf("within its retention: %+v", calls)
		}
		w.ok(s.Webhooks.PurgeWebhookDeliveries(ctx, startTime.Add(webhooks.HookRetention+time.Second)))
		if left := must[[]api.Webhook](t)(s.Webhooks.HookReceivers(ctx, startTime)); len(left) != 0 {
			t.Errorf("after its retention: %+v", left)
		}
	})
}

// TestHooksFireAgainAfterRestore checks that a placement that is restored and lost
// again calls every webhook again.
func TestHooksFireAgainAfterRestore(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		n := twoNodes(t, s)[:1]
		hooks := []module.Hook{{Webhook: "https://one.example.net/"}, {Webhook: "https://two.example.net/"}}
		var b *api.Blueprint
		for i, state := range []string{"placed", "lost", "placed", "lost"} {
			b = s.mustSetTarget(t, withHooks(childBlueprint(b, fmt.Sprintf("b%d", i+1), n, []string{"p1 " + state}), hooks...))
		}
		of := map[string]int{}
		for _, c := range must[[]api.HookCall](t)(api.All(t.Context(), s.Webhooks.HookCalls, api.HookFilter{State: api.HookWaiting, Placement: "p1"})) {
			of[c.Receiver]++
		}
		if !maps.Equal(of, map[string]int{"https://one.example.net": 2, "https://two.example.net": 2}) || len(s.dueReceivers(t, startTime)) != 2 {
			t.Errorf("waiting calls: %v", of)
		}
	})
}

// TestSlowHookReceiverDoesNotStarveOthers checks that an unresponsive receiver with many due calls
// does not starve another.
func TestSlowHookReceiverDoesNotStarveOthers(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		n := twoNodes(t, s)[:1]
		silent, answers := module.Hook{Webhook: "https://silent/"}, module.Hook{Webhook: "https://answers/"}
		var placed, lost []string
		for i := range 70 {
			placed, lost = append(placed, fmt.Sprintf("p%02d placed", i)), append(lost, fmt.Sprintf("p%02d lost", i))
		}
		b := s.mustSetTarget(t, withHooks(childBlueprint(nil, "b1", n, append([]string{"q placed"}, placed...)), silent))
		b = s.mustSetTarget(t, withHooks(childBlueprint(b, "b2", n, append([]string{"q placed"}, lost...)), silent))
		s.leaseHookCall(t, startTime) // and no response comes
		s.mustSetTarget(t, withHooks(childBlueprint(b, "b3", n, append([]string{"q lost"}, lost...)), answers))
		if to := must[webhooks.Endpoint](t)(s.Webhooks.WebhookEndpoint(s.leaseHookCall(t, startTime))); to.URL != answers.Webhook {
			t.Errorf("the next call goes to %s", to.URL)
		}
	})
}
