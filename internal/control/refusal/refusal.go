// Package refusal aggregates refused requests into a bounded number of audit entries.
//
// Identical refusals form a series. The first refusal of a series is due for the audit log at once. The
// later ones are counted, and reported at intervals that double. Each caller and each class of callers may
// start only so many series. Refusals beyond that are counted in one summary per class, so a
// flood in one class does not affect another.
//
// The package does no I/O and reads no clock; callers pass in the current time.
package refusal

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"muster.internal/internal/control/ratelimit"
)

// A Class is a group of callers that share a budget of audit entries.
type Class string

const (
	Anonymous Class = "anonymous"
	Login     Class = "login"    // wrong passwords for operators that exist
	Machine   Class = "machine"  // nodes and booters, including revoked ones that proved their identity
	Operator  Class = "operator" // operators and their API keys
)

// Classes lists every class.
var Classes = []Class{Anonymous, Login, Machine, Operator}

// A Refusal describes a refused request. It must not contain secrets, and the caller must
// bound the length of its fields.
type Refusal struct {
	Class     Class
	Actor     string // the identity that the caller proved, or "anonymous"
	Claimed   string // an identity that the caller named without proving it
	Source    string
	Operation string // the operation's ID in the OpenAPI document
	Request   string // method and path
	Code      string
	Reason    string
}

// owner returns the name of the caller against whose limit r counts: the source network of an
// anonymous request, the operator that a failed login named, or else the proven identity.
func (r Refusal) owner() string {
	switch r.Class {
	case Anonymous:
		return ratelimit.SourcePrefix(r.Source)
	case Login:
		return r.Claimed
	}
	return r.Actor
}

// An Entry is one record for the audit log. It counts the repetitions of one refusal since the
// previous Entry about that refusal, or else the refusals of a class that exceeded its limits.
type Entry struct {
	Refusal
	Count       int64
	First, Last time.Time
	// Summary is set if the entry counts different refusals that exceeded the limit on audit entries.
	// Refusal then has only its Class.
	Summary *Summary
}

// A Summary counts refusals by their properties. Each map has at most maxSummaryKeys keys and
// the key "other".
type Summary struct{ Actors, Sources, Operations map[string]int64 }

// A limit bounds how fast new series of identical refusals may start, and how many may exist at once.
type limit struct {
	rate   ratelimit.Rate
	series int
}

func perMinute(n, burst int) limit {
	return limit{ratelimit.Rate{Interval: time.Minute / time.Duration(n), Burst: burst}, burst}
}

var limits = map[Class]struct{ perOwner, total limit }{
	Anonymous: {perMinute(1, 10), perMinute(2, 50)},
	Login:     {perMinute(1, 10), perMinute(2, 50)},
	Machine:   {perMinute(1, 20), perMinute(10, 200)},
	Operator:  {perMinute(6, 100), perMinute(60, 1000)},
}

const (
	firstInterval  = time.Minute // between the first two entries of a series, and between all those of a summary
	maxInterval    = time.Hour
	maxSummaryKeys = 20
)

// usage is how much of its limit one caller or one class of callers has used.
type usage struct {
	arrival ratelimit.ArrivalTime
	series  int
}

func (u usage) allows(l limit, now time.Time) bool {
	return u.series < l.series && l.rate.Wait(u.arrival, now) == 0
}

func (u usage) add(l limit, now time.Time) usage {
	return usage{l.rate.Add(u.arrival, now), u.series + 1}
}

func (u usage) remove() usage { return usage{u.arrival, u.series - 1} }

// A series counts identical refusals until its next entry is due.
type series struct {
	pending  Entry
	due      time.Time
	interval time.Duration
}

type ownerKey struct {
	class Class
	name  string
}

// An Aggregator holds the refusals that are not yet in the audit log. It is safe for
// concurrent use.
type Aggregator struct {
	mu      sync.Mutex
	series  map[Refusal]*series // a summary's key has only the Class
	owners  map[ownerKey]usage
	classes map[Class]usage
}

// NewAggregator returns an empty aggregator.
func NewAggregator() *Aggregator {
	return &Aggregator{series: map[Refusal]*series{}, owners: map[ownerKey]usage{}, classes: map[Class]usage{}}
}

// Add counts a refusal. r.Operation must not be empty.
func (a *Aggregator) Add(now time.Time, r Refusal) {
	a.mu.Lock()
	defer a.mu.Unlock()
	key := r
	if a.series[key] == nil && !a.admit(now, r) {
		key = Refusal{Class: r.Class} // over the budget, so count r in its class's summary
	}
	s := a.series[key]
	if s == nil {
		s = new(series)
		a.series[key] = s
	}
	e := &s.pending
	if e.Count == 0 {
		e.Refusal, e.First = key, now
	}
	e.Count++
	e.Last = now
	if key.isSummary() {
		if e.Summary == nil {
			e.Summary = &Summary{map[string]int64{}, map[string]int64{}, map[string]int64{}}
		}
		countUnder(e.Summary.Actors, cmp.Or(r.Claimed, r.Actor))
		countUnder(e.Summary.Sources, ratelimit.SourcePrefix(r.Source))
		countUnder(e.Summary.Operations, r.Operation)
	}
}

func (r Refusal) isSummary() bool { return r.Operation == "" }

// countUnder increments counts[key], or counts["other"] if there is no room for a new key.
func countUnder(counts map[string]int64, key string) {
	if counts[key] == 0 && len(counts) >= maxSummaryKeys {
		key = "other"
	}
	counts[key]++
}

// admit reports whether r may start a new series of identical refusals. If so, it counts that series
// against the limits of r's caller and of the caller's class.
func (a *Aggregator) admit(now time.Time, r Refusal) bool {
	l, owner := limits[r.Class], ownerKey{r.Class, r.owner()}
	if !a.owners[owner].allows(l.perOwner, now) || !a.classes[r.Class].allows(l.total, now) {
		return false
	}
	a.owners[owner] = a.owners[owner].add(l.perOwner, now)
	a.classes[r.Class] = a.classes[r.Class].add(l.total, now)
	return true
}

// TakeDue removes and returns the entries that are due, oldest first.
func (a *Aggregator) TakeDue(now time.Time) []Entry { return a.take(now, false) }

// TakeAll is like TakeDue, but also returns the entries that are not due yet.
func (a *Aggregator) TakeAll(now time.Time) []Entry { return a.take(now, true) }

func (a *Aggregator) take(now time.Time, all bool) (entries []Entry) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key, s := range a.series {
		switch {
		case !all && now.Before(s.due): // not due yet
		case s.pending.Count == 0:
			a.end(key)
		default:
			entries = append(entries, s.pending)
			s.interval = min(2*s.interval, maxInterval)
			if s.interval == 0 || key.isSummary() {
				s.interval = firstInterval
			}
			s.pending, s.due = Entry{}, now.Add(s.interval)
		}
	}
	// Forget the callers that have no series left, and whose rate limit has fully recovered.
	maps.DeleteFunc(a.owners, func(_ ownerKey, u usage) bool { return u.series == 0 && !u.arrival.After(now) })
	slices.SortFunc(entries, func(x, y Entry) int { return x.First.Compare(y.First) })
	return entries
}

// end deletes a series that had no refusal for a whole interval.
func (a *Aggregator) end(key Refusal) {
	delete(a.series, key)
	if key.isSummary() {
		return
	}
	owner := ownerKey{key.Class, key.owner()}
	a.owners[owner] = a.owners[owner].remove()
	a.classes[key.Class] = a.classes[key.Class].remove()
}
