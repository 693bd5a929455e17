package planner_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lag"
)

// The canary's declaration or its report is held up by the control plane.
func TestLagFailsNoRollout(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.want(appModule(2, "b", eachNode))
	f.plan()
	f.expectVersions("211")
	began := f.now
	planBehind := func(after time.Duration) {
		f.now = began.Add(after)
		in := f.input()
		in.Behind = lag.Periods{}.With(lag.Queue, f.now, after)
		f.planOn(in)
	}
	planBehind(15 * time.Minute)
	f.expectVersions("211")
	f.expectRollout(api.RolloutProgressing)
	if progress := f.on("app", "n1").Progress; progress.Overdue != "" {
		t.Errorf("the canary is overdue: %s", progress.Overdue)
	}
	planBehind(time.Hour) // beyond lag.MaxPostponement
	f.expectRollout(api.RolloutStalled)

	in := f.input()
	in.Behind = lag.Periods{}.With(lag.Queue, f.now.Add(-2*time.Minute), 58*time.Minute)
	f.planOn(in)
	f.expectReport("it was not up within 10m0s")
}
