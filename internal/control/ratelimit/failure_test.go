package ratelimit

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
)

var limitNow = time.Unix(1_800_000_000, 0)

func retryAfter(t *testing.T, err error) int {
	t.Helper()
	if !api.IsCode(err, api.CodeTooMany) {
		t.Fatalf("got %v, want a rate limit error", err)
	}
	return err.(*api.Problem).RetryAfter
}

// Retry-After is accurate to the second.
func TestFailureLimiterRetryAfter(t *testing.T) {
	now := limitNow
	lim := NewFailureLimiter("guesses", Rate{10 * time.Second, 3}, Rate{time.Second, 100})
	for range 3 {
		if err := lim.Check(now, "a"); err != nil {
			t.Fatalf("throttled too early: %v", err)
		}
		lim.RecordFailure(now, "a")
	}
	for passed, want := range map[time.Duration]int{0: 10, time.Nanosecond: 10, 3 * time.Second: 7, 9500 * time.Millisecond: 1, 10*time.Second - 1: 1} {
		if got := retryAfter(t, lim.Check(now.Add(passed), "a")); got != want {
			t.Errorf("after %v: wait %d s, want %d", passed, got, want)
		}
	}
	if err := lim.Check(now, "b"); err != nil {
		t.Errorf("another source is throttled: %v", err)
	}
	now = now.Add(10 * time.Second)
	if err := lim.Check(now, "a"); err != nil {
		t.Errorf("still throttled after Retry-After: %v", err)
	}
	lim.RecordFailure(now, "a")
	if got := retryAfter(t, lim.Check(now, "a")); got != 10 {
		t.Errorf("one failure later: %d", got)
	}
	for range 1000 { // concurrent failures do not lengthen the wait
		lim.RecordFailure(now, "a")
	}
	if got := retryAfter(t, lim.Check(now, "a")); got != 10 {
		t.Errorf("a thousand failures later: %d", got)
	}
	if err := lim.Check(now.Add(30*time.Second), "a"); err != nil {
		t.Errorf("failures did not expire: %v", err)
	}
}

// Many sources fail once each.
func TestFailureLimiterTotalLimit(t *testing.T) {
	now := limitNow
	lim := NewFailureLimiter("guesses", Rate{10 * time.Second, 3}, Rate{time.Second, 20})
	for i := range 20 {
		lim.RecordFailure(now, fmt.Sprint("guesser", i))
	}
	if got := retryAfter(t, lim.Check(now, "guesser0")); got != 1 {
		t.Errorf("Retry-After for an attacker = %d s, want 1", got)
	}
	if err := lim.Check(now, "bystander"); err != nil {
		t.Errorf("a source without failures is throttled: %v", err)
	}
	if err := lim.Check(now.Add(time.Second), "guesser0"); err != nil {
		t.Errorf("still throttled after Retry-After: %v", err)
	}
}

// A strict limiter also throttles new addresses, but not trusted ones.
func TestFailureLimiterStrict(t *testing.T) {
	now := limitNow
	lim := NewFailureLimiter("guesses", Rate{30 * time.Second, 10}, Rate{time.Second, 50}).Strict()
	tried := 0
	for s := range 3600 {
		for i := range 20 { // 72000 addresses, one guess each
			if _, err := lim.Reserve(now.Add(time.Duration(s)*time.Second), fmt.Sprintf("2001:db8:%x:%x::1", s, i), false); err == nil {
				tried++
			}
		}
	}
	if want := 50 + 3599; tried != want {
		t.Errorf("%d guesses in an hour, want %d", tried, want)
	}
	now = now.Add(3599 * time.Second)
	if got := retryAfter(t, lim.Check(now, "192.0.2.1")); got != 1 {
		t.Errorf("Retry-After = %d s", got)
	}
	for range 10 {
		if _, err := lim.Reserve(now, "192.0.2.1", true); err != nil {
			t.Fatalf("a trusted source is throttled: %v", err)
		}
	}
	if got := retryAfter(t, func() error { _, err := lim.Reserve(now, "192.0.2.1", true); return err }()); got != 30 {
		t.Errorf("Retry-After for a failing trusted source = %d s, want 30", got)
	}
	t.Logf("%d guesses in an hour from 72000 addresses", tried)
}

