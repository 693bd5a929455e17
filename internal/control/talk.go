package control

import (
	"sync"
	"time"

	"muster.internal/api"
)

// sayPace is how often what the host of one node says of itself is written down. An
// apply that changes something says three things at most, and the checks of its
// placements one each ten seconds.
var sayPace = pace{every: 500 * time.Millisecond, burst: 60}

// A talk knows how much each node has said lately. Each control plane bears as
// much by itself, and a restart forgets.
type talk struct {
	mu    sync.Mutex
	nodes map[string]debt
	sweep int // at so many it forgets those that owe nothing
}

func newTalk() *talk { return &talk{nodes: map[string]debt{}, sweep: guarded} }

// take books that a node says something, or refuses it.
func (t *talk) take(now time.Time, node string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if wait := sayPace.wait(t.nodes[node], now); wait > 0 {
		p := api.Problemf(api.CodeTooMany, "node %s says more of itself than one host does: what it says is taken again in a moment. If it goes on, its host is ill, or machines share its certificate, as copies of one disk do: see what muster-host logs there", node)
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
