// Package ratelimit protects the control plane from guessing and overload. It limits
// connections, failed authentication attempts and the rate of machines' reports. The limits
// of single routes are declared in package api.
//
// All state is in memory, so each replica applies the limits separately.
package ratelimit

import (
	"fmt"
	"maps"
	"net/netip"
	"sync"
	"time"

	"muster.internal/api"
)

// A Rate allows Burst events at once and one more per Interval.
type Rate struct {
	Interval time.Duration
	Burst    int
}

// Describe describes the limit, for an error message.
func (r Rate) Describe() string {
	return fmt.Sprintf("%d at once, then one every %s", r.Burst, r.Interval)
}

// An ArrivalTime is the state of one rate limit: the time at which all recorded events
// will have expired. Each event advances it by one Interval. This is the theoretical
// arrival time of the generic cell rate algorithm, whose arithmetic is exact.
type ArrivalTime = time.Time

// Wait returns how long it takes until one more event is allowed. Each recorded event puts d one
// Interval further ahead of now, and a new event must not put it more than Burst intervals ahead.
func (r Rate) Wait(d ArrivalTime, now time.Time) time.Duration {
	backlog := max(0, d.Sub(now))
	return max(0, backlog+r.Interval-time.Duration(r.Burst)*r.Interval)
}

// Add returns the ArrivalTime that follows d after one more event. The result is at most Burst
// intervals ahead of now, so concurrent events that overshoot the limit do not lengthen the wait.
func (r Rate) Add(d ArrivalTime, now time.Time) ArrivalTime {
	backlog := max(0, d.Sub(now))
	return now.Add(min(backlog+r.Interval, time.Duration(r.Burst)*r.Interval))
}

// A FailureLimiter counts failures per source and in total, and throttles sources that
// fail too often. For guessable secrets, call Reserve or Check before verifying the
// secret. For unguessable ones, call Reject after verification fails. A source is usually a
// client's IP address. All IPv6 addresses in a /64 count as one source, since one attacker
// controls the whole prefix.
//
// When the total limit is reached, the limiter by default throttles only sources that
// failed recently, so that attackers cannot lock out legitimate callers. A strict
// limiter, meant for short secrets, throttles every source except trusted ones.
//
// Counts are kept in memory per process and are lost on restart. At most maxSources
// sources are tracked; beyond that the total limit still applies.
type FailureLimiter struct {
	description      string
	sourceKind       string // what a source is, for errors
	perSource, total Rate
	strictTotal      bool

	mu           sync.Mutex
	totalArrival ArrivalTime
	sources      map[string]ArrivalTime
}

// maxSources is the number of sources that a limiter tracks.
const maxSources = 10_000

// NewFailureLimiter returns a limiter whose errors read "too many DESCRIPTION", and name the limit.
func NewFailureLimiter(description string, perSource, total Rate) *FailureLimiter {
	return &FailureLimiter{
		description: description, sourceKind: "source", perSource: perSource, total: total,
		sources: map[string]ArrivalTime{},
	}
}

// Strict makes the total limit apply to all untrusted sources, and returns the limiter.
func (lim *FailureLimiter) Strict() *FailureLimiter { lim.strictTotal = true; return lim }

// Per replaces the word "source" in the limiter's errors with kind, and returns the limiter. Use it if
// the sources are not addresses.
func (lim *FailureLimiter) Per(kind string) *FailureLimiter { lim.sourceKind = kind; return lim }

// SourcePrefix returns the unit in which sources are limited: an IPv4 address or an
// IPv6 /64. Any other string is returned unchanged.
func SourcePrefix(source string) string {
	a, err := netip.ParseAddr(source)
	if err != nil {
		return source
	}
	a = a.Unmap().WithZone("")
	if a.Is4() {
		return a.String()
	}
	p, _ := a.Prefix(64) // cannot fail for an IPv6 address
	return p.String()
}

// Check returns an error if the source is throttled. Concurrent attempts can all pass
// Check and exceed the limit; use Reserve where that matters.
func (lim *FailureLimiter) Check(now time.Time, source string) error {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	return lim.checkLocked(now, SourcePrefix(source), false)
}

// RecordFailure counts a failure.
func (lim *FailureLimiter) RecordFailure(now time.Time, source string) {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	lim.recordLocked(now, SourcePrefix(source))
}

// Reject counts a failed attempt and returns the error for the response: cause, or a
// rate limit error if the source is throttled.
func (lim *FailureLimiter) Reject(now time.Time, source string, cause error) error {
	source = SourcePrefix(source)
	lim.mu.Lock()
	defer lim.mu.Unlock()
	if err := lim.checkLocked(now, source, false); err != nil {
		return err
	}
	lim.recordLocked(now, source)
	return cause
}

