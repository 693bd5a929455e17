package nodes

import (
	"testing"
	"time"
	"unsafe"
)

// TestLeaseGraceRestartsOnClockJump checks that a forward jump of the wall clock restarts the grace
// period. Leases use the wall clock, so holders had no time to renew, however long the
// process has run.
func TestLeaseGraceRestartsOnClockJump(t *testing.T) {
	var c leaseGrace
	now := time.Now()
	c.recordCheck(now)
	now = now.Add(time.Second)
	jumped := jumpWallClock(now, time.Hour)
	if jumped.Sub(now) != 0 || jumped.Unix() != now.Unix()+3600 {
		t.Fatalf("%v is not a wall clock jump from %v", jumped, now)
	}
	if since := c.recordCheck(jumped); since.Unix() != jumped.Unix() {
		t.Errorf("grace period starts at %v, want %v", since, jumped)
	}
}

// jumpWallClock returns the time that time.Now would give after the wall clock is set forward:
// the monotonic reading is unchanged. Package time offers no way to construct one.
func jumpWallClock(at time.Time, by time.Duration) time.Time {
	(*struct {
		wall uint64 // seconds above bit 30
		ext  int64
		loc  *time.Location
	})(unsafe.Pointer(&at)).wall += uint64(by/time.Second) << 30
	return at
}

func TestLeaseGrace(t *testing.T) {
	var c leaseGrace
	start := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)
	for _, step := range []struct {
		at, since time.Duration
		fail      bool
	}{
		{at: 0, since: 0}, {at: time.Minute, since: 0}, {at: 2*time.Minute + time.Second, since: 2*time.Minute + time.Second},
		{at: 3 * time.Minute, since: 2*time.Minute + time.Second}, {fail: true}, {at: 3*time.Minute + time.Second, since: 3*time.Minute + time.Second},
		{at: time.Minute, since: time.Minute}, // the clock was set back
	} {
		if step.fail {
			c.recordFailure()
		} else if got := c.recordCheck(start.Add(step.at)).Sub(start); got != step.since {
			t.Errorf("at %s: since %s, want %s", step.at, got, step.since)
		}
	}
}
