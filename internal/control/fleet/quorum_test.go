package fleet

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
)

const testRecoveryKey = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"

func alwaysConnected(n *api.Node) { n.Link = &api.NodeLink{Linked: true, Capability: api.Capability} }

// insertRack adds nodes whose agents have announced a member key.
func insertRack(t *testing.T, s *Fleet, rack string, from, to int) {
	t.Helper()
	for i := from; i < to; i++ {
		id := fmt.Sprintf("%s-n%02d", rack, i)
		execSQL(t, s, fmt.Sprintf(`INSERT INTO nodes (node_id, server_uuid, hostname, policy, state, created_at, seq, labels)
VALUES ('%s', '%[1]s', '%[1]s', 'in_service', 'in_service', 1, 1, '{"rack":"%s"}')`, id, rack))
		must[api.QuorumAssignment](t)(s.At(startTime, api.Caller{NodeID: id}).LinkQuorum(t.Context(), api.QuorumReport{Key: make([]byte, 32)}))
	}
}

func TestQuorumsWithTwoReplicas(t *testing.T) {
	t.Parallel()
	for name, newURL := range map[string]func(testing.TB) string{"sqlite": sqliteURL, "postgres": postgresURL} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, url := t.Context(), newURL(t)
			s := openFleet(t, url)
			other := s
			if s.Shared() {
				other = openFleet(t, url)
			}
			advance := func() {
				var replicas sync.WaitGroup
				for _, replica := range []*Fleet{s, other, s, other} {
					replicas.Go(func() {
						if err := replica.Quorums.AssignQuorums(ctx, startTime); err != nil {
							t.Error(err)
						}
						if err := replica.Quorums.AdvanceEpochs(ctx, startTime, alwaysConnected); err != nil {
							t.Error(err)
						}
					})
				}
				replicas.Wait()
			}
			insertRack(t, s, "a", 0, 31)
			insertRack(t, s, "b", 0, 3)
			enable := api.QuorumPolicyChange{Enabled: new(true), RecoveryKey: new(testRecoveryKey)}
			if _, err := s.At(startTime, ada).SetQuorumPolicy(ctx, enable); err == nil || !strings.Contains(err.Error(), "the fleet has 34 nodes") {
				t.Fatalf("enabling one quorum for 34 nodes: %v", err)
			}
			enable.Label = new("rack")
			must[api.QuorumPolicy](t)(s.At(startTime, ada).SetQuorumPolicy(ctx, enable))
			insertRack(t, s, "a", 31, 33)
			advance()

			status := must[api.QuorumStatus](t)(s.Quorums.QuorumStatus(ctx, api.QuorumFilter{}, alwaysConnected))
			if q := status.Quorums; len(q) != 2 || len(q[0].Members) != 32 || q[0].Pending == nil || q[0].Pending.Threshold != 17 || q[1].Pending == nil {
				t.Fatalf("quorums: %+v", q)
			}
			if status.WaitingTotal != 1 || !strings.Contains(status.Waiting[0].Detail, "rack=a has its limit of 32") {
				t.Errorf("waiting: %+v", status.Waiting)
			}
			entries := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{}))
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
