package planning

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestTimesFromTheFutureBecomeThePresent(t *testing.T) {
	start := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	past, future := start.AddDate(0, 0, -1), start.AddDate(1, 0, 0)
	original := api.Blueprint{
		DNS:      &api.DNSZone{ChangedAt: future},
		Rollouts: []api.Rollout{{StartedAt: past, Nodes: []api.RolloutNode{{StepAt: future}}}},
	}
	b, changed := withoutFuture(original, start)
	if !changed || !b.DNS.ChangedAt.Equal(start) {
		t.Errorf("the zone was changed at %v", b.DNS.ChangedAt)
	}
	if r := b.Rollouts[0]; !r.StartedAt.Equal(past) || !r.Nodes[0].StepAt.Equal(start) {
		t.Errorf("the rollout is %+v", r)
	}
	if !original.DNS.ChangedAt.Equal(future) || !original.Rollouts[0].Nodes[0].StepAt.Equal(future) {
		t.Error("the original was modified")
	}
	if _, changed := withoutFuture(b, start); changed {
		t.Error("a second rewind changed something")
	}
	if got, _ := withoutFuture(map[string]time.Time{"a": future}, start); !got["a"].Equal(start) {
		t.Errorf("a map has %v", got)
	}
}
