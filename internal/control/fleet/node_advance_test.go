package fleet

import (
	"database/sql"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// TestSettleMany checks that nodes that advance together share a commit, and that one
// corrupt row does not block the others.
func TestSettleMany(t *testing.T) {
	s := open(t, sqliteURL(t))
	site(t, s)
	const n = 12
	var ids []string
	for i := 1; i <= n; i++ {
		member(t, s, boxNo(i), start)
		ids = append(ids, must[api.Registration](t)(s.Registration(t.Context(), boxNo(i).uuid)).NodeID)
	}
	all := func(e api.Event, is api.NodeState) (commits int) {
		t.Helper()
		for _, id := range ids {
			must[api.Node](t)(s.RaiseNode(t.Context(), start, ada, id, e))
		}
		s.InjectFault(func(_ *sql.Conn, point string) error {
			if point == "COMMIT" {
				commits++
			}
			return nil
		})
		_, err := s.AdvanceNodes(t.Context(), start)
		s.InjectFault(nil)
		settled := 0
		for _, node := range must[[]api.Node](t)(s.Nodes(t.Context())) {
			if node.State == is {
				settled++
			}
		}
		if settled != len(ids) || (len(ids) == n) != (err == nil) {
			t.Errorf("%s: %d of %d nodes are %s: %v", e, settled, len(ids), is, err)
		}
		return commits
	}
	if commits := all(lifecycle.Quiesce, api.NodeQuiesced); commits != 1 {
		t.Errorf("%d nodes took %d commits", n, commits)
	}
	meddle(t, s, "UPDATE nodes SET policy = 'in_service' WHERE node_id = '"+ids[0]+"'")
	meddle(t, s, "UPDATE registrations SET disk_layout = 'broken' WHERE node_id = '"+ids[0]+"'")
	ids = ids[1:]
	all(lifecycle.Resume, api.NodeInService)
}

// TestSettleByHand checks that a manually managed node enters service once its
// inventory arrives, although it is not in the target.
func TestSettleByHand(t *testing.T) {
	n := api.Node{ID: "n", State: api.NodeInitializing}
	for _, byHand := range []bool{false, true} {
		n.Manual = byHand
		if got := (store.TargetShare{Planned: true, Planning: true}).AllowsTransition(n, lifecycle.Confirm); got != byHand {
			t.Errorf("manual=%v: transition allowed=%v", byHand, got)
		}
	}
}
