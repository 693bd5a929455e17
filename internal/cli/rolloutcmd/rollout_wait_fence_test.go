package rolloutcmd

import (
	"context"
	"io"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/testbed"
)

func TestWaitOutlastsFailuresThatMayPass(t *testing.T) {
	waiting := func(needs ...api.AttentionKind) (d api.RolloutDetail) {
		d.State = api.RolloutProgressing
		for _, need := range needs {
			d.Waits = append(d.Waits, api.PlanLine{Text: "it waits", Attention: need})
		}
		return d
	}
	var done, disconnected api.RolloutDetail
	done.State, disconnected.State = api.RolloutCompleted, api.RolloutCompleted
	disconnected.Placements = []api.RolloutPlacement{{Progress: api.ProgressDeferred}}
	fence, data := waiting(api.AttentionFenceWaiting), waiting(api.AttentionDataWaiting)
	both := waiting(api.AttentionDataWaiting, api.AttentionFenceWaiting)
	var tooFewNodes, nodeInitializes api.RolloutDetail
	tooFewNodes.Refused = []api.PlanLine{{Text: "no node"}}
	nodeInitializes.Refused = []api.PlanLine{{Text: "no node", Reason: api.PlanNodeNotReady}}
	for name, c := range map[string]struct {
		minutes []api.RolloutDetail
		endsAt  int
		fails   bool
	}{
		"fence arrives":    {[]api.RolloutDetail{fence, done}, 1, false},
		"fence is missing": {[]api.RolloutDetail{fence, waiting(), fence, fence, fence, done}, 4, true},
		"fence and data":   {[]api.RolloutDetail{both, done}, 1, false},
		"data":             {[]api.RolloutDetail{data, done}, 0, true},
		"too few nodes":    {[]api.RolloutDetail{tooFewNodes, done}, 0, true},
		"node initializes": {[]api.RolloutDetail{nodeInitializes, done}, 1, false},
		"node reconnects":  {[]api.RolloutDetail{disconnected, done}, 1, false},
		"node stays away":  {[]api.RolloutDetail{disconnected, disconnected, disconnected, done}, 2, true},
	} {
		testbed.Synctest(t, func(t *testing.T) {
			a, began := &cmdutil.App{Env: cmdutil.Env{Stderr: io.Discard, Now: time.Now}}, time.Now()
			minute := func() int { return int(time.Since(began) / time.Minute) }
			err := a.WaitUntil(t.Context(), func(context.Context) (string, error) {
				return checkRollout(a, c.minutes[minute()])
			})
			if (err != nil) != c.fails || minute() != c.endsAt {
				t.Errorf("%s: got %v after %v", name, err, time.Since(began))
			}
		})
	}
}
