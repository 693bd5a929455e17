package control

import (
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

// An ArrivalTime is the state of one rate limit: the time at which all recorded events
// will have expired. Each event advances it by one Interval. This is the theoretical
// arrival time of the generic cell rate algorithm, whose arithmetic is exact.
type ArrivalTime = time.Time

// Wait returns how long it takes until one more event is allowed.
func (p Rate) Wait(d ArrivalTime, now time.Time) time.Duration {
	owed := max(0, d.Sub(now))
	return max(0, owed+p.Interval-time.Duration(p.Burst)*p.Interval)
}

// Add records an event and returns the new arrival time. The result is capped at one
// full burst, so concurrent events do not lengthen the wait.
func (p Rate) Add(d ArrivalTime, now time.Time) ArrivalTime {
	owed := max(0, d.Sub(now))
	return now.Add(min(owed+p.Interval, time.Duration(p.Burst)*p.Interval))
}

// A FailureLimiter counts failures per source and in total, and throttles sources that
// fail too often. For guessable secrets, call Reserve or Check before verifying the
// secret. For unguessable ones, call Reject after verification fails. An IPv6 source is
// its /64, since one attacker controls the whole prefix.
//
// When the total limit is reached, the limiter by default throttles only sources that
// failed recently, so that attackers cannot lock out legitimate callers. A strict
// limiter, meant for short secrets, throttles every source except trusted ones.
//
// Counts are kept in memory per process and are lost on restart. At most maxSources
// sources are tracked; beyond that the total limit still applies.
type FailureLimiter struct {
	description      string
	perSource, total Rate
	strictTotal      bool

	mu           sync.Mutex
	totalArrival ArrivalTime
	sources      map[string]ArrivalTime
}

// maxSources is the number of sources that a limiter tracks.
const maxSources = 10_000

func NewFailureLimiter(description string, perSource, total Rate) *FailureLimiter {
	return &FailureLimiter{description: description, perSource: perSource, total: total, sources: map[string]ArrivalTime{}}
}

// Strict makes the total limit apply to all untrusted sources, and returns the limiter.
func (g *FailureLimiter) Strict() *FailureLimiter { g.strictTotal = true; return g }

// SourcePrefix returns the unit in which sources are limited: an IPv4 address or an
// IPv6 /64. Any other string is returned unchanged.
func SourcePrefix(source string) string {
	a, err := netip.ParseAddr(source)
	if err != nil {
		return source
	}
	if a = a.Unmap().WithZone(""); a.Is4() {
		return a.String()
	}
	p, _ := a.Prefix(64) // cannot fail for an IPv6 address
	return p.String()
}

// Check returns an error if the source is throttled. Concurrent attempts can all pass
// Check and exceed the limit; use Reserve where that matters.
func (g *FailureLimiter) Check(now time.Time, source string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.checkLocked(now, SourcePrefix(source), false)
}

// RecordFailure counts a failure.
func (g *FailureLimiter) RecordFailure(now time.Time, source string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.recordLocked(now, SourcePrefix(source))
}

// Reject counts a failed attempt and returns the error for the response: cause, or a
// rate limit error if the source is throttled.
func (g *FailureLimiter) Reject(now time.Time, source string, cause error) error {
	source = SourcePrefix(source)
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.checkLocked(now, source, false); err != nil {
		return err
	}
	g.recordLocked(now, source)
	return cause
}

// Reserve counts an attempt as a failure in advance, so that concurrent attempts cannot
// exceed the limit. Call refund if the attempt succeeds. A trusted source is exempt
// from a strict limiter's total limit.
func (g *FailureLimiter) Reserve(now time.Time, source string, trusted bool) (refund func(), err error) {
	source = SourcePrefix(source)
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.checkLocked(now, source, trusted); err != nil {
		return nil, err
	}
	g.recordLocked(now, source)
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		if d, ok := g.sources[source]; ok {
			g.sources[source] = d.Add(-g.perSource.Interval)
		}
		g.totalArrival = g.totalArrival.Add(-g.total.Interval)
	}, nil
}

// checkLocked returns a rate limit error if the source is throttled. RetryAfter is
// rounded up to whole seconds, so a retry at that time is allowed unless other failures
// intervene.
func (g *FailureLimiter) checkLocked(now time.Time, source string, trusted bool) error {
	own := g.sources[source]
	wait := g.perSource.Wait(own, now)
	if g.strictTotal && !trusted || !g.strictTotal && own.After(now) {
		wait = max(wait, g.total.Wait(g.totalArrival, now))
	}
	if wait == 0 {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "too many %s; wait before retrying", g.description)
	p.RetryAfter = int((wait + time.Second - 1) / time.Second)
	return p
}

func (g *FailureLimiter) recordLocked(now time.Time, source string) {
	if _, known := g.sources[source]; !known && len(g.sources) >= maxSources {
		g.evict(now)
	}
	g.sources[source] = g.perSource.Add(g.sources[source], now)
	g.totalArrival = g.total.Add(g.totalArrival, now)
}

// evict frees space by dropping expired sources, then arbitrary ones.
func (g *FailureLimiter) evict(now time.Time) {
	for s, d := range g.sources {
		if !d.After(now) {
			delete(g.sources, s)
		}
	}
	for s := range g.sources {
		if len(g.sources) < maxSources*3/4 {
			return
		}
		delete(g.sources, s)
	}
}

// KnownSources records, in memory, the addresses from which each operator has
// succeeded, so that attacks from elsewhere cannot lock the operator out there. The
// zero value is ready to use.
type KnownSources struct {
	mu    sync.Mutex
	known map[[2]string]bool
}

func (w *KnownSources) Contains(name, source string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.known[[2]string{name, SourcePrefix(source)}]
}

func (w *KnownSources) Add(name, source string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.known == nil || len(w.known) >= maxSources {
		w.known = map[[2]string]bool{}
	}
	w.known[[2]string{name, SourcePrefix(source)}] = true
}
