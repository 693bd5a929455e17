package delivery

import (
	"testing"
	"time"
)

// A day of flapping produces some individual events, then summaries, and a final
// summary once it stops.
func TestFlapTrackerSummarizesChanges(t *testing.T) {
	start := time.Date(2026, 7, 1, 0, 0, 0, 0, time.UTC)
	f := newFlapTracker()
	emitted, sums, counted, last := 0, 0, 0, time.Time{}
	at := start
	sum := func() {
		for node, n := range f.takeDue(at) {
			sums, counted, last = sums+1, counted+n.suppressed, at
			if n.Since.After(at) || n.Since.Before(start) {
				t.Errorf("%v: since %v", at, n.Since)
			}
			f.finishSummary(node, n, nil)
		}
	}
	const changes = 24 * 3600 / 10
	for range changes {
		at = at.Add(10 * time.Second)
		hasUpdate := f.mayEmit(at, "n")
		if f.recordChanges(at, "n", 1, hasUpdate); hasUpdate {
			emitted++
		}
		sum()
	}
	if emitted < 60 || emitted > 70 || sums < 100 || sums > 24*6 {
		t.Errorf("got %d individual events and %d summaries", emitted, sums)
	}
	calm := at
	for range 90 {
		at = at.Add(10 * time.Minute)
		sum()
	}
	if emitted+counted != changes {
		t.Errorf("of %d changes, %d were emitted and %d summarized", changes, emitted, counted)
	}
	if last.Before(calm) || last.After(calm.Add(20*time.Minute)) {
		t.Errorf("last summary at %v, but flapping stopped at %v", last, calm)
	}
	if len(f.Nodes) != 0 || !f.mayEmit(at, "n") {
		t.Errorf("a stable node is still tracked: %+v", f.Nodes)
	}
}
