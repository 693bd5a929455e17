package workloads_test

import (
	"database/sql"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
)

func TestSlowReadDoesNotCountTowardDeadlines(t *testing.T) {
	f := NewReplicaPair(t)
	state, err := f.A.Planning.NewFleetReader().ReadAll(t.Context(), f.Now())
	f.OK(err)
	f.Advance(6 * time.Second)
	if in := f.A.Planning.InputForTest(state); in.CreatedAt.After(state.ReadAt) {
		t.Errorf("a snapshot of %v is planned for %v", state.ReadAt, in.CreatedAt)
	}
}

// The planner ignores the evidence of a node without an inventory.
var giveInventoryQuery = db.Define("test/inventory", `UPDATE registrations SET refreshed_at = $1`)

func TestPlanIsDiscardedIfItsEvidenceExpiresBeforeTheCommit(t *testing.T) {
	f := NewReplicaPair(t)
	f.OK(f.A.Core.Store.WriteBookkeeping(t.Context(), "test", giveInventoryQuery, db.Micros(f.Now())))
	f.OK(ErrorOf(f.A.As(Root).AddModule(t.Context(), api.AddModuleRequest{Module: MotdModule("x")})))
	// The first two commits are too slow. After them, the delay is known to last.
	for i, wantStored := range []bool{false, false, true} {
		f.Probe(f.A, time.Second).End()
		before, _, err := f.A.Planning.LoadTarget(t.Context())
		f.OK(err)
		wait := sync.OnceFunc(func() { f.Advance(6 * time.Second) })
		f.A.Core.Store.InjectFault(func(*sql.Conn, string) error { wait(); return nil })
		f.OK(f.A.Planning.RunPlanner(t.Context()))
		f.A.Core.Store.InjectFault(nil)
		after, _, err := f.A.Planning.LoadTarget(t.Context())
		if f.OK(err); (after.ID != before.ID) != wantStored {
			t.Fatalf("pass %d: want stored = %v", i, wantStored)
		}
	}
}

func TestOperatorsSeeTheLagDuringAPass(t *testing.T) {
	f := NewReplicaPair(t)
	f.A.Planning.LoopForTest().Pass.Lock() // as while it publishes
	defer f.A.Planning.LoopForTest().Pass.Unlock()
	f.A.Core.Presence.Lag.TimePass(f.Now)
	f.Advance(time.Minute)
	in, _, err := f.A.Planning.ReadInput(t.Context(), true)
	if f.OK(err); len(in.Behind) != 1 {
		t.Errorf("the planner's input has the lag %v", in.Behind)
	}
	_, err = f.A.Planning.NodeEndpoints(t.Context(), "")
	f.OK(err)
	if items := f.Status().Attention; len(items) == 0 || !strings.HasPrefix(items[0].Message, "is 1m0s behind: planning is slow") {
		t.Errorf("the status has %+v", items)
	}
}

func TestLagOfAnotherReplicaBlamesNoNode(t *testing.T) {
	f := NewReplicaPair(t)
	f.Poll(f.B, api.LinkPoll{Capability: api.Capability}).End()
	f.OK(f.B.Delivery.SaveLinks(t.Context()))
	pass := func(d time.Duration, each func()) {
		for range d / (10 * time.Second) {
			f.Advance(10 * time.Second)
			each()
			f.OK(f.A.Replicas.LoadLag(t.Context()))
		}
	}
	wantBehind := func(when string, want bool) {
		t.Helper()
		n, err := f.A.Nodes.LoadNode(t.Context(), f.Node.NodeID)
		f.OK(err)
		f.A.Core.Presence.FillLink(f.Now(), &n.Node)
		items := f.Status().Attention
		shown := slices.ContainsFunc(items, func(a api.AttentionItem) bool {
			return strings.HasPrefix(a.Message, "is 9s behind in the replica on cp2: agents wait")
		})
		if n.Link.Linked != want || shown != want {
			t.Errorf("%s: linked is %v, and the status has %+v", when, n.Link.Linked, items)
		}
	}
	report := func() {
		f.OK(f.B.Replicas.SaveReplica(t.Context(), api.Replica{ID: "b", Host: "cp2", LastSeen: f.Now()}))
	}
	pass(3*time.Minute, func() { f.B.Core.Presence.Lag.Queued(f.Now(), 9*time.Second); report() })
	wantBehind("while the other is behind", true)
	if own := f.A.Core.Presence.Lag.Own(f.Now()); len(own) > 0 {
		t.Errorf("the healthy replica would report %v as its own", own)
	}
	pass(7*time.Minute, func() {})
	wantBehind("after the other has died", false)

	f.B.Core.Presence.Lag.Flushed(f.Now().Add(-10 * time.Minute))
	pass(10*time.Second, report)
	wantBehind("after the other has returned from a freeze", false)
}
