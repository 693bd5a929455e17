package planning

import (
	"testing"
	"time"
)

// The pause grows with planning time, is shorter while the target is changing, and is
// bounded.
func TestPauseAfter(t *testing.T) {
	for took, want := range map[time.Duration][2]time.Duration{
		0: {MinPlanPause, MinPlanPause}, time.Millisecond: {MinPlanPause, MinPlanPause}, 300 * time.Millisecond: {3 * time.Second, 900 * time.Millisecond}, time.Hour: {MaxPlanPause, MaxPlanPause},
	} {
		if got := [2]time.Duration{PauseAfter(took, false), PauseAfter(took, true)}; got != want {
			t.Errorf("pauses after %v = %v, want %v", took, got, want)
		}
	}
}
