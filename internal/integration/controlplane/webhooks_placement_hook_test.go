package controlplane_test

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
)

func withHooks(b *api.Blueprint, hooks ...module.Hook) *api.Blueprint {
	b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: hooks}}
	return b
}

func dueReceivers(s *Fixture, t *testing.T, now time.Time) []string {
	return Must[[]string](t)(s.Webhooks.WebhooksDue(t.Context(), now, true))
}

// leaseHookCall leases the next call of the only receiver that has one due.
func leaseHookCall(s *Fixture, t *testing.T, now time.Time) *webhooks.Attempt {
	t.Helper()
	due := dueReceivers(s, t, now)
	if len(due) != 1 {
		t.Fatalf("due at %v: %v", now, due)
	}
	return Must[*webhooks.Attempt](t)(s.Webhooks.LeaseWebhook(t.Context(), now, due[0]))
}

// TestHooks checks that a lost placement queues its module's webhooks and events once,
// that one replica leases a call at a time, and that retries eventually stop.
func TestHooks(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		const url = "https://u:secret@example.net/gone?token=secret"
		ctx, n := t.Context(), TwoNodes(t, s)[:1]
		hooks := []module.Hook{{Webhook: url}, {Event: "web_lost"}}
		b := s.MustSetTarget(t, withHooks(ChildBlueprint(nil, "b1", n, []string{"p1 placed", "p2 placed"}), hooks...))
		for _, id := range []string{"b2", "b3"} {
			b = s.MustSetTarget(t, withHooks(ChildBlueprint(b, id, n, []string{"p1 lost", "p2 removed"}), hooks...))
		}
		if got := CountAuditEntries(t, s, "placement/p1", "event_web_lost"); got != 1 {
			t.Errorf("%d events", got)
		}
		if due := Must[[]string](t)(s.Webhooks.WebhooksDue(ctx, StartTime, false)); len(due) != 0 {
			t.Errorf("due in recovery mode: %v", due)
		}
		now := StartTime
		for range webhooks.MaxAttempts {
			a := leaseHookCall(s, t, now)
			id, to := a.Delivery.MessageID, Must[webhooks.Endpoint](t)(s.Webhooks.WebhookEndpoint(a))
			if !strings.HasPrefix(id, "p1.") || !strings.HasSuffix(id, ".1") || to.URL != url || !strings.Contains(string(a.HookBody), `"placement_id":"p1"`) {
				t.Fatalf("%+v to %s", a, to.URL)
			}
			if Must[*webhooks.Attempt](t)(s.Webhooks.LeaseWebhook(ctx, now, a.Webhook)) != nil || len(dueReceivers(s, t, now.Add(store.WorkLease-time.Millisecond))) != 0 {
				t.Fatal("the call must be leased exactly once")
			}
			if len(dueReceivers(s, t, now.Add(store.WorkLease))) != 1 {
				t.Fatal("the call is not due after its lease expired")
			}
			if !Must[bool](t)(s.Webhooks.RenewWebhookLease(ctx, now.Add(time.Second), a)) || len(dueReceivers(s, t, now.Add(store.WorkLease))) != 0 {
				t.Fatal("the lease was not renewed")
			}
			if err := s.Webhooks.RecordWebhookResult(ctx, now, a, rejected); err != nil {
				t.Fatal(err)
			}
			now = now.Add(webhooks.MaxDeliveryDelay)
		}
		if due := dueReceivers(s, t, now.Add(1000*time.Hour)); len(due) != 0 {
			t.Errorf("an abandoned call is due: %+v", due)
		}
		shown := Must[[]api.HookCall](t)(s.Webhooks.PlacementHooks(ctx, "p1"))
		if len(shown) != 1 || shown[0].State != api.HookGivenUp || shown[0].Attempts != webhooks.MaxAttempts || shown[0].RetryAt != nil ||
			shown[0].Error != rejected.Err.Error() || shown[0].Receiver != "https://example.net" || shown[0].Module != "web" {
			t.Errorf("%+v", shown)
		}
		if waiting := Must[[]api.HookCall](t)(api.All(ctx, s.Webhooks.HookCalls, api.HookFilter{State: api.HookWaiting})); len(waiting) != 0 {
			t.Errorf("%+v", waiting)
		}
		_, err := api.All(ctx, s.Webhooks.HookCalls, api.HookFilter{State: "lost"})
		WantCode(t, err, api.CodeInvalid)
		if got := CountAuditEntries(t, s, "node/"+n[0], webhooks.ActionHookFailed); got != 2 {
			t.Errorf("%d failure events, want 2", got)
		}
		for after, want := range map[time.Duration]int{0: 1, store.WebhookRetention: 0} {
			if got := Must[[]api.Webhook](t)(s.Webhooks.HookReceivers(ctx, now.Add(after))); len(got) != 1 || got[0].Name != "web" || got[0].Failed != want {
				t.Errorf("receivers after %v: %+v", after, got)
			}
		}
	})
}

