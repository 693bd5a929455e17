package ratelimit

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"muster.internal/api"
)

// An AuditLimiter limits the audit entries that anonymous clients, nodes and booters cause.
// Each caller has a budget for each action on each subject, so that a value that flips does
// not delay other changes, and a budget for all of its entries. Entries are counted after
// they were written, so a large transaction succeeds and leaves a debt.
type AuditLimiter struct {
	mu      sync.Mutex
	buckets map[auditKey]auditBucket
	sweepAt int // map size at which expired buckets are dropped
}

type auditKey struct{ caller, subject, action string }

type auditBucket struct {
	arrival ArrivalTime
	omitted int
}

// NewAuditLimiter returns a limiter in which every budget is full.
func NewAuditLimiter() *AuditLimiter {
	return &AuditLimiter{buckets: map[auditKey]auditBucket{}, sweepAt: maxSources}
}

type auditTotal struct {
	name string
	rate Rate
}

// auditTotals returns the budgets for all entries of a caller. The first is its own.
func auditTotals(by api.Caller) []auditTotal {
	switch {
	case by.KeyID == "":
		return []auditTotal{{"source " + SourcePrefix(by.Source), SourceAuditRate}, {"anonymous", AnonymousAuditRate}}
	case by.NodeID != "" || by.Scope == api.ScopeAgent:
		return []auditTotal{{by.KeyID, NodeAuditRate}}
	}
	return []auditTotal{{by.KeyID, BooterAuditRate}}
}

// Wait returns how long it takes until the caller may cause such an entry, and how many of
// them were omitted since the last.
func (lim *AuditLimiter) Wait(now time.Time, by api.Caller, subject, action string) (wait time.Duration, omitted int) {
	totals := auditTotals(by)
	lim.mu.Lock()
	defer lim.mu.Unlock()
	own := lim.buckets[auditKey{totals[0].name, subject, action}]
	wait = RepeatedAuditRate.Wait(own.arrival, now)
	for _, t := range totals {
		wait = max(wait, t.rate.Wait(lim.buckets[auditKey{caller: t.name}].arrival, now))
	}
	return wait, own.omitted
}

// DescribeAuditLimits names the limits on the entries of a caller in a refusal.
func DescribeAuditLimits(by api.Caller) string {
	totals := auditTotals(by)
	text := fmt.Sprintf("the limit for one action on one subject is %s; for all of the caller's entries, in units of %d bytes, %s",
		RepeatedAuditRate.Describe(), AuditUnit, totals[0].rate.Describe())
	if len(totals) > 1 {
		text += "; for all anonymous callers, " + totals[1].rate.Describe()
	}
	return text
}

// Record counts an entry whose detail has the given size.
func (lim *AuditLimiter) Record(now time.Time, by api.Caller, subject, action string, size int) {
	totals := auditTotals(by)
	lim.mu.Lock()
	defer lim.mu.Unlock()
	add := func(key auditKey, d time.Duration) {
		lim.buckets[key] = auditBucket{arrival: now.Add(max(0, lim.buckets[key].arrival.Sub(now)) + d)}
	}
	add(auditKey{totals[0].name, subject, action}, RepeatedAuditRate.Interval)
	for _, t := range totals {
		add(auditKey{caller: t.name}, time.Duration(1+size/AuditUnit)*t.rate.Interval)
	}
	if len(lim.buckets) > lim.sweepAt {
		maps.DeleteFunc(lim.buckets, func(_ auditKey, b auditBucket) bool { return !b.arrival.After(now) })
		lim.sweepAt = max(maxSources, 2*len(lim.buckets))
	}
}

// RecordOmitted counts an entry that was left out.
func (lim *AuditLimiter) RecordOmitted(by api.Caller, subject, action string) {
	key := auditKey{auditTotals(by)[0].name, subject, action}
	lim.mu.Lock()
	defer lim.mu.Unlock()
	b := lim.buckets[key]
	b.omitted++
	lim.buckets[key] = b
}
