package control

import (
	"sync"
	"time"

	"muster.internal/api"
)

// reportRate limits the reports stored per node. An apply that changes something sends
// at most three, and placement health checks send one every ten seconds.
var reportRate = Rate{Interval: 500 * time.Millisecond, Burst: 60}

// A ReportLimiter limits how often each node's agent may report. Counts are kept in
// memory per process and are lost on restart.
type ReportLimiter struct {
	mu      sync.Mutex
	nodes   map[string]ArrivalTime
	sweepAt int // map size at which expired entries are dropped
}

func NewReportLimiter() *ReportLimiter {
	return &ReportLimiter{nodes: map[string]ArrivalTime{}, sweepAt: maxSources}
}

// Take counts a report from a node, or returns a rate limit error.
func (t *ReportLimiter) Take(now time.Time, node string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if wait := reportRate.Wait(t.nodes[node], now); wait > 0 {
		p := api.Problemf(api.CodeTooMany, "node %s exceeded its report rate limit; retry shortly. If this persists, check the muster-host log and look for cloned machines sharing its certificate", node)
		p.RetryAfter = int((wait + time.Second - 1) / time.Second)
		return p
	}
	t.nodes[node] = reportRate.Add(t.nodes[node], now)
	if len(t.nodes) > t.sweepAt {
		for id, d := range t.nodes {
			if !d.After(now) {
				delete(t.nodes, id)
			}
		}
		t.sweepAt = max(maxSources, 2*len(t.nodes))
	}
	return nil
}