func TestHookReceiverIsNotAnOperatorsWebhook(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, n, hook := t.Context(), TwoNodes(t, s)[:1], module.Hook{Webhook: "https://example.net/"}
		b := s.MustSetTarget(t, withHooks(ChildBlueprint(nil, "b1", n, []string{"p1 placed"}), hook))
		s.MustSetTarget(t, withHooks(ChildBlueprint(b, "b2", n, []string{"p1 lost"}), hook))
		w, a := &webhookTest{t, s, StartTime}, leaseHookCall(s, t, StartTime)
		w.ok(s.Webhooks.RecordWebhookResult(ctx, StartTime, a, webhooks.Result{Status: 204}))
		w.ok(s.Webhooks.QueueWebhookEvents(ctx, StartTime, a.Webhook))
		if due, listed := dueReceivers(s, t, StartTime), Must[[]api.Webhook](t)(s.Webhooks.Webhooks(ctx)); len(due)+len(listed) != 0 {
			t.Errorf("it receives events (%v), or is listed (%v)", due, listed)
		}
		_, shown := s.Webhooks.WebhookDelivery(ctx, a.Webhook, 1)
		_, tested := s.At(StartTime, Ada).TestWebhook(ctx, a.Webhook)
		_, repeated := s.At(StartTime, Ada).RedeliverWebhook(ctx, a.Webhook, 1)
		for _, err := range []error{shown, tested, repeated, s.At(StartTime, Ada).RemoveWebhook(ctx, a.Webhook)} {
			WantCode(t, err, api.CodeNotFound)
		}
		if got := CountAuditEntries(t, s, "node/"+n[0], webhooks.ActionHookDone); got != 1 {
			t.Errorf("%d success events, want 1", got)
		}

		w.ok(s.Webhooks.PurgeWebhookDeliveries(ctx, StartTime.Add(store.HookRetention)))
		if calls := Must[[]api.HookCall](t)(s.Webhooks.PlacementHooks(ctx, "p1")); len(calls) != 1 || calls[0].State != api.HookDone || calls[0].DoneAt == nil {
			t.Errorf("within its retention: %+v", calls)
		}
		w.ok(s.Webhooks.PurgeWebhookDeliveries(ctx, StartTime.Add(store.HookRetention+time.Second)))
		if left := Must[[]api.Webhook](t)(s.Webhooks.HookReceivers(ctx, StartTime)); len(left) != 0 {
			t.Errorf("after its retention: %+v", left)
		}
	})
}

// TestRecoveryModeInterruptsHookCalls checks that a worker with a backlog makes no further call
// once the database may have gone back in time.
func TestRecoveryModeInterruptsHookCalls(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, n := t.Context(), TwoNodes(t, s)[:1]
		replica := control.NewFeatures(s.Store, control.Config{
			Now:          func() time.Time { return StartTime },
			WebhookAllow: []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")},
		})
		var calls atomic.Int32
		srv := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			calls.Add(1)
			_, entered := s.Recovery.EnterRecovery(ctx, StartTime, Ada, recovery.Evidence{Cause: "a test"})
			_, noticed := replica.Core.History.Current(ctx)
			if err := errors.Join(entered, noticed); err != nil {
				t.Error(err)
			}
		}))
		defer srv.Close()
		hook := module.Hook{Webhook: srv.URL}
		b := s.MustSetTarget(t, withHooks(ChildBlueprint(nil, "b1", n, []string{"p1 placed", "p2 placed"}), hook))
		s.MustSetTarget(t, withHooks(ChildBlueprint(b, "b2", n, []string{"p1 lost", "p2 lost"}), hook))

		if err := replica.Webhooks.DeliverEvents(ctx, dueReceivers(s, t, StartTime)[0]); err != nil {
			t.Fatal(err)
		}
		if got := calls.Load(); got != 1 {
			t.Errorf("%d calls, want 1", got)
		}
		if a := leaseHookCall(s, t, StartTime.Add(store.WorkLease)); a.Delivery.Attempts != 0 {
			t.Errorf("the second call has used %d attempts", a.Delivery.Attempts)
		}
	})
}