// The limit holds for concurrent attempts, and refunded attempts do not count.
func TestFailureLimiterConcurrentAttempts(t *testing.T) {
	lim := NewFailureLimiter("guesses", Rate{30 * time.Second, 10}, Rate{time.Second, 50})
	var let atomic.Int64
	var wg sync.WaitGroup
	for range 200 {
		wg.Go(func() {
			if _, err := lim.Reserve(limitNow, "a", false); err == nil {
				let.Add(1)
			}
		})
	}
	wg.Wait()
	if let.Load() != 10 {
		t.Errorf("%d of 200 concurrent attempts were allowed, want 10", let.Load())
	}
	for range 200 {
		refund, err := lim.Reserve(limitNow, "right", false)
		if err != nil {
			t.Fatal(err)
		}
		refund()
	}
}

func TestFailureLimiterBoundsSources(t *testing.T) {
	lim := NewFailureLimiter("guesses", Rate{time.Hour, 3}, Rate{time.Second, 20})
	for i := range maxSources + 500 {
		lim.RecordFailure(limitNow, fmt.Sprint(i))
	}
	if n := len(lim.sources); n > maxSources {
		t.Errorf("%d sources tracked", n)
	}
}

// All addresses of an IPv6 /64 share one limit.
func TestFailureLimiterGroupsPrefixes(t *testing.T) {
	lim := NewFailureLimiter("guesses", Rate{10 * time.Second, 3}, Rate{time.Second, 100})
	for i := range 3 {
		lim.RecordFailure(limitNow, fmt.Sprintf("2001:db8::%d", i+1))
	}
	retryAfter(t, lim.Check(limitNow, "2001:db8::ffff"))
	if err := lim.Check(limitNow, "2001:db8:0:1::1"); err != nil {
		t.Errorf("another network: %v", err)
	}
	for range 3 {
		lim.RecordFailure(limitNow, "::ffff:192.0.2.1")
	}
	retryAfter(t, lim.Check(limitNow, "192.0.2.1")) // the same address in IPv4 form
	if err := lim.Check(limitNow, "192.0.2.2"); err != nil {
		t.Errorf("another address: %v", err)
	}
}

func TestReserveTurn(t *testing.T) {
	lim, now := NewFailureLimiter("guesses", Rate{Interval: 6 * time.Second, Burst: 2}, Rate{Interval: time.Millisecond, Burst: 1000}), time.Unix(1e9, 0)
	var refund func()
	for _, want := range []time.Duration{0, 0, 6 * time.Second, 12 * time.Second} {
		wait, r, err := lim.ReserveTurn(now, "192.0.2.1", 15*time.Second)
		if refund = r; wait != want || err != nil {
			t.Fatalf("got %s, %v; want %s", wait, err, want)
		}
	}
	if _, _, err := lim.ReserveTurn(now, "192.0.2.1", 15*time.Second); err == nil {
		t.Error("a full queue gave a turn")
	}
	refund()
	if wait, _, err := lim.ReserveTurn(now, "192.0.2.1", 15*time.Second); wait != 12*time.Second || err != nil {
		t.Errorf("after a refund: %s, %v", wait, err)
	}
}

func TestRefusalsNameTheLimit(t *testing.T) {
	now := time.Unix(1_700_000_000, 0)
	lim := NewFailureLimiter("guesses", Rate{Interval: time.Minute, Burst: 1}, Rate{Interval: time.Second, Burst: 2}).Strict()
	lim.RecordFailure(now, "192.0.2.1")
	lim.RecordFailure(now, "192.0.2.2")
	for source, want := range map[string]string{
		"192.0.2.1": "too many guesses (the limit for each source is 1 at once, then one every 1m0s); wait before retrying",
		"192.0.2.3": "too many guesses (the limit in total is 2 at once, then one every 1s); wait before retrying",
	} {
		if err := lim.Check(now, source); err == nil || err.Error() != want {
			t.Errorf("%s: got %v, want %s", source, err, want)
		}
	}
}
