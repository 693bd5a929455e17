package control

import (
	"sync"
	"time"

	"muster.internal/api"
)

// reportRate limits the reports stored per node. An apply that changes something sends
// at most three, and placement health checks send one every ten seconds.
var sayPace = pace{every: 500 * time.Millisecond, burst: 60}

// A ReportLimiter limits how often each node's agent may report. Counts are kept in
// memory per process and are lost on restart.
type talk struct {
	mu    sync.Mutex
	nodes map[string]debt
	sweep int // map size at which expired entries are dropped
}

func newTalk() *talk { return &talk{nodes: map[string]debt{}, sweep: guarded} }

// Take counts a report from a node, or returns a rate limit error.
func (t *talk) take(now time.Time, node string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if wait := sayPace.wait(t.nodes[node], now); wait > 0 {
		p := api.Problemf(api.CodeTooMany, "node %s exceeded its report rate limit; retry shortly. If this persists, check the muster-host log and look for cloned machines sharing its certificate", node)
		p.RetryAfter = int((wait + time.Second - 1) / time.Second)
		return p
	}
	t.nodes[node] = sayPace.add(t.nodes[node], now)
	if len(t.nodes) > t.sweep {
		for id, d := range t.nodes {
			if !d.After(now) {
				delete(t.nodes, id)
			}
		}
		t.sweep = max(guarded, 2*len(t.nodes))
	}
	return nil
}
