package machines_test

import (
	"database/sql"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// TestAdvanceNodesInBatches checks that nodes that advance together share a commit, and that one
// corrupt row does not block the others.
func TestAdvanceNodesInBatches(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	SetUpSite(t, s)
	PausePlanning(t, s)
	const n = 12
	var ids []string
	for i := 1; i <= n; i++ {
		SetUpNode(t, s, MachineNo(i), StartTime)
		ids = append(ids, Must[api.Registration](t)(s.Registration.Registration(t.Context(), MachineNo(i).UUID)).NodeID)
	}
	all := func(e api.Event, current api.NodeState) (commits int) {
		t.Helper()
		for _, id := range ids {
			Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(t.Context(), id, e))
		}
		s.InjectFault(func(_ *sql.Conn, point string) error {
			if point == "COMMIT" {
				commits++
			}
			return nil
		})
		_, err := s.Nodes.AdvanceNodes(t.Context(), StartTime)
		s.InjectFault(nil)
		settled := 0
		for _, node := range Must[[]api.Node](t)(api.All(t.Context(), s.Nodes.ListNodes, api.NodeFilter{})) {
			if node.State == current {
				settled++
			}
		}
		if settled != len(ids) || (len(ids) == n) != (err == nil) {
			t.Errorf("%s: %d of %d nodes are %s: %v", e, settled, len(ids), current, err)
		}
		return commits
	}
	if commits := all(lifecycle.Quiesce, api.NodeQuiesced); commits != 1 {
		t.Errorf("%d nodes took %d commits", n, commits)
	}
	ExecSQL(t, s, "UPDATE nodes SET policy = 'in_service' WHERE node_id = '"+ids[0]+"'")
	ExecSQL(t, s, "UPDATE registrations SET disk_layout = 'broken' WHERE node_id = '"+ids[0]+"'")
	ids = ids[1:]
	all(lifecycle.Resume, api.NodeInService)
}
