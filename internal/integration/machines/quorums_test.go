package machines_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/presence"
)

// insertRack adds nodes whose agents have announced a member key.
func insertRack(t *testing.T, s *Fixture, rack string, from, to int) {
	t.Helper()
	for i := from; i < to; i++ {
		id := fmt.Sprintf("%s-n%02d", rack, i)
		ExecSQL(t, s, fmt.Sprintf(`INSERT INTO nodes (node_id, server_uuid, hostname, policy, state, created_at, seq, labels)
VALUES ('%s', '%[1]s', '%[1]s', 'in_service', 'in_service', 1, 1, '{"rack":"%s"}')`, id, rack))
		Must[api.QuorumAssignment](t)(s.At(StartTime, api.Caller{NodeID: id}).LinkQuorum(t.Context(), api.QuorumReport{Key: make([]byte, 32)}))
	}
}

func TestQuorumsWithTwoReplicas(t *testing.T) {
	t.Parallel()
	for name, newURL := range map[string]func(testing.TB) string{"sqlite": SQLiteURL, "postgres": PostgresURL} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, url := t.Context(), newURL(t)
			s := NewFixture(t, url)
			other := s
			if s.Shared() {
				other = NewFixture(t, url)
			}
			advance := func() {
				var replicas sync.WaitGroup
				for _, replica := range []*Fixture{s, other, s, other} {
					replicas.Go(func() {
						if err := replica.Quorums.AssignQuorums(ctx, StartTime); err != nil {
							t.Error(err)
						}
						if err := replica.Quorums.AdvanceEpochs(ctx, StartTime); err != nil {
							t.Error(err)
						}
					})
				}
				replicas.Wait()
			}
			insertRack(t, s, "a", 0, 31)
			insertRack(t, s, "b", 0, 3)
			enable := api.QuorumPolicyChange{Enabled: new(true), RecoveryKey: new(RecoveryKey)}
			if _, err := s.At(StartTime, Ada).SetQuorumPolicy(ctx, enable); err == nil || !strings.Contains(err.Error(), "the fleet has 34 nodes") {
				t.Fatalf("enabling one quorum for 34 nodes: %v", err)
			}
			enable.Label = new("rack")
			Must[api.QuorumPolicy](t)(s.At(StartTime, Ada).SetQuorumPolicy(ctx, enable))
			insertRack(t, s, "a", 31, 33)
			connectAll(t, s, other)
			advance()

			status := Must[api.QuorumStatus](t)(s.Quorums.QuorumStatus(ctx, api.QuorumFilter{}))
			if q := status.Quorums; len(q) != 2 || len(q[0].Members) != 32 || q[0].Pending == nil || q[0].Pending.Threshold != 17 || q[1].Pending == nil {
				t.Fatalf("quorums: %+v", q)
			}
			if status.WaitingTotal != 1 || !strings.Contains(status.Waiting[0].Detail, "rack=a has its limit of 32") {
				t.Errorf("waiting: %+v", status.Waiting)
			}
			entries := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{}))
			if n := len(slices.DeleteFunc(entries, func(e api.AuditEntry) bool { return e.Action != "propose_epoch" })); n != 2 {
				t.Errorf("%d proposals for 2 quorums", n)
			}
			if !s.QuorumKey.Equal(other.QuorumKey) {
				t.Error("the replicas sign with different keys")
			}

			advance()
			before := s.ChangeCount() + other.ChangeCount()
			if advance(); s.ChangeCount()+other.ChangeCount() != before {
				t.Error("waiting for the members causes writes")
			}
		})
	}
}

// connectAll gives every node an open poll on each replica.
func connectAll(t *testing.T, replicas ...*Fixture) {
	t.Helper()
	for _, s := range slices.Compact(replicas) {
		for _, n := range Must[[]api.Node](t)(api.All(t.Context(), s.At(StartTime, Ada).Nodes, api.NodeFilter{})) {
			Must[*presence.Poll](t)(s.Core.Presence.BeginPoll(s.Core.Now, n.ID, api.LinkPoll{Capability: api.Capability}, 0))
		}
	}
}
