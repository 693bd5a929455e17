package workloads_test

import (
	"errors"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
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
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		nodes := TwoNodes(t, s)
		n := nodes[0]
		b1 := s.MustSetTarget(t, ChildBlueprint(nil, "b1", nodes))
		publish := func(blueprint string, d resource.Declaration) error {
			return s.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, n, blueprint, d)
		}
		before := CountAuditEntries(t, s, "node/"+n, store.ActionDeclare)
		for range 2 { // a repeat succeeds without an audit entry
			if err := publish("b1", motdDeclaration(t, 4, "four")); err != nil {
				t.Fatal(err)
			}
		}
		if d := Must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, n)); d.Generation != 4 || d.DeclaredBy != "system" {
			t.Fatalf("%+v", d)
		}
		if published := CountAuditEntries(t, s, "node/"+n, store.ActionDeclare) - before; published != 1 {
			t.Errorf("published %d times, want 1", published)
		}
		WantCode(t, publish("b1", motdDeclaration(t, 4, "another four")), api.CodeConflict)
		WantCode(t, publish("b1", motdDeclaration(t, 3, "three")), api.CodeConflict)
		s.MustSetTarget(t, ChildBlueprint(b1, "b2", nodes))
		WantCode(t, publish("b1", motdDeclaration(t, 9, "nine")), api.CodeConflict)
		if err := publish("b2", motdDeclaration(t, 5, "five")); err != nil {
			t.Fatal(err)
		}
		// The generation that the agent reports counts once an admin has accepted its loss.
		Must[delivery.Hold](t)(s.Delivery.CheckHold(ctx, StartTime, api.Caller{NodeID: n}, api.LinkPoll{CurrentGeneration: 7}, true))
		if err := s.Delivery.AcceptHolds(ctx, StartTime, Ada, api.AcceptRollbackRequest{Nodes: []string{n}}); err != nil {
			t.Fatal(err)
		}
		WantCode(t, publish("b2", motdDeclaration(t, 8, "eight")), api.CodeConflict)
		if err := publish("b2", motdDeclaration(t, 9, "nine")); err != nil {
			t.Fatal(err)
		}
		gone := Must[api.Node](t)(getNode(s, t, n))
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, n, api.ExpungeRequest{Confirm: gone.ServerUUID, Reason: "on fire"}))
		WantCode(t, publish("b2", motdDeclaration(t, 10, "ten")), api.CodeConflict)
		if d := Must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, n)); d.Generation != 9 {
			t.Errorf("an expunged node received generation %d", d.Generation)
		}
	})
}

func getNode(s *Fixture, t testing.TB, id string) (api.Node, error) {
	d, err := s.Nodes.LoadNode(t.Context(), id)
	return d.Node, err
}

// TestDeliveryFailureBackoff checks that a delivery failure is stored and retried with backoff,
// is audited at the first and last attempt, and is reset by a new generation or a
// successful delivery.
func TestDeliveryFailureBackoff(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		n := TwoNodes(t, s)[0]
		now, last := StartTime, time.Duration(0)
		reason := errors.New("its agent is too old")
		for try := 1; try <= planning.DeliveryRetryBudget; try++ {
			e := Must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, now, api.SystemCaller, n, 3, reason))
			pause := e.RetryAt.Sub(now)
			if e.Attempts != try || e.Error != reason.Error() || pause < last {
				t.Fatalf("attempt %d: %+v after %v", try, e, last)
			}
			if again := Must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, now, api.SystemCaller, n, 3, reason)); again.Attempts != try {
				t.Fatalf("a concurrent attempt by another replica was counted: %+v", again)
			}
			now, last = e.RetryAt, pause
		}
		if last != planning.DeliverySlowRetryInterval {
			t.Errorf("retry interval after the budget is spent: %v", last)
		}
		if got := CountAuditEntries(t, s, "node/"+n, planning.ActionDeclareFailed); got != 2 {
			t.Errorf("%d failure events, want 2", got)
		}
		if e := Must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, now, api.SystemCaller, n, 4, reason)); e.Attempts != 1 {
			t.Errorf("a new generation must reset the attempts: %+v", e)
		}
		s.MustSetTarget(t, ChildBlueprint(nil, "b1", []string{n}))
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
