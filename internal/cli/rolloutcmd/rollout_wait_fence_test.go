package rolloutcmd

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
)

func TestWaitGivesAFenceTimeToArrive(t *testing.T) {
	var now time.Time
	var d api.RolloutDetail
	d.State = api.RolloutProgressing
	check := withFencePatience(func() time.Time { return now }, func(context.Context) (string, error) {
		return checkRollout(nil, d)
	})
	for _, step := range []struct {
		at    time.Duration
		need  api.AttentionKind
		fails bool
	}{
		{0, api.AttentionFenceWaiting, false},
		{time.Minute, "", false}, // the agent has reconnected
		{2 * time.Minute, api.AttentionFenceWaiting, false},
		{3 * time.Minute, api.AttentionFenceWaiting, false},
		{4 * time.Minute, api.AttentionFenceWaiting, true},
		{5 * time.Minute, api.AttentionDataWaiting, true},
	} {
		now, d.Waits = time.Unix(1, 0).Add(step.at), []api.PlanLine{{Text: "it waits", Attention: step.need}}
		if pending, err := check(t.Context()); (err != nil) != step.fails || (pending == "") != step.fails {
			t.Errorf("%q at %v: pending %q, error %v", step.need, step.at, pending, err)
		}
	}
}