// TestHooksFireAgainAfterRestore checks that a placement that is restored and lost
// again calls every webhook again.
func TestHooksFireAgainAfterRestore(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		n := TwoNodes(t, s)[:1]
		hooks := []module.Hook{{Webhook: "https://one.example.net/"}, {Webhook: "https://two.example.net/"}}
		var b *api.Blueprint
		for i, state := range []string{"placed", "lost", "placed", "lost"} {
			b = s.MustSetTarget(t, withHooks(ChildBlueprint(b, fmt.Sprintf("b%d", i+1), n, []string{"p1 " + state}), hooks...))
		}
		of := map[string]int{}
		for _, c := range Must[[]api.HookCall](t)(api.All(t.Context(), s.Webhooks.HookCalls, api.HookFilter{State: api.HookWaiting, Placement: "p1"})) {
			of[c.Receiver]++
		}
		if !maps.Equal(of, map[string]int{"https://one.example.net": 2, "https://two.example.net": 2}) || len(dueReceivers(s, t, StartTime)) != 2 {
			t.Errorf("waiting calls: %v", of)
		}
	})
}

// TestSlowHookReceiverDoesNotStarveOthers checks that an unresponsive receiver with many due calls
// does not starve another.
func TestSlowHookReceiverDoesNotStarveOthers(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		n := TwoNodes(t, s)[:1]
		silent, answers := module.Hook{Webhook: "https://silent/"}, module.Hook{Webhook: "https://answers/"}
		var placed, lost []string
		for i := range 70 {
			placed, lost = append(placed, fmt.Sprintf("p%02d placed", i)), append(lost, fmt.Sprintf("p%02d lost", i))
		}
		b := s.MustSetTarget(t, withHooks(ChildBlueprint(nil, "b1", n, append([]string{"q placed"}, placed...)), silent))
		b = s.MustSetTarget(t, withHooks(ChildBlueprint(b, "b2", n, append([]string{"q placed"}, lost...)), silent))
		leaseHookCall(s, t, StartTime) // and no response comes
		s.MustSetTarget(t, withHooks(ChildBlueprint(b, "b3", n, append([]string{"q lost"}, lost...)), answers))
		if to := Must[webhooks.Endpoint](t)(s.Webhooks.WebhookEndpoint(leaseHookCall(s, t, StartTime))); to.URL != answers.Webhook {
			t.Errorf("the next call goes to %s", to.URL)
		}
	})
}

// TestRetriesAreDueAfterClockCorrection checks that retries scheduled while the clock was a year
// ahead become due as soon as it is corrected.
func TestRetriesAreDueAfterClockCorrection(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, ahead := t.Context(), StartTime.Add(365*24*time.Hour)
		nodes := TwoNodes(t, s)
		hooked := func(b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://one.example.net/"}}}}
			return b
		}
		b := s.MustSetTarget(t, hooked(ChildBlueprint(nil, "b1", nodes[:1], []string{"p1 placed"})))
		s.MustSetTarget(t, hooked(ChildBlueprint(b, "b2", nodes[:1], []string{"p1 lost"})))
		call := leaseHookCall(s, t, ahead)
		for _, failed := range []bool{false, true} { // the lease holder died, or the call failed
			if failed {
				if err := s.Webhooks.RecordWebhookResult(ctx, ahead, call, rejected); err != nil {
					t.Fatal(err)
				}
			}
			if due := dueReceivers(s, t, StartTime); len(due) != 1 {
				t.Errorf("failed=%v: the webhook call is not due", failed)
			}
		}

		Must[api.Provider](t)(s.Grants.SaveProvider(ctx, StartTime, Ada, AppProvider))
		Must[api.Grant](t)(s.At(StartTime, Ada).GrantNode(ctx, nodes[0], api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		if err := s.Grants.RecordGrantResult(ctx, ahead, Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, ahead))[0], errors.New("no answer")); err != nil {
			t.Fatal(err)
		}
		if due := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, StartTime)); len(due) != 1 {
			t.Error("the grant is not due")
		}

		late := Must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, ahead, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if !planning.RetryDue(late, StartTime) {
			t.Error("the delivery is not due")
		}
		again := Must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, StartTime, api.SystemCaller, nodes[0], 3, errors.New("too old")))
		if again.Attempts != 2 || planning.RetryDue(again, StartTime) || !planning.RetryDue(again, again.RetryAt) {
			t.Errorf("after the next attempt: %+v", again)
		}
	})
}
