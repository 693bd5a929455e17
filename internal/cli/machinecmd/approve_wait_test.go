package machinecmd

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
)

// A viewedFleet has one machine, and answers only MachineView.
type viewedFleet struct {
	api.Fleet
	view api.MachineView
}

func (f viewedFleet) MachineView(context.Context, string) (api.MachineDetail, error) {
	return api.MachineDetail{MachineView: f.view}, nil
}

func TestWaitEndsWhenTheNodeTakesCommands(t *testing.T) {
	heard := api.MachineView{Registration: api.Approved, NodeState: api.NodeInService, Connected: true}
	linked := heard
	linked.AgentVersion = "1"
	for name, c := range map[string]struct {
		view  api.MachineView
		after time.Duration
		done  bool
	}{
		"before its first poll": {heard, time.Second, false},
		"after it":              {linked, time.Second, true},
		"it never polls":        {heard, linkDelay, true},
	} {
		v, start := &approvalTracker{stage: stageConnecting}, time.Now()
		if err := v.pollNode(t.Context(), viewedFleet{view: heard}, start); err != nil || v.stage == stageDone {
			t.Fatalf("at the first heartbeat: stage %d, error %v", v.stage, err)
		}
		err := v.pollNode(t.Context(), viewedFleet{view: c.view}, start.Add(c.after))
		if err != nil || (v.stage == stageDone) != c.done {
			t.Errorf("%s: stage %d, error %v", name, v.stage, err)
		}
	}
}
