// Package backoff computes the pauses between attempts. Callers that need jitter add their own, so that
// this package stays pure.
package backoff

import "time"

// Delay returns first, doubled n times, but at most limit. A negative n counts as 0.
func Delay(first, limit time.Duration, n int) time.Duration {
	n = max(n, 0)
	if first > limit>>n { // the same as first<<n > limit, but cannot overflow
		return limit
	}
	return first << n
}

// Next returns the pause that follows previous: twice as long, at least first, and at most limit.
func Next(previous, first, limit time.Duration) time.Duration {
	return min(max(2*previous, first), limit)
}
