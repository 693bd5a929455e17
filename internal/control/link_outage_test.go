package control

import (
	"testing"
	"time"

	"muster.internal/internal/control/delivery"
)

func TestGapBetweenFlushesIsAnOutage(t *testing.T) {
	var u delivery.UptimeTracker
	start := time.Unix(1e9, 0)
	u.Flushed(start)
	if u.Flushed(start.Add(2 * FlushInterval)); !u.ResumedAt().IsZero() {
		t.Errorf("one late flush counts as an outage that ended at %v", u.ResumedAt())
	}
	u.Flushed(start.Add(time.Hour))
	if u.Flushed(start.Add(time.Hour + FlushInterval)); !u.ResumedAt().Equal(start.Add(time.Hour)) {
		t.Errorf("the outage ended at %v", u.ResumedAt())
	}
}
