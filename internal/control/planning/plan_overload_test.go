package planning_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/planner"
)

func TestSlowReadAgesEvidenceButNotDeadlines(t *testing.T) {
	f := NewReplicaPair(t)
	f.Poll(f.A, api.LinkPoll{Capability: api.Capability, Probed: true})
	state, err := f.A.Planning.NewFleetReader().ReadAll(t.Context(), f.Now())
	f.OK(err)
	state.Nodes[0].HasInventory = true
	for _, fresh := range []bool{true, false} { // a read that takes 3 and 6 seconds
		f.Advance(3 * time.Second)
		in := planning.LoopInput(f.A.Planning.Loop(), state)
		if age := in.Nodes[0].Seen.Age; (age <= planner.MaxEvidenceAge) != fresh {
			t.Errorf("the evidence is %v old; want fresh = %v", age, fresh)
		}
		if in.CreatedAt.After(state.ReadAt) {
			t.Errorf("a snapshot of %v is planned for %v", state.ReadAt, in.CreatedAt)
		}
	}
}

func TestOperatorsSeeTheLagDuringAPass(t *testing.T) {
	f := NewReplicaPair(t)
	f.A.Planning.Loop().Pass.Lock() // as while it publishes
	defer f.A.Planning.Loop().Pass.Unlock()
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
