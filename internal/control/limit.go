package control

import (
	"net/netip"
	"sync"
	"time"

	"muster.internal/api"
)

// A Rate allows Burst events at once and one more per Interval.
type pace struct {
	every time.Duration
	burst int
}

// An ArrivalTime is the state of one rate limit: the time at which all recorded events
// will have expired. Each event advances it by one Interval. This is the theoretical
// arrival time of the generic cell rate algorithm, whose arithmetic is exact.
type debt = time.Time

// Wait returns how long it takes until one more event is allowed.
func (p pace) wait(d debt, now time.Time) time.Duration {
	owed := max(0, d.Sub(now))
	return max(0, owed+p.every-time.Duration(p.burst)*p.every)
}

// Add records an event and returns the new arrival time. The result is capped at one
// full burst, so concurrent events do not lengthen the wait.
func (p pace) add(d debt, now time.Time) debt {
	owed := max(0, d.Sub(now))
	return now.Add(min(owed+p.every, time.Duration(p.burst)*p.every))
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
type guard struct {
	what      string
	each, all pace
	hard      bool

	mu      sync.Mutex
	sum     debt
	sources map[string]debt
}

// maxSources is the number of sources that a limiter tracks.
const guarded = 10_000

func newGuard(what string, each, all pace) *guard {
	return &guard{what: what, each: each, all: all, sources: map[string]debt{}}
}

// Strict makes the total limit apply to all untrusted sources, and returns the limiter.
func (g *guard) strict() *guard { g.hard = true; return g }

// SourcePrefix returns the unit in which sources are limited: an IPv4 address or an
// IPv6 /64. Any other string is returned unchanged.
func neighbourhood(source string) string {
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
func (g *guard) check(now time.Time, source string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.refusal(now, neighbourhood(source), false)
}

// RecordFailure counts a failure.
func (g *guard) failed(now time.Time, source string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.book(now, neighbourhood(source))
}

// Reject counts a failed attempt and returns the error for the response: cause, or a
// rate limit error if the source is throttled.
func (g *guard) fail(now time.Time, source string, why error) error {
	source = neighbourhood(source)
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.refusal(now, source, false); err != nil {
		return err
	}
	g.book(now, source)
	return why
}

// Reserve counts an attempt as a failure in advance, so that concurrent attempts cannot
// exceed the limit. Call refund if the attempt succeeds. A trusted source is exempt
// from a strict limiter's total limit.
func (g *guard) enter(now time.Time, source string, trusted bool) (forgive func(), err error) {
	source = neighbourhood(source)
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.refusal(now, source, trusted); err != nil {
		return nil, err
	}
	g.book(now, source)
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		if d, ok := g.sources[source]; ok {
			g.sources[source] = d.Add(-g.each.every)
		}
		g.sum = g.sum.Add(-g.all.every)
	}, nil
}

// checkLocked returns a rate limit error if the source is throttled. RetryAfter is
// rounded up to whole seconds, so a retry at that time is allowed unless other failures
// intervene.
func (g *guard) refusal(now time.Time, source string, trusted bool) error {
	own := g.sources[source]
	wait := g.each.wait(own, now)
	if g.hard && !trusted || !g.hard && own.After(now) {
		wait = max(wait, g.all.wait(g.sum, now))
	}
	if wait == 0 {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "too many %s; wait before retrying", g.what)
	p.RetryAfter = int((wait + time.Second - 1) / time.Second)
	return p
}

func (g *guard) book(now time.Time, source string) {
	if _, known := g.sources[source]; !known && len(g.sources) >= guarded {
		g.evict(now)
	}
	g.sources[source] = g.each.add(g.sources[source], now)
	g.sum = g.all.add(g.sum, now)
}

// evict frees space by dropping expired sources, then arbitrary ones.
func (g *guard) evict(now time.Time) {
	for s, d := range g.sources {
		if !d.After(now) {
			delete(g.sources, s)
		}
	}
	for s := range g.sources {
		if len(g.sources) < guarded*3/4 {
			return
		}
		delete(g.sources, s)
	}
}

// KnownSources records, in memory, the addresses from which each operator has
// succeeded, so that attacks from elsewhere cannot lock the operator out there. The
// zero value is ready to use.
type welcome struct {
	mu    sync.Mutex
	known map[[2]string]bool
}

func (w *welcome) is(name, source string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.known[[2]string{name, neighbourhood(source)}]
}

func (w *welcome) add(name, source string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.known == nil || len(w.known) >= guarded {
		w.known = map[[2]string]bool{}
	}
	w.known[[2]string{name, neighbourhood(source)}] = true
}