// Reserve counts an attempt as a failure in advance, so that concurrent attempts cannot
// exceed the limit. Call refund if the attempt succeeds. A trusted source is exempt
// from a strict limiter's total limit.
func (lim *FailureLimiter) Reserve(now time.Time, source string, trusted bool) (refund func(), err error) {
	source = SourcePrefix(source)
	lim.mu.Lock()
	defer lim.mu.Unlock()
	if err := lim.checkLocked(now, source, trusted); err != nil {
		return nil, err
	}
	lim.recordLocked(now, source)
	return lim.refundFor(source), nil
}

// ReserveTurn is like Reserve, but delays an attempt from a source that is over its own limit instead of
// refusing it, if the delay is at most maxWait. The caller must sleep for the returned wait before it
// makes the attempt. The rate of attempts is the same as with refusals, but they are served in order, so
// someone who keeps failing cannot lock out others at the same address.
func (lim *FailureLimiter) ReserveTurn(now time.Time, source string, maxWait time.Duration) (wait time.Duration, refund func(), err error) {
	source = SourcePrefix(source)
	lim.mu.Lock()
	defer lim.mu.Unlock()
	own := lim.sources[source]
	wait = lim.perSource.Wait(own, now)
	mayWait := wait <= maxWait && lim.total.Wait(lim.totalArrival, now) == 0
	if err := lim.checkLocked(now, source, false); err != nil && !mayWait {
		return 0, nil, err
	}
	lim.recordLocked(now, source)
	if wait > 0 {
		// recordLocked caps the backlog at one burst, but the next attempt must queue behind this one.
		lim.sources[source] = own.Add(lim.perSource.Interval)
	}
	return wait, lim.refundFor(source), nil
}

// refundFor returns a function that undoes one recorded failure of source.
func (lim *FailureLimiter) refundFor(source string) func() {
	return func() {
		lim.mu.Lock()
		defer lim.mu.Unlock()
		if d, ok := lim.sources[source]; ok {
			lim.sources[source] = d.Add(-lim.perSource.Interval)
		}
		lim.totalArrival = lim.totalArrival.Add(-lim.total.Interval)
	}
}

// checkLocked returns a rate limit error if the source is throttled. RetryAfter is
// rounded up to whole seconds, so a retry at that time is allowed unless other failures
// intervene.
func (lim *FailureLimiter) checkLocked(now time.Time, source string, trusted bool) error {
	own := lim.sources[source]
	wait := lim.perSource.Wait(own, now)
	totalApplies := own.After(now) // the source has failed recently
	if lim.strictTotal {
		totalApplies = !trusted
	}
	var totalWait time.Duration
	if totalApplies {
		totalWait = lim.total.Wait(lim.totalArrival, now)
	}
	if wait == 0 && totalWait == 0 {
		return nil
	}
	rate, scope := lim.perSource, "for each "+lim.sourceKind
	if totalWait > wait {
		wait = totalWait
		rate, scope = lim.total, "in total"
	}
	p := api.Problemf(api.CodeTooMany, "too many %s (the limit %s is %s); wait before retrying",
		lim.description, scope, rate.Describe())
	p.RetryAfter = ceilSeconds(wait)
	return p
}

// ceilSeconds returns d in seconds, rounded up.
func ceilSeconds(d time.Duration) int { return int((d + time.Second - 1) / time.Second) }

func (lim *FailureLimiter) recordLocked(now time.Time, source string) {
	if _, known := lim.sources[source]; !known && len(lim.sources) >= maxSources {
		lim.evict(now)
	}
	lim.sources[source] = lim.perSource.Add(lim.sources[source], now)
	lim.totalArrival = lim.total.Add(lim.totalArrival, now)
}

// evict drops the sources whose failures have expired, and then arbitrary sources until a quarter of the
// table is free.
func (lim *FailureLimiter) evict(now time.Time) {
	maps.DeleteFunc(lim.sources, func(_ string, arrival ArrivalTime) bool { return !arrival.After(now) })
	for s := range lim.sources {
		if len(lim.sources) < maxSources*3/4 {
			return
		}
		delete(lim.sources, s)
	}
}

// KnownSources records, in memory, the addresses from which each operator has authenticated
// successfully, so that attacks from other addresses cannot lock the operator out of these. The zero
// value is ready to use.
type KnownSources struct {
	mu    sync.Mutex
	known map[[2]string]bool
}

// Contains reports whether the named operator has authenticated successfully from the given address.
func (k *KnownSources) Contains(name, source string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.known[[2]string{name, SourcePrefix(source)}]
}

// Add records that the named operator has authenticated successfully from the given address. If k
// already has maxSources entries, it forgets all of them first.
func (k *KnownSources) Add(name, source string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.known == nil || len(k.known) >= maxSources {
		k.known = map[[2]string]bool{}
	}
	k.known[[2]string{name, SourcePrefix(source)}] = true
}
