package ratelimit

import (
	"maps"
	"sync"
	"time"

	"muster.internal/api"
)

// reportRate limits the agent reports stored per node. Applying a declaration that
// changes something sends at most three reports, and placement health checks send one every ten
// seconds.
var reportRate = Rate{Interval: 500 * time.Millisecond, Burst: 60}

// A ReportLimiter limits how often each node's agent may report. Counts are kept in
// memory per process and are lost on restart.
type ReportLimiter struct {
	mu      sync.Mutex
	nodes   map[string]ArrivalTime
	sweepAt int // map size at which expired entries are dropped
}

// NewReportLimiter returns a limiter that applies reportRate to each node.
func NewReportLimiter() *ReportLimiter {
	return &ReportLimiter{nodes: map[string]ArrivalTime{}, sweepAt: maxSources}
}

// Take counts a report from a node, or returns a rate limit error.
func (lim *ReportLimiter) Take(now time.Time, node string) error {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	if wait := reportRate.Wait(lim.nodes[node], now); wait > 0 {
		p := api.Problemf(api.CodeTooMany, "node %s exceeded its report rate limit (%s); retry shortly. "+
			"If this persists, check the muster-host log and look for cloned machines sharing its certificate",
			node, reportRate.Describe())
		p.RetryAfter = ceilSeconds(wait)
		return p
	}
	lim.nodes[node] = reportRate.Add(lim.nodes[node], now)
	// Drop the nodes whose allowance is full again. Doubling the threshold keeps these sweeps rare.
	if len(lim.nodes) > lim.sweepAt {
		maps.DeleteFunc(lim.nodes, func(_ string, arrival ArrivalTime) bool { return !arrival.After(now) })
		lim.sweepAt = max(maxSources, 2*len(lim.nodes))
	}
	return nil
}
