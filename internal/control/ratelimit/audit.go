package ratelimit

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"muster.internal/api"
)

// An AuditLimiter limits the audit entries that anonymous clients, nodes, booters and maintainers cause.
//
// Each caller has an overall budget, which is a rate limit on all the audit entries that the caller
// causes. The caller also has a smaller budget for each pair of action and subject, so that one flapping
// value cannot use up the overall budget. Entries are counted only after they were written. A transaction
// that exceeds the budget therefore succeeds, and the caller then has to wait longer.
type AuditLimiter struct {
	mu      sync.Mutex
	buckets map[auditKey]auditBucket
	sweepAt int // map size at which expired buckets are dropped
}

// An auditKey identifies a budget. Subject and action are empty in the budget for all of a caller's entries.
type auditKey struct{ caller, subject, action string }

type auditBucket struct {
	arrival ArrivalTime
	omitted int // entries that were left out since the last one that was written
}

// NewAuditLimiter returns a limiter in which no caller has spent any of its budgets.
func NewAuditLimiter() *AuditLimiter {
	return &AuditLimiter{buckets: map[auditKey]auditBucket{}, sweepAt: maxSources}
}

type auditTotal struct {
	name string
	rate Rate
}

// auditTotals returns the overall budgets against which each audit entry of the given caller counts. The
// first belongs to that caller alone. For an anonymous caller there is a second one, which all anonymous
// callers share.
func auditTotals(by api.Caller) []auditTotal {
	switch {
	case by.Operator != "":
		return []auditTotal{{"operator " + by.Operator, MaintainerAuditRate}}
	case by.KeyID == "":
		return []auditTotal{{"source " + SourcePrefix(by.Source), SourceAuditRate}, {"anonymous", AnonymousAuditRate}}
	case by.NodeID != "" || by.Scope == api.ScopeAgent:
		return []auditTotal{{by.KeyID, NodeAuditRate}}
	}
	return []auditTotal{{by.KeyID, BooterAuditRate}}
}

// Wait returns how long the caller must wait before it may cause an entry with this subject and action.
// It also returns how many such entries have been left out since the last one that was written.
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

// DescribeAuditLimits describes the limits on a caller's audit entries, for an error message.
func DescribeAuditLimits(by api.Caller) string {
	totals := auditTotals(by)
	text := fmt.Sprintf("the limit for one action on one subject is %s; for all of the caller's entries, in units of %d bytes, %s",
		RepeatedAuditRate.Describe(), AuditUnit, totals[0].rate.Describe())
	if len(totals) > 1 {
		text += "; for all anonymous callers, " + totals[1].rate.Describe()
	}
	return text
}

// Record charges an audit entry that was written to the caller's budgets. The argument size is the
// length of the entry's detail in bytes.
func (lim *AuditLimiter) Record(now time.Time, by api.Caller, subject, action string, size int) {
	totals := auditTotals(by)
	lim.mu.Lock()
	defer lim.mu.Unlock()
	// add charges a budget by postponing the time at which it is fully restored. Unlike Rate.Add, it
	// sets no upper bound, so a caller who overspends has to wait until all of it is paid back.
	add := func(key auditKey, cost time.Duration) {
		backlog := max(0, lim.buckets[key].arrival.Sub(now))
		lim.buckets[key] = auditBucket{arrival: now.Add(backlog + cost)}
	}
	add(auditKey{totals[0].name, subject, action}, RepeatedAuditRate.Interval)
	units := 1 + size/AuditUnit
	for _, t := range totals {
		add(auditKey{caller: t.name}, time.Duration(units)*t.rate.Interval)
	}
	// Bound the map's size by forgetting the budgets that are fully restored.
	if len(lim.buckets) > lim.sweepAt {
		maps.DeleteFunc(lim.buckets, func(_ auditKey, b auditBucket) bool { return !b.arrival.After(now) })
		lim.sweepAt = max(maxSources, 2*len(lim.buckets))
	}
}

// RecordOmitted counts an entry that was left out of the audit log because of the limit.
func (lim *AuditLimiter) RecordOmitted(by api.Caller, subject, action string) {
	key := auditKey{auditTotals(by)[0].name, subject, action}
	lim.mu.Lock()
	defer lim.mu.Unlock()
	b := lim.buckets[key]
	b.omitted++
	lim.buckets[key] = b
}
