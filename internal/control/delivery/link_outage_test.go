package delivery

import (
	"testing"
	"time"
)

func TestGapBetweenFlushesIsAnOutage(t *testing.T) {
	var u uptimeTracker
	start := time.Unix(1e9, 0)
	u.flushed(start)
	if u.flushed(start.Add(2 * flushInterval)); !u.resumedAt().IsZero() {
		t.Errorf("one late flush counts as an outage that ended at %v", u.resumedAt())
	}
	u.flushed(start.Add(time.Hour))
	if u.flushed(start.Add(time.Hour + flushInterval)); !u.resumedAt().Equal(start.Add(time.Hour)) {
		t.Errorf("the outage ended at %v", u.resumedAt())
	}
}
