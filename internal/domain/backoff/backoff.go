// Package backoff computes the pauses between attempts. Callers that need jitter add their own, so that
// this package stays pure.
package backoff

import "time"

// Delay returns min(first * 2^n, limit), where first is the initial pause. A negative n counts as 0.
func Delay(first, limit time.Duration, n int) time.Duration {
	n = max(n, 0)
	if first > limit>>n { // the same as first<<n > limit, but cannot overflow
		return limit
	}
	return first << n
}

// Next returns twice the previous pause, clamped to the range [first, limit]. A previous pause of 0
// therefore gives the initial pause, first.
func Next(previous, first, limit time.Duration) time.Duration {
	return min(max(2*previous, first), limit)
}
