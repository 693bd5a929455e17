package delivery

import (
	"testing"
	"time"
)

func TestGapBetweenFlushesIsAnOutage(t *testing.T) {
	var u uptimeTracker
	start := time.Unix(1e9, 0)
	u.Flushed(start)
	if u.Flushed(start.Add(2 * flushInterval)); !u.ResumedAt().IsZero() {
		t.Errorf("one late flush counts as an outage that ended at %v", u.ResumedAt())
	}
	u.Flushed(start.Add(time.Hour))
	if u.Flushed(start.Add(time.Hour + flushInterval)); !u.ResumedAt().Equal(start.Add(time.Hour)) {
		t.Errorf("the outage ended at %v", u.ResumedAt())
	}
}
