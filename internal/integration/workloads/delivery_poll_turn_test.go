package workloads_test

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/ratelimit"
)

func TestPollsTakeTurnsAndProbesDoNot(t *testing.T) {
	f := NewReplicaPair(t)
	queue, tracker := f.A.Core.FleetQueue, f.A.Core.Presence
	for i := range ratelimit.FleetSlots {
		f.OK(queue.Acquire(t.Context(), fmt.Sprint(i), 0))
	}
	poll := func(p api.LinkPoll) (api.LinkResponse, bool) {
		p.Capability = api.Capability
		q, err := f.A.Delivery.BeginPoll(t.Context(), f.Node, p)
		f.OK(err)
		defer q.End()
		a, hasUpdate, err := q.CheckInTurnForTest(t.Context(), time.Now().Add(-time.Minute))
		f.OK(err)
		return a, hasUpdate
	}
	if _, hasUpdate := poll(api.LinkPoll{Quorum: "outdated"}); hasUpdate {
		t.Error("a poll was checked without a turn")
	}
	tracker.RequestProbe(f.Now(), f.Node.NodeID)
	if a, _ := poll(api.LinkPoll{}); !a.Probe {
		t.Error("the request for a probe waited for a turn")
	}
	poll(api.LinkPoll{Probed: true})
	f.Expect("after an answer without a turn", true, 0)
	queue.Release("0")
	if _, hasUpdate := poll(api.LinkPoll{Quorum: "outdated"}); !hasUpdate {
		t.Error("a poll with a turn got no update")
	}
}

func TestLagPostponesTheDisconnectedEvent(t *testing.T) {
	f := NewReplicaPair(t)
	f.Poll(f.A, api.LinkPoll{Capability: api.Capability}).End()
	f.Advance(6 * time.Minute)
	f.A.Core.Presence.Lag.Queued(f.Now(), 5*time.Minute)
	for _, want := range []int{0, 1} {
		if n := Must[int](t)(f.A.Delivery.EmitOutages(t.Context(), f.Now(), 5*time.Minute)); n != want {
			t.Errorf("%d outages, want %d", n, want)
		}
		f.Advance(5 * time.Minute)
	}
}
