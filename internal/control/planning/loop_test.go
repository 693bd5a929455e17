package planning

import (
	"testing"
	"time"
)

// The pause grows with planning time, is shorter while the target is changing, and is
// bounded.
func TestPauseAfter(t *testing.T) {
	for took, want := range map[time.Duration][2]time.Duration{
		0: {minPlanPause, minPlanPause}, time.Millisecond: {minPlanPause, minPlanPause}, 300 * time.Millisecond: {3 * time.Second, 900 * time.Millisecond}, time.Hour: {maxPlanPause, maxPlanPause},
	} {
		if got := [2]time.Duration{pauseAfter(took, false), pauseAfter(took, true)}; got != want {
			t.Errorf("pauses after %v = %v, want %v", took, got, want)
		}
	}
}
