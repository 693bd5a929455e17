package fleet

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

func motdDeclaration(t testing.TB, generation int64, motd string) resource.Declaration {
	t.Helper()
	d, err := resource.Parse("test", []byte(`{"resources":[{"file":{"path":"/etc/motd","content":"`+motd+`"}}]}`))
	if err != nil {
		t.Fatal(err)
	}
	d.Generation = generation
	return d
}

// TestPublishDeclaration checks that the target's declaration is published exactly once. An older
// generation, the same generation with other content, and an outdated target are all
// rejected.
func TestPublishDeclaration(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		nodes := twoNodes(t, s)
		n := nodes[0]
		b1 := s.mustSetTarget(t, childBlueprint(nil, "b1", nodes))
		publish := func(blueprint string, d resource.Declaration) error {
			return s.Planning.PublishDeclaration(ctx, startTime, api.SystemCaller, n, blueprint, d)
		}
		before := countAuditEntries(t, s, "node/"+n, store.ActionDeclare)
		for range 2 { // a repeat succeeds without an audit entry
			if err := publish("b1", motdDeclaration(t, 4, "four")); err != nil {
				t.Fatal(err)
			}
		}
		if d := must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, n)); d.Generation != 4 || d.DeclaredBy != "system" {
			t.Fatalf("%+v", d)
		}
		if published := countAuditEntries(t, s, "node/"+n, store.ActionDeclare) - before; published != 1 {
			t.Errorf("published %d times, want 1", published)
		}
		wantCode(t, publish("b1", motdDeclaration(t, 4, "another four")), api.CodeConflict)
		wantCode(t, publish("b1", motdDeclaration(t, 3, "three")), api.CodeConflict)
		s.mustSetTarget(t, childBlueprint(b1, "b2", nodes))
		wantCode(t, publish("b1", motdDeclaration(t, 9, "nine")), api.CodeConflict)
		if err := publish("b2", motdDeclaration(t, 5, "five")); err != nil {
			t.Fatal(err)
		}
		// The generation that the agent reports counts once an admin has accepted its loss.
		must[delivery.Hold](t)(s.Delivery.CheckHold(ctx, startTime, api.Caller{NodeID: n}, 7, true))
		if err := s.Delivery.AcceptHolds(ctx, startTime, ada, []string{n}); err != nil {
			t.Fatal(err)
		}
		wantCode(t, publish("b2", motdDeclaration(t, 8, "eight")), api.CodeConflict)
		if err := publish("b2", motdDeclaration(t, 9, "nine")); err != nil {
			t.Fatal(err)
		}
		gone := must[api.Node](t)(getNode(s, t, n))
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, n, api.ExpungeRequest{Confirm: gone.ServerUUID, Reason: "on fire"}))
		wantCode(t, publish("b2", motdDeclaration(t, 10, "ten")), api.CodeConflict)
		if d := must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, n)); d.Generation != 9 {
			t.Errorf("an expunged node received generation %d", d.Generation)
		}
	})
}

func getNode(s *Fleet, t testing.TB, id string) (api.Node, error) {
	d, err := s.Nodes.LoadNode(t.Context(), id)
	return d.Node, err
}

// TestDeliveryFailureBackoff checks that a delivery failure is stored and retried with backoff,
// is audited at the first and last attempt, and is reset by a new generation or a
// successful delivery.
func TestDeliveryFailureBackoff(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		n := twoNodes(t, s)[0]
		now, last := startTime, time.Duration(0)
		reason := errors.New("its agent is too old")
		for try := 1; try <= planning.DeliveryRetryBudget; try++ {
			e := must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, now, api.SystemCaller, n, 3, reason))
			pause := e.RetryAt.Sub(now)
			if e.Attempts != try || e.Error != reason.Error() || pause < last {
				t.Fatalf("attempt %d: %+v after %v", try, e, last)
			}
			if again := must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, now, api.SystemCaller, n, 3, reason)); again.Attempts != try {
				t.Fatalf("a concurrent attempt by another replica was counted: %+v", again)
			}
			now, last = e.RetryAt, pause
		}
		if last != planning.DeliverySlowRetryInterval {
			t.Errorf("retry interval after the budget is spent: %v", last)
		}
		if got := countAuditEntries(t, s, "node/"+n, planning.ActionDeclareFailed); got != 2 {
			t.Errorf("%d failure events, want 2", got)
		}
		if e := must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, now, api.SystemCaller, n, 4, reason)); e.Attempts != 1 {
			t.Errorf("a new generation must reset the attempts: %+v", e)
		}
		s.mustSetTarget(t, childBlueprint(nil, "b1", []string{n}))
		if err := s.Planning.PublishDeclaration(ctx, now, api.SystemCaller, n, "b1", motdDeclaration(t, 4, "x")); err != nil {
			t.Fatal(err)
		}
		state, err := s.Planning.NewFleetReader().Read(ctx, now)
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range state.Nodes {
			if f.ID == n && (f.DeliveryFailure != nil || f.DeclaredGeneration != 4) {
				t.Errorf("failure %+v, published generation %d", f.DeliveryFailure, f.DeclaredGeneration)
			}
		}
	})
}

