package inventory

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
)

func TestScrubsAreStaggered(t *testing.T) {
	const pools, day = 3000, 24 * time.Hour
	created, perDay := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC), map[time.Duration]int{}
	for i := range pools {
		guid := fmt.Sprint(i)
		first := NextScrub(guid, created, false)
		perDay[first.Sub(created)/day]++
		if second := NextScrub(guid, first.Add(2*day), false); second.Sub(first) != ScrubPeriod {
			t.Fatalf("a scrub of two days moved the next by %v", second.Sub(first)-ScrubPeriod)
		}
		if wait := NextScrub(guid, created, true).Sub(created); wait < day || wait > 4*day {
			t.Fatalf("a pool with errors waits %v", wait)
		}
	}
	for d, n := range perDay {
		if d < 10 || d >= 40 || n > pools/30*3/2 {
			t.Errorf("%d pools start on day %d", n, d)
		}
	}
}

func TestScrubOverdue(t *testing.T) {
	now := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	ago := func(days int) time.Time { return now.AddDate(0, 0, -days) }
	for s, want := range map[*api.Scrub]bool{
		nil: false, {}: false, {DueAt: ago(13)}: false, {DueAt: ago(15)}: true,
		{FinishedAt: ago(45), DueAt: ago(15)}: true,
		{FinishedAt: ago(25), DueAt: ago(23)}: false, // errors have just appeared
	} {
		if ScrubOverdue(s, now) != want {
			t.Errorf("%+v: want %v", s, want)
		}
	}
}

func TestOnlyGoodCopyStays(t *testing.T) {
	p := poolOf("mirror/1/0 a+ b+")
	p.Groups[0].Members[0].Errors.Checksum = 3
	const want = "/dev/a in its pool's mirror of 2 disks has 3 checksum errors, " +
		"so this disk may hold the only good copy of some data"
	if bad, good := p.RemovalBlocker("a", nil), p.RemovalBlocker("b", nil); bad != "" || good != want {
		t.Errorf("removing the bad disk: %q; the good one: %q", bad, good)
	}
}
