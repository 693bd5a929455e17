package control

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
)

// flapRate limits placement health events per node, so that endless flapping cannot
// fill the audit log, which is never pruned.
var flapPace = pace{every: 10 * time.Minute, burst: 60}

// A flapTracker counts the health changes per node whose events were suppressed.
// Current health is always stored. The counts are kept in memory by each replica and
// are lost on restart.
type flaps struct {
	mu    sync.Mutex
	nodes map[string]*flap
}

type flap struct {
	told    debt
	untold  int // changes suppressed since the time below
	since   time.Time
	telling bool
}

func newFlaps() *flaps { return &flaps{nodes: map[string]*flap{}} }

// mayEmit reports whether the node's next health change gets its own event.
func (f *flaps) may(now time.Time, node string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.nodes[node]
	return n == nil || n.untold == 0 && !n.telling && flapPace.wait(n.told, now) == 0
}

// recordChanges records a node's health changes and whether events were emitted for
// them.
func (f *flaps) changed(now time.Time, node string, changes int, told bool) {
	if changes == 0 {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.nodes[node]
	if n == nil {
		n = new(flap)
		f.nodes[node] = n
	}
	if told {
		n.told = flapPace.add(n.told, now)
		return
	}
	if n.untold == 0 {
		n.since = now
	}
	n.untold += changes
}

// takeDue returns the nodes that are due for a summary of suppressed changes, and drops
// nodes that have been stable for a long time.
func (f *flaps) due(now time.Time) map[string]flap {
	f.mu.Lock()
	defer f.mu.Unlock()
	all := map[string]flap{}
	for node, n := range f.nodes {
		switch {
		case n.untold > 0 && flapPace.wait(n.told, now) == 0:
			all[node] = *n
			n.told, n.untold, n.telling = flapPace.add(n.told, now), 0, true
		case n.untold == 0 && !n.telling && !n.told.After(now):
			delete(f.nodes, node)
		}
	}
	return all
}

// finishSummary completes a summary returned by takeDue. If it failed, its changes are
// included in the next one.
func (f *flaps) done(node string, n flap, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	is := f.nodes[node]
	if is.telling = false; err != nil {
		is.untold, is.since = is.untold+n.untold, n.since
	}
}

// emitFlapSummaries emits one summary event, with the current health, for each node
// that is due for one.
func (c *Control) tellFlaps(ctx context.Context) (err error) {
	now := c.now()
	due := c.flaps.due(now)
	for _, node := range slices.Sorted(maps.Keys(due)) {
		n := due[node]
		e := c.store.EmitFlapping(ctx, now, node, n.untold, n.since)
		c.flaps.done(node, n, e)
		err = errors.Join(err, e)
	}
	return err
}