// TestHooks checks that a lost placement queues its module's webhooks and events once,
// that one replica leases a call at a time, and that retries eventually stop.
func TestHooks(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		n := twoNodes(t, s)[0]
		hooked := func(b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://u:secret@example.net/gone?token=secret"}, {Event: "web_lost"}}}}
			return b
		}
		b1 := s.mustSetTarget(t, hooked(childBlueprint(nil, "b1", []string{n}, []string{"p1 placed", "p2 placed"})))
		b2 := s.mustSetTarget(t, hooked(childBlueprint(b1, "b2", []string{n}, []string{"p1 lost", "p2 removed"})))
		s.mustSetTarget(t, hooked(childBlueprint(b2, "b3", []string{n}, []string{"p1 lost", "p2 removed"})))
		if got := countAuditEntries(t, s, "placement/p1", "event_web_lost"); got != 1 {
			t.Errorf("%d events", got)
		}
		due := must[[]planning.HookCall](t)(s.Planning.HooksDue(ctx, startTime))
		if len(due) != 1 || !strings.HasPrefix(due[0].ID, "p1.") || !strings.HasSuffix(due[0].ID, ".1") || due[0].URL != "https://u:secret@example.net/gone?token=secret" || !strings.Contains(string(due[0].Body), `"placement_id":"p1"`) {
			t.Fatalf("%+v", due)
		}
		now := startTime
		for try := 1; try <= planning.HookRetryBudget; try++ {
			due := must[[]planning.HookCall](t)(s.Planning.HooksDue(ctx, now))
			if len(due) != 1 {
				t.Fatalf("attempt %d at %v: %+v", try, now, due)
			}
			if !must[bool](t)(s.Planning.LeaseHook(ctx, now, due[0])) || must[bool](t)(s.Planning.LeaseHook(ctx, now, due[0])) {
				t.Fatal("the call must be leased exactly once")
			}
			if again := must[[]planning.HookCall](t)(s.Planning.HooksDue(ctx, now.Add(planning.HookLease-1))); len(again) != 0 {
				t.Fatalf("a leased call is due: %+v", again)
			}
			if again := must[[]planning.HookCall](t)(s.Planning.HooksDue(ctx, now.Add(planning.HookLease))); len(again) != 1 {
				t.Fatal("the call is not due after its lease expired")
			}
			if !must[bool](t)(s.Planning.HookLeaseRenewer(due[0], now)(ctx, now.Add(time.Second))) || len(must[[]planning.HookCall](t)(s.Planning.HooksDue(ctx, now.Add(planning.HookLease)))) != 0 {
				t.Fatal("the lease was not renewed")
			}
			if err := s.Planning.RecordHookResult(ctx, now, due[0], errors.New("example.net answers 500")); err != nil {
				t.Fatal(err)
			}
			now = now.Add(planning.MaxHookRetryDelay)
		}
		if due := must[[]planning.HookCall](t)(s.Planning.HooksDue(ctx, now.Add(1000*time.Hour))); len(due) != 0 {
			t.Errorf("an abandoned call is due: %+v", due)
		}
		shown := must[[]api.HookCall](t)(s.Planning.PlacementHooks(ctx, "p1"))
		if len(shown) != 1 || shown[0].State != api.HookGivenUp || shown[0].Attempts != planning.HookRetryBudget || shown[0].RetryAt != nil || shown[0].Error != "example.net answers 500" || shown[0].Receiver != "https://example.net" {
			t.Errorf("%+v", shown)
		}
		if waiting := must[[]api.HookCall](t)(api.All(ctx, s.Planning.HookCalls, api.HookFilter{State: api.HookWaiting})); len(waiting) != 0 {
			t.Errorf("%+v", waiting)
		}
		_, err := api.All(ctx, s.Planning.HookCalls, api.HookFilter{State: "lost"})
		wantCode(t, err, api.CodeInvalid)
		if got := countAuditEntries(t, s, "node/"+n, planning.ActionHookFailed); got != 2 {
			t.Errorf("%d failure events, want 2", got)
		}
	})
}

// TestHooksFireAgainAfterRestore checks that a placement that is restored and lost
// again calls every webhook again.
func TestHooksFireAgainAfterRestore(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		n := twoNodes(t, s)[0]
		hooked := func(b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://one.example.net/"}, {Webhook: "https://two.example.net/"}}}}
			return b
		}
		b := s.mustSetTarget(t, hooked(childBlueprint(nil, "b1", []string{n}, []string{"p1 placed"})))
		for i, state := range []string{"lost", "placed", "lost"} {
			b = s.mustSetTarget(t, hooked(childBlueprint(b, fmt.Sprintf("b%d", i+2), []string{n}, []string{"p1 " + state})))
		}
		due := must[[]planning.HookCall](t)(s.Planning.HooksDue(t.Context(), startTime))
		of := map[string]int{}
		for _, c := range due {
			of[c.URL]++
		}
		if len(due) != 4 || of["https://one.example.net/"] != 2 || of["https://two.example.net/"] != 2 {
			t.Errorf("%+v", due)
		}
		if shown := must[[]api.HookCall](t)(s.Planning.PlacementHooks(t.Context(), "p1")); len(shown) != 4 {
			t.Errorf("%+v", shown)
		}
	})
}
