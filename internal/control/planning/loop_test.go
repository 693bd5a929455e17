package planning

import (
	"testing"
	"time"
)

// The pause grows with planning time, is shorter while the target is changing, and is
// bounded.
func TestPassIsOverdue(t *testing.T) {
	const s = time.Second
	ended := lastPass{version: 1, readTo: 7, pause: 3 * s, dueIn: 10 * s}
	for name, c := range map[string]struct {
		last          lastPass
		changeAt, due time.Duration
	}{
		"a running pass":            {lastPass{version: 1}, time.Hour, 0},
		"no change":                 {ended, time.Hour, 13 * s},
		"a change during the pause": {ended, s, 3 * s},
		"a change after the pause":  {ended, 8 * s, 8 * s},
	} {
		var other otherPass
		start := time.Now()
		for after := time.Duration(0); after < time.Minute; after += s {
			position := c.last.readTo
			if after >= c.changeAt {
				position++
			}
			other.observe(c.last, position, start.Add(after))
			if got := other.isOverdue(start.Add(after), TakeoverDelay); got != (after >= c.due+TakeoverDelay) {
				t.Fatalf("%s: overdue after %v = %v", name, after, got)
			}
		}
		c.last.version++
		other.observe(c.last, 99, start.Add(time.Hour))
		if other.isOverdue(start.Add(time.Hour), TakeoverDelay) {
			t.Errorf("%s: overdue right after a sign of life", name)
		}
	}
}

func TestPauseAfter(t *testing.T) {
	for took, want := range map[time.Duration][2]time.Duration{
		0: {minPlanPause, minPlanPause}, time.Millisecond: {minPlanPause, minPlanPause}, 300 * time.Millisecond: {3 * time.Second, 900 * time.Millisecond}, time.Hour: {maxPlanPause, maxPlanPause},
	} {
		if got := [2]time.Duration{pauseAfter(took, false), pauseAfter(took, true)}; got != want {
			t.Errorf("pauses after %v = %v, want %v", took, got, want)
		}
	}
}
